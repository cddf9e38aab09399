//! Looks up values in the paste file and the Swift references file as Python's `configparser` does.

use std::{collections::BTreeMap, path::Path};

use super::{files::MAX_FILE_BYTES, ini::DEFAULT};

/// Substitution of `%(name)s` stops once a value reaches this size.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// The values of a file, by section and key. Keys are lowercased; section names are case-sensitive.
#[derive(Debug, Default)]
pub(super) struct Sections(BTreeMap<String, BTreeMap<String, String>>);

impl Sections {
    /// Reads and parses a file. `%(here)s` expands to the file's directory.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = glimpse_base::text::read_at_most(path, MAX_FILE_BYTES)?;
        let mut sections = Self::default();
        for section in glimpse_base::text::configparser::parse(&text)? {
            let entries = section.entries.into_iter();
            let values = sections.0.entry(section.name).or_default();
            values.extend(entries.map(|entry| (entry.key, entry.value)));
        }
        let here = path.parent().unwrap_or(path).to_string_lossy().into_owned();
        let defaults = sections.0.entry(DEFAULT.to_owned()).or_default();
        defaults.entry("here".to_owned()).or_insert(here);
        Ok(sections)
    }

    /// Returns the names of all sections except `[DEFAULT]`.
    pub(super) fn section_names(&self) -> impl Iterator<Item = &str> {
        let names = self.0.keys().map(String::as_str);
        names.filter(|name| *name != DEFAULT)
    }

    /// Whether the file has this section.
    pub(super) fn has_section(&self, section: &str) -> bool {
        self.0.contains_key(section)
    }

    /// Returns the keys set in a section, without those inherited from `[DEFAULT]`.
    pub(super) fn keys(&self, section: &str) -> Vec<&str> {
        let keys = self.0.get(section).into_iter().flatten();
        keys.map(|(key, _)| key.as_str()).collect()
    }

    fn raw_value(&self, section: &str, key: &str) -> Option<&String> {
        let get = |section: &str| self.0.get(section)?.get(key);
        get(section).or_else(|| get(DEFAULT))
    }

    /// Returns a value from the section, falling back to `[DEFAULT]`. Expands `%%` and one level of `%(name)s`.
    pub(super) fn get(&self, section: &str, key: &str) -> Option<String> {
        let mut rest = self.raw_value(section, key)?.as_str();
        let mut text = String::new();
        while let Some((before, after)) = rest.split_once('%')
            && text.len() < MAX_VALUE_BYTES
        {
            text.push_str(before);
            let reference = after.strip_prefix('(').and_then(|inside| {
                let (name, tail) = inside.split_at(inside.find([')', '%'])?);
                let value = self.raw_value(section, &name.to_lowercase())?;
                Some((value.as_str(), tail.strip_prefix(")s")?))
            });
            let plain = ("%", after.strip_prefix('%').unwrap_or(after));
            let (value, tail) = reference.unwrap_or(plain);
            text.push_str(value);
            rest = tail;
        }
        text.push_str(rest);
        Some(text)
    }
}
