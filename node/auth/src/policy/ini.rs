//! Parses the INI format of property protection files as Python's `configparser` does.
//!
//! Entries are `key = value` or `key: value`, comments start with `#` or `;`, indented lines continue a value, and
//! `[DEFAULT]` supplies defaults for all sections. There is no `%` interpolation.

/// A parse error with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IniError {
    pub(super) line: usize,
    pub(super) message: String,
}

/// A section with its keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Section {
    /// The line number of the section header, starting at 1.
    pub(super) line: usize,
    pub(super) name: String,
    /// The section's entries, each as lower-case key, value and line number.
    pub(super) keys: Vec<(String, String, usize)>,
}

impl Section {
    pub(super) fn get(&self, key: &str) -> Option<(&str, usize)> {
        let mut keys = self.keys.iter();
        let (_, value, line) = keys.find(|(name, ..)| name == key)?;
        Some((value, *line))
    }
}

/// Parses the sections in file order.
pub(super) fn read(text: &str) -> Result<Vec<Section>, IniError> {
    let mut sections: Vec<Section> = Vec::new();
    let error = |line: usize, message: String| IniError { line, message };
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for (index, raw) in text.lines().enumerate() {
        let line = index + 1;
        let content = raw.trim();
        if content.is_empty() || content.starts_with(['#', ';']) {
            continue;
        }
        let indented = raw.starts_with([' ', '\t']);
        if indented && let Some((_, value, _)) = sections.last_mut().and_then(|s| s.keys.last_mut())
        {
            value.push('\n');
            value.push_str(content);
            continue;
        }
        // Split at the last bracket, because the name is a regular expression that may contain brackets.
        if let Some((name, _)) = content.strip_prefix('[').and_then(|s| s.rsplit_once(']')) {
            if name.is_empty() {
                return Err(error(line, "a section has no name".to_owned()));
            }
            if let Some(first) = sections.iter().find(|section| section.name == name) {
                let first = first.line;
                let message = format!("section [{name}] is defined twice, first on line {first}");
                return Err(error(line, message));
            }
            sections.push(Section {
                line,
                name: name.to_owned(),
                keys: Vec::new(),
            });
            continue;
        }
        let Some((key, value)) = content.split_once(['=', ':']) else {
            let message = format!("`{content:.64}` is neither `[section]` nor `key = value`");
            return Err(error(line, message));
        };
        let key = key.trim().to_ascii_lowercase();
        let Some(section) = sections.last_mut() else {
            return Err(error(line, format!("`{key}` is outside any section")));
        };
        if section.get(&key).is_some() {
            let message = format!("[{}] has `{key}` twice", section.name);
            return Err(error(line, message));
        }
        section.keys.push((key, value.trim().to_owned(), line));
    }
    Ok(with_defaults(sections))
}

/// Copies the keys of `[DEFAULT]` into every section that does not set them.
fn with_defaults(mut sections: Vec<Section>) -> Vec<Section> {
    let Some(at) = sections.iter().position(|s| s.name == "DEFAULT") else {
        return sections;
    };
    let defaults = sections.remove(at);
    for section in &mut sections {
        for entry in &defaults.keys {
            if section.get(&entry.0).is_none() {
                section.keys.push(entry.clone());
            }
        }
    }
    sections
}
