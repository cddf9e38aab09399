//! Overrides configuration keys from environment variables: `GLIMPSE_API__LISTEN` sets `api.listen`.
//!
//! The type of the key's default determines how the value is parsed. A string is taken as is, a number or boolean is
//! parsed, a list is a TOML array or comma-separated, and a table is a TOML inline table.

use std::ffi::OsString;

use anyhow::{Context as _, anyhow, bail};
use glimpse_base::{section::join_dotted_key, text::ini};
use toml::{Table, Value};

use crate::{Override, Problem, schema};

/// The prefix of all variable names. A variable with this prefix that matches no key is an error.
const PREFIX: &str = "GLIMPSE_";

/// The one variable with the prefix that sets no key. Commands read the path of the configuration file from it.
const FILE_VARIABLE: &str = "GLIMPSE_CONFIG";

/// Parses a text as a value of the same type as a key's default.
type ParseValue = fn(&Value, &str) -> anyhow::Result<Value>;

/// Applies the variables to `table`. Returns the keys that they set. Adds to `problems` the unknown names and the
/// values of the wrong type.
pub(crate) fn apply_environment_overrides(
    known: &Table,
    table: &mut Table,
    environment: Vec<(OsString, OsString)>,
    problems: &mut Vec<Problem>,
) -> Vec<Override> {
    let mut overrides = Vec::new();
    let mut variables: Vec<(String, OsString)> = environment
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .filter(|(name, _)| name.starts_with(PREFIX) && name != FILE_VARIABLE)
        .collect();
    // Sort so that a whole table is set before its individual keys, and so that errors have a stable order.
    variables.sort();
    for (variable, value) in variables {
        let applied = match value.into_string() {
            Ok(text) => {
                apply_environment_override(known, table, &variable, &text, parse_as_type_of_default)
            }
            Err(_) => Err(anyhow!("the value is not valid UTF-8")),
        };
        match applied {
            Ok(key) => overrides.push(Override { key, variable }),
            Err(cause) => problems.push(Problem::new(variable, cause.to_string())),
        }
    }
    overrides
}

/// Sets a dotted key from Glance's file as its variable would, but also takes oslo.config's forms of values.
/// `stores.NAME.KEY` sets a key of one store.
pub fn apply_dotted_key(
    known: &Table,
    table: &mut Table,
    key: &str,
    text: &str,
) -> anyhow::Result<()> {
    if let Some((name, key)) = key
        .strip_prefix("stores.")
        .and_then(|rest| rest.split_once('.'))
    {
        let stores = table.get_mut("stores").and_then(Value::as_array_mut);
        let mut stores = stores.into_iter().flatten().filter_map(Value::as_table_mut);
        let store = stores.find(|store| store.get("name").and_then(Value::as_str) == Some(name));
        let store = store.with_context(|| format!("there is no store {name:?}"))?;
        let default_store = known
            .get("stores")
            .and_then(|stores| stores.get(0)?.as_table());
        return apply_dotted_key(default_store.unwrap_or(&Table::new()), store, key, text);
    }

    // Ansible writes booleans as Python does.
    let text = match text {
        "True" => "true",
        "False" => "false",
        text => text,
    };
    let name = key.replace('.', "__");
    // The default of this list is empty, and so does not show that its entries are numbers.
    let parse: ParseValue = if key.ends_with(".disallowed_ports") {
        |_, text| parse_like_oslo(&Value::from(vec![0]), text)
    } else {
        parse_like_oslo
    };
    let Err(cause) = apply_environment_override(known, table, &name, text, parse) else {
        return Ok(());
    };
    // Spell a suggested variable as a key.
    if let Some((start, variable)) = cause.to_string().split_once(PREFIX) {
        bail!(
            "{start}{}",
            variable.to_ascii_lowercase().replace("__", ".")
        );
    }
    Err(cause)
}

/// Builds the error message for an unknown variable, suggesting a similar valid name if there is one.
fn unknown_env_variable_message(known: &Table, path: &str) -> String {
    fn collect_variable_names(known: &Table, section: &str, names: &mut Vec<String>) {
        for (key, value) in known {
            let name = join_dotted_key(section, key);
            if let Value::Table(below) = value {
                collect_variable_names(below, &name, names);
            }
            names.push(name.replace('.', "__"));
        }
    }
    let mut names = Vec::new();
    collect_variable_names(known, "", &mut names);
    match schema::nearest_name(names.iter().map(String::as_str), path) {
        Some(name) => {
            let name = name.to_ascii_uppercase();
            format!("unknown key; did you mean {PREFIX}{name}?")
        }
        None => "unknown key".to_owned(),
    }
}

