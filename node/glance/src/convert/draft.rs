//! The Glimpse configuration being built, and the conversion report. The report never includes option values, which may
//! be secrets.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::text::terminal::{escape_inline, escape_output};
use glimpse_config::{Config, Problem, ProblemKind};
use serde::Serialize;
use toml::{Table, Value};

use super::types::ValueError;

/// The category of an entry in the conversion report, most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Lost,
    Dropped,
    Note,
}

impl Severity {
    fn label(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Dropped => "dropped",
            Self::Note => "note",
        }
    }
}

/// The conversion report by category, for JSON output.
#[derive(Default, Serialize)]
pub struct Report<'a> {
    pub(super) lost: Vec<ReportEntry<'a>>,
    pub(super) dropped: Vec<ReportEntry<'a>>,
    pub(super) note: Vec<ReportEntry<'a>>,
}

#[derive(Serialize)]
pub(super) struct ReportEntry<'a> {
    /// The Glance option, group or file that the entry is about.
    pub(super) source: &'a str,
    pub(super) message: &'a str,
}

/// Formats a Glance option as `[group] name` for the report.
pub(super) fn format_group_and_option(group: &str, name: &str) -> String {
    format!("[{group}] {name}")
}

/// Maps each Glimpse key to its value and the Glance option that it came from.
type Keys = BTreeMap<String, (Value, String)>;

/// A `[[stores]]` entry being built.
#[derive(Debug)]
pub(super) struct StoreDraft {
    /// The Glance group that the store came from, in brackets.
    group: String,
    keys: Keys,
}

/// The Glimpse configuration converted so far, and the entries of the conversion report.
#[derive(Debug, Default)]
pub struct Draft {
    /// Whether a node starts from the result. It does by itself what some notes ask of the operator.
    pub(super) is_for_start: bool,
    /// The environment variables that Glance would have.
    pub(super) variables: BTreeMap<String, String>,
    keys: Keys,
    stores: Vec<StoreDraft>,
    report: BTreeSet<(Severity, String, String)>,
}

impl Draft {
    pub(super) fn for_start() -> Self {
        Self {
            is_for_start: true,
            ..Self::default()
        }
    }

    pub(super) fn has_writable_store(&self) -> bool {
        self.stores.iter().any(StoreDraft::is_writable)
    }

