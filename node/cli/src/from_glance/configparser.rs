//! Parses the INI dialect of Python's `configparser`, which is used by the paste file and the Swift references file.

use std::{collections::BTreeMap, path::Path};

use super::{
    files::MAX_FILE_BYTES,
    ini::{DEFAULT, IniError},
};

/// Substitution of `%(name)s` stops once a value reaches this size.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// The values of a file, by section and key. Keys are lowercased; section names are case-sensitive.
#[derive(Debug, Default)]
pub(super) struct Sections(BTreeMap<String, BTreeMap<String, String>>);

impl Sections {
    /// Reads and parses a file. `%(here)s` expands to the file's directory.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = glimpse_text::read_at_most(path, MAX_FILE_BYTES);
        let text = text.map_err(|cause| cause.to_string())?;
        let mut sections = Self::parse(&text).map_err(|cause| cause.to_string())?;
        let here = path.parent().unwrap_or(path).to_string_lossy().into_owned();
        let defaults = sections.0.entry(DEFAULT.to_owned()).or_default();
        defaults.entry("here".to_owned()).or_insert(here);
        Ok(sections)
    }

    fn parse(text: &str) -> Result<Self, IniError> {
        let mut sections = Self::default();
        let mut section = None;
        // The last key and its indentation. A line that is indented further continues the key's value.
        let mut last: Option<(String, usize)> = None;
        for (index, whole) in text.lines().enumerate() {
            let error = |reason| IniError::new(index + 1, reason);
            let line = whole.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            let indent = whole.len() - whole.trim_start().len();
            let continued = last.as_ref().filter(|(_, depth)| indent > *depth);
            let header = line
                .strip_prefix('[')
                .and_then(|rest| rest.rsplit_once(']'));
            if let (None, Some((name, _))) = (continued, header) {
                sections.0.entry(name.to_owned()).or_default();
                (section, last) = (Some(name), None);
                continue;
            }
            let keys = section.and_then(|name| sections.0.get_mut(name));
            let keys = keys.ok_or(error("expected [section]"))?;
            if let Some((key, _)) = continued {
                let value = keys.entry(key.clone()).or_default();
                value.push('\n');
                value.push_str(line);
            } else {
                let pair = line.split_once(['=', ':']);
                let (key, value) = pair.ok_or(error("expected key = value"))?;
                let key = key.trim().to_lowercase();
                keys.insert(key.clone(), value.trim().to_owned());
                last = Some((key, indent));
            }
        }
        Ok(sections)
    }

    /// Returns the names of all sections except `[DEFAULT]`.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let names = self.0.keys().map(String::as_str);
        names.filter(|name| *name != DEFAULT)
    }

    /// Whether the file has this section.
    pub(super) fn has(&self, section: &str) -> bool {
        self.0.contains_key(section)
    }

    /// Returns the keys set in a section, without those inherited from `[DEFAULT]`.
    pub(super) fn keys(&self, section: &str) -> Vec<&str> {
        let keys = self.0.get(section).into_iter().flatten();
        keys.map(|(key, _)| key.as_str()).collect()
    }

    fn raw(&self, section: &str, key: &str) -> Option<&String> {
        let get = |section: &str| self.0.get(section)?.get(key);
        get(section).or_else(|| get(DEFAULT))
    }

    /// Returns a value from the section, falling back to `[DEFAULT]`. Expands `%%` and one level of `%(name)s`.
    pub(super) fn get(&self, section: &str, key: &str) -> Option<String> {
        let mut rest = self.raw(section, key)?.as_str();
        let mut text = String::new();
        while let Some((before, after)) = rest.split_once('%')
            && text.len() < MAX_VALUE_BYTES
        {
            text.push_str(before);
            let reference = after.strip_prefix('(').and_then(|inside| {
                let (name, tail) = inside.split_at(inside.find([')', '%'])?);
                let value = self.raw(section, &name.to_lowercase())?;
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
