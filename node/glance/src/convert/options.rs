//! Glance's options as oslo.config sees them after it has read several files and the environment.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{
    ini::{self, IniError, normalize_group},
    substitute, table,
};

/// The maximum number of assignments across all files.
const MAX_ASSIGNMENTS: usize = 5000;

#[derive(Debug, Default)]
struct OptionValues {
    /// All assigned values, from lowest to highest priority.
    values: Vec<String>,
    /// Whether `$` is an ordinary character in the values.
    is_literal: bool,
}

/// Glance's options, by group and name. Group names are normalized with [`normalize_group`], and deprecated option
/// names are replaced by the current ones.
#[derive(Debug, Default)]
pub(super) struct Options {
    groups: BTreeMap<String, BTreeMap<String, OptionValues>>,
    assignments: usize,
}

impl Options {
    /// Adds the options of a file. They override those of earlier files, even if they use an option's old name. Within
    /// one file, the current name takes precedence.
    pub(super) fn merge_ini_text(&mut self, text: &str) -> Result<(), IniError> {
        let mut renamed = Vec::new();
        for assignment in ini::parse(text)? {
            self.assignments += 1;
            if self.assignments > MAX_ASSIGNMENTS {
                let reason = "the files set more than 5000 options";
                return Err(IniError::new(assignment.line, reason));
            }
            let group = normalize_group(assignment.group);
            let (age, group, name) = table::resolve_deprecated_name(&group, assignment.name);
            renamed.push((age, group.to_owned(), name.to_owned(), assignment.value));
        }
        renamed.sort_by_key(|(age, ..)| Reverse(*age));
        for (_, group, name, value) in renamed {
            self.entry(&group, &name).values.push(value);
        }
        Ok(())
    }

    fn entry(&mut self, group: &str, name: &str) -> &mut OptionValues {
        let names = self.groups.entry(normalize_group(group)).or_default();
        names.entry(name.to_owned()).or_default()
    }

    fn find(&self, group: &str, name: &str) -> Option<&OptionValues> {
        self.groups.get(&normalize_group(group))?.get(name)
    }

    /// Replaces an option's values with one value, in which `$name` refers to another option.
    pub(super) fn set(&mut self, group: &str, name: &str, value: &str) {
        *self.entry(group, name) = OptionValues {
            values: vec![value.to_owned()],
            is_literal: false,
        };
    }

    /// Replaces an option with values in which `$` is an ordinary character.
    pub(super) fn set_literal(&mut self, group: &str, name: &str, values: Vec<String>) {
        *self.entry(group, name) = OptionValues {
            values,
            is_literal: true,
        };
    }

    pub(super) fn remove(&mut self, group: &str, name: &str) {
        if let Some(names) = self.groups.get_mut(&normalize_group(group)) {
            names.remove(name);
        }
    }

    /// Moves an option to another group and name, replacing any existing value.
    pub(super) fn rename(&mut self, from: (&str, &str), to: (&str, &str)) {
        let names = self.groups.get_mut(&normalize_group(from.0));
        if let Some(entry) = names.and_then(|names| names.remove(from.1)) {
            *self.entry(to.0, to.1) = entry;
        }
    }

    /// Copies the options of group `from` that `wanted` accepts to `group`, unless `group` already sets them. `$name`
    /// references in their values are resolved in `from`.
    pub(super) fn inherit_from_group(
        &mut self,
        group: &str,
        from: &str,
        wanted: impl Fn(&str) -> bool,
    ) {
        for name in self.names_in_group(from) {
            if wanted(&name) && !self.is_set(group, &name) {
                let values = self.values(from, &name);
                self.set_literal(group, &name, values);
            }
        }
    }

    /// Returns the group and name of every option that is set.
    pub(super) fn iter_names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.groups.iter().flat_map(|(group, names)| {
            let names = names.keys().map(String::as_str);
            names.map(move |name| (group.as_str(), name))
        })
    }

    /// Returns the names that are set in a group.
    pub(super) fn names_in_group(&self, group: &str) -> Vec<String> {
        let names = self.groups.get(&normalize_group(group));
        names.map_or_else(Vec::new, |names| names.keys().cloned().collect())
    }

    /// Whether an option is set, even if to an empty value.
    pub(super) fn is_set(&self, group: &str, name: &str) -> bool {
        self.find(group, name).is_some()
    }

    /// Returns an option's last value without expanding references, and whether `$` is an ordinary character in it.
    pub(super) fn raw_value(&self, group: &str, name: &str) -> Option<(&str, bool)> {
        let entry = self.find(group, name)?;
        Some((entry.values.last()?.as_str(), entry.is_literal))
    }

    /// Returns an option's last value with its references expanded.
    pub(super) fn get(&self, group: &str, name: &str) -> Option<String> {
        let (value, is_literal) = self.raw_value(group, name)?;
        Some(self.expand_unless_literal(group, value, is_literal))
    }

    /// Returns an option's last value, unless that is empty.
    pub(super) fn get_non_empty(&self, group: &str, name: &str) -> Option<String> {
        self.get(group, name).filter(|value| !value.is_empty())
    }

    /// Returns an option's last value, or `default` if that is empty or not set.
    pub(super) fn get_or(&self, group: &str, name: &str, default: &str) -> String {
        let value = self.get_non_empty(group, name);
        value.unwrap_or_else(|| default.to_owned())
    }

    /// Whether a boolean option is set to true.
    pub(super) fn is_true(&self, group: &str, name: &str) -> bool {
        let value = self.get(group, name);
        value.is_some_and(|value| super::types::boolean(&value) == Some(true))
    }

    /// Returns the values of a repeatable option from all files.
    pub(super) fn values(&self, group: &str, name: &str) -> Vec<String> {
        let Some(entry) = self.find(group, name) else {
            return Vec::new();
        };
        let expand = |value: &String| self.expand_unless_literal(group, value, entry.is_literal);
        entry.values.iter().map(expand).collect()
    }

    /// Returns the error from expanding an option's references, if any. [`Self::get`] returns such a value unexpanded.
    pub(super) fn variable_expansion_error(
        &self,
        group: &str,
        name: &str,
    ) -> Option<substitute::Error> {
        let entry = self.find(group, name).filter(|entry| !entry.is_literal)?;
        let count = if table::REPEATABLE.contains(&name) {
            entry.values.len()
        } else {
            1
        };
        let mut values = entry.values.iter().rev().take(count);
        values.find_map(|value| {
            substitute::expand_option_references(self, &normalize_group(group), value).err()
        })
    }

    fn expand_unless_literal(&self, group: &str, value: &str, is_literal: bool) -> String {
        if is_literal {
            return value.to_owned();
        }
        substitute::expand_option_references(self, &normalize_group(group), value)
            .unwrap_or_else(|_| value.to_owned())
    }
}