    /// Sets a key, and records the Glance option that it came from.
    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>, option: &str) {
        let value = (value.into(), option.to_owned());
        self.keys.insert(key.to_owned(), value);
    }

    /// Returns the value of a key that has been set to a string.
    pub(super) fn get_string(&self, key: &str) -> Option<&str> {
        self.keys.get(key)?.0.as_str()
    }

    /// Starts a new store for a Glance group. Store keys that are set afterwards belong to it.
    pub(super) fn add_store(&mut self, group: &str) {
        self.stores.push(StoreDraft {
            group: format!("[{group}]"),
            keys: Keys::new(),
        });
    }

    /// Sets a key of the most recently added store.
    pub(super) fn set_store_key(&mut self, key: &str, value: impl Into<Value>, option: &str) {
        if let Some(store) = self.stores.last_mut() {
            let value = (value.into(), option.to_owned());
            store.keys.insert(key.to_owned(), value);
        }
    }

    /// Returns the stores that have been added.
    pub(super) fn stores_mut(&mut self) -> &mut [StoreDraft] {
        &mut self.stores
    }

    /// Sets a key to a converted value, or reports the option as lost if the conversion failed.
    pub(super) fn set_converted(
        &mut self,
        key: &str,
        value: Result<Value, ValueError>,
        option: &str,
    ) {
        match value {
            Ok(value) => self.set(key, value, option),
            Err(why) => self.report_lost_option(option, why),
        }
    }

    /// Reports a Glance option that is not converted, and whose absence makes the node behave differently from Glance.
    pub(super) fn report_lost_option(&mut self, option: impl Into<String>, why: impl ToString) {
        self.report
            .insert((Severity::Lost, option.into(), why.to_string()));
    }

    /// Reports a Glance option that is not converted, and whose absence clients will not notice.
    pub(super) fn report_dropped_option(&mut self, option: impl Into<String>, why: impl ToString) {
        self.report
            .insert((Severity::Dropped, option.into(), why.to_string()));
    }

    /// Adds an informational note about an option to the report.
    pub(super) fn report_note(&mut self, option: impl Into<String>, why: impl ToString) {
        self.report
            .insert((Severity::Note, option.into(), why.to_string()));
    }

    /// Removes unknown or unsupported settings until the configuration passes validation, and reports each removal.
    /// Problems that no removal fixes are reported too.
    pub(super) fn remove_invalid_settings(&mut self) {
        while let Err(problems) = Config::from_table(self.to_table(), crate::load::check_database) {
            if !problems
                .iter()
                .any(|problem| self.remove_setting_causing_problem(problem))
            {
                for Problem { key, message, .. } in problems {
                    self.report_lost_option(key, message);
                }
                return;
            }
        }
    }

    /// Adds a note for each converted value that names nothing or cannot work. An entry of a list is given by its
    /// position.
    pub(super) fn report_unusable_values(&mut self) {
        let Ok(config) = Config::from_table(self.to_table(), crate::load::check_database) else {
            return;
        };
        for Problem {
            key, mut message, ..
        } in config.unusable_value_warnings()
        {
            let Some((value, option)) = self.keys.get(&key).cloned() else {
                self.report_note(key, message);
                continue;
            };
            let entries = value.as_array().into_iter().flatten();
            for (index, entry) in entries.filter_map(Value::as_str).enumerate() {
                message = message.replace(&format!("{entry:?}"), &format!("entry {}", index + 1));
            }
            self.report_note(option, format!("{key}: {message}"));
        }
    }

    /// Removes the setting that causes a validation problem. Returns false if there is nothing to remove.
    fn remove_setting_causing_problem(&mut self, problem: &Problem) -> bool {
        let Problem { key, message, kind } = problem;
        let why = |key: &str| {
            if *kind == Some(ProblemKind::UnknownKey) {
                format!("this version of Glimpse has no such setting ({key})")
            } else {
                format!("{key}: {message}")
            }
        };

        if let Some((index, below)) = split_store_index_and_key(key)
            && let Some(store) = self.stores.get_mut(index)
        {
            let why = why(&format!("stores.{below}"));
            // Removing one of these keys, or a driver key such as `rbd.pool`, would make it fall back to a default that
            // points to a different store. In that case remove the whole store.
            let is_vital =
                matches!(below, "name" | "type" | "path" | "directories") || below.contains('.');
            match store.keys.remove(below) {
                Some((_, option)) if !is_vital => self.report_lost_option(option, why),
                _ => {
                    let group = self.stores.remove(index).group;
                    self.report_lost_option(group, format!("the store is left out: {why}"));
                }
            }
            return true;
        }

        if key == "stores" {
            // The default store was removed, so make the first writable store the default.
            let Some(StoreDraft { keys, .. }) =
                self.stores.iter_mut().find(|store| store.is_writable())
            else {
                return !std::mem::take(&mut self.stores).is_empty();
            };
            let source = "[glance_store] default_backend";
            let previous = keys.insert("default".to_owned(), (true.into(), source.to_owned()));
            if previous.is_none() {
                let name = keys.get("name").and_then(|(name, _)| name.as_str());
                let why = format!(
                    "store {:?} is the default instead",
                    name.unwrap_or_default()
                );
                self.report_lost_option(source, why);
            }
            return previous.is_none();
        }

        if let Some((Value::Array(items), option)) = self.keys.get_mut(key) {
            // If only some items of a list are rejected, keep the others.
            let is_rejected = |item: &Value| {
                let text = item.as_str();
                text.is_some_and(|text| message.contains(&format!("{text:?}")))
            };
            let before = items.len();
            items.retain(|item| !is_rejected(item));
            if items.len() < before {
                let option = option.clone();
                self.report_lost_option(option, format!("{key}: {message}"));
                return true;
            }
        }

        let overlaps = |set: &str| {
            let below = |long: &str, short: &str| {
                let rest = long.strip_prefix(short);
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
            };
            below(set, key) || below(key, set)
        };
        let found = Vec::from_iter(self.keys.keys().filter(|set| overlaps(set)).cloned());
        for key in &found {
            if let Some((_, option)) = self.keys.remove(key) {
                self.report_lost_option(option, why(key));
            }
        }
        !found.is_empty()
    }

    /// Builds the configuration as a TOML table.
    pub(super) fn to_table(&self) -> Table {
        let mut table = nest_dotted_keys(&self.keys);
        if !self.stores.is_empty() {
            let stores = self
                .stores
                .iter()
                .map(|store| nest_dotted_keys(&store.keys));
            table.insert("stores".to_owned(), Vec::from_iter(stores).into());
        }
        table
    }

    /// Renders the configuration as TOML text.
    pub(super) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let table = self.to_table();
        let text = toml::to_string_pretty(&table)?;
        // Printing escapes some characters with a backslash, which TOML does not interpret in single-quoted strings. If
        // the text has such characters, use double quotes throughout so that the values survive.
        Ok(if escape_output(&text) == text {
            text
        } else {
            format_toml_assignments(&table).join("\n") + "\n"
        })
    }

    /// Returns the lines of the report, most severe first and without duplicates.
    pub fn report_lines(&self) -> Vec<String> {
        let line = |(severity, option, why): &(Severity, String, String)| {
            escape_inline(&format!("{:<8} {option}: {why}", severity.label()))
        };
        self.report.iter().map(line).collect()
    }

    /// Returns the entries of the report by category.
    pub fn report(&self) -> Report<'_> {
        let mut report = Report::default();
        for (severity, source, message) in &self.report {
            let entries = match severity {
                Severity::Lost => &mut report.lost,
                Severity::Dropped => &mut report.dropped,
                Severity::Note => &mut report.note,
            };
            entries.push(ReportEntry { source, message });
        }
        report
    }

    /// Returns true if an omitted option changes the node's behaviour.
    pub fn has_lost_options(&self) -> bool {
        !self.report().lost.is_empty()
    }
}