/// Stores one environment variable's value in `table`. Returns the dotted key that it sets.
fn apply_environment_override(
    all: &Table,
    mut table: &mut Table,
    name: &str,
    text: &str,
    parse: ParseValue,
) -> anyhow::Result<String> {
    let path = name
        .strip_prefix(PREFIX)
        .unwrap_or(name)
        .to_ascii_lowercase();
    let mut known = all;
    let mut section = String::new();
    let mut parts = path.split("__").peekable();

    while let Some(part) = parts.next() {
        let Some(default) = known.get(part) else {
            bail!(unknown_env_variable_message(all, &path));
        };

        if parts.peek().is_none() {
            let given = Table::from_iter([(part.to_owned(), parse(default, text)?)]);
            let problems = match (default, given.get(part)) {
                (Value::Table(known), Some(Value::Table(table))) => {
                    schema::find_unknown_config_keys(known, table)
                }
                _ => schema::find_unknown_config_keys(known, &given),
            };
            if let Some(problem) = problems.first() {
                bail!("{problem}");
            }
            table.extend(given);
            return Ok(join_dotted_key(&section, part));
        }

        let Value::Table(inner) = default else {
            bail!("{part:?} has no keys below it");
        };
        known = inner;
        section = join_dotted_key(&section, part);
        let below = table
            .entry(part)
            .or_insert_with(|| Value::Table(Table::new()));
        let Value::Table(below) = below else {
            bail!("{part:?} is not a table in the file");
        };
        table = below;
    }
    bail!(unknown_env_variable_message(all, &path))
}

/// Parses `text` as a value of the same type as `default`.
fn parse_as_type_of_default(default: &Value, text: &str) -> anyhow::Result<Value> {
    let trimmed = text.trim();
    let parsed =
        |value: Option<Value>, cause: &str| value.with_context(|| format!("{text:?} is {cause}"));
    match default {
        Value::String(_) => Ok(Value::String(text.to_owned())),
        Value::Integer(_) => parsed(trimmed.parse().ok().map(Value::Integer), "not an integer"),
        Value::Float(_) => parsed(trimmed.parse().ok().map(Value::Float), "not a number"),
        Value::Boolean(_) => parsed(
            trimmed.parse().ok().map(Value::Boolean),
            "neither true nor false",
        ),
        Value::Array(_) if trimmed.is_empty() => Ok(Value::Array(Vec::new())),
        Value::Array(items) if !trimmed.starts_with('[') => {
            let item_default = items.first().cloned().unwrap_or_else(|| "".into());
            text.split(',')
                .map(|item| parse_as_type_of_default(&item_default, item.trim()))
                .collect::<Result<_, _>>()
                .map(Value::Array)
        }
        Value::Array(_) | Value::Table(_) => format!("value = {text}")
            .parse::<Table>()
            .ok()
            .and_then(|mut table| table.remove("value"))
            .context("the value is not valid TOML"),
        Value::Datetime(_) => Err(anyhow!("this key cannot be set by a variable")),
    }
}

/// Like [`parse_as_type_of_default`], but also takes what oslo.config does: `yes` and `off` in any case, `1_000`, and
/// lists such as `[a, 'b']` and `a,b,`.
fn parse_like_oslo(default: &Value, text: &str) -> anyhow::Result<Value> {
    let trimmed = text.trim();
    let parsed = parse_as_type_of_default(default, text);
    match default {
        Value::Boolean(_) => ini::boolean(trimmed).map_or(parsed, |truth| Ok(truth.into())),
        Value::Integer(_) => {
            parse_as_type_of_default(default, &trimmed.replace('_', "")).or(parsed)
        }
        Value::Array(items) => {
            let list = trimmed.trim_end_matches(',');
            let inside = list
                .strip_prefix('[')
                .and_then(|rest| rest.strip_suffix(']'));
            // Leave a TOML array as it is, and report a mistake in one that has tables or lacks its end.
            if trimmed.starts_with('[')
                && (parsed.is_ok() || inside.is_none_or(|inside| inside.contains('{')))
            {
                return parsed;
            }

            let item_default = items.first().cloned().unwrap_or_else(|| "".into());
            let mut values = Vec::new();
            for item in inside.unwrap_or(list).split(',').map(str::trim) {
                let item = ini::unquote(item).unwrap_or(item);
                if !item.is_empty() {
                    values.push(parse_like_oslo(&item_default, item)?);
                }
            }
            Ok(Value::Array(values))
        }
        Value::String(_) | Value::Float(_) | Value::Table(_) | Value::Datetime(_) => parsed,
    }
}