impl StoreDraft {
    /// Returns the value of a key that has been set to a string.
    pub(super) fn get_string(&self, key: &str) -> Option<&str> {
        self.keys.get(key)?.0.as_str()
    }

    /// Sets a key unless it has a value.
    pub(super) fn set_if_missing(&mut self, key: &str, value: &str, source: &str) {
        let value = (value.into(), source.to_owned());
        self.keys.entry(key.to_owned()).or_insert(value);
    }

    /// Returns true if the store accepts uploads.
    fn is_writable(&self) -> bool {
        let kind = self.keys.get("type").and_then(|(kind, _)| kind.as_str());
        kind != Some("http")
    }
}

/// Splits a key of the form `stores[N].name` into the store's index and the rest.
fn split_store_index_and_key(key: &str) -> Option<(usize, &str)> {
    let (index, below) = key.strip_prefix("stores[")?.split_once(']')?;
    Some((index.parse().ok()?, below.strip_prefix('.').unwrap_or("")))
}

/// Formats each entry of a TOML table as `key = value`.
fn format_toml_assignments(table: &Table) -> Vec<String> {
    let assignment =
        |(key, value): (&String, &Value)| format!("{key} = {}", format_inline_toml(value));
    table.iter().map(assignment).collect()
}

/// Formats a TOML value on one line, with every string in double quotes.
fn format_inline_toml(value: &Value) -> String {
    match value {
        Value::String(text) => serde_json::Value::from(text.as_str()).to_string(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(format_inline_toml).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Table(table) => format!("{{ {} }}", format_toml_assignments(table).join(", ")),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {
            value.to_string()
        }
    }
}

/// Converts dotted keys into nested tables.
fn nest_dotted_keys(keys: &Keys) -> Table {
    let mut table = Table::new();
    for (key, (value, _)) in keys {
        insert_dotted_key(&mut table, key, value.clone());
    }
    table
}

fn insert_dotted_key(table: &mut Table, key: &str, value: Value) {
    let Some((first, rest)) = key.split_once('.') else {
        table.insert(key.to_owned(), value);
        return;
    };
    if let Value::Table(below) = table.entry(first).or_insert(Value::Table(Table::new())) {
        insert_dotted_key(below, rest, value);
    }
}
