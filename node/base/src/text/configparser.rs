//! Parses the INI dialect of Python's `configparser`: property protections, paste files and Swift references.
//!
//! Entries are `key = value` or `key: value`, and comments start with `#` or `;`. A line that is indented further than
//! the last key continues its value. Repeated names, `[DEFAULT]` and `%` interpolation are left to the caller.

use crate::text::ini::IniError;

/// A `[name]` header with the entries below it.
pub struct Section {
    /// The header's line number, starting at 1.
    pub line: usize,
    /// The text between the brackets.
    pub name: String,
    /// The entries in file order.
    pub entries: Vec<Entry>,
}

/// One `key = value`.
#[derive(Clone)]
pub struct Entry {
    /// The key's line number, starting at 1.
    pub line: usize,
    /// The key in lower case.
    pub key: String,
    /// The value with its continuation lines.
    pub value: String,
}

/// Returns the sections in file order.
pub fn parse(text: &str) -> Result<Vec<Section>, IniError> {
    let mut sections: Vec<Section> = Vec::new();
    let mut key_indent = 0;
    for (line, raw) in (1..).zip(text.lines()) {
        let content = raw.trim();
        if content.is_empty() || content.starts_with(['#', ';']) {
            continue;
        }
        let indent = raw.len() - raw.trim_start().len();
        if indent > key_indent
            && let Some(entry) = sections.last_mut().and_then(|last| last.entries.last_mut())
        {
            entry.value.extend(["\n", content]);
        } else if let Some((name, _)) = content.strip_prefix('[').and_then(|s| s.rsplit_once(']')) {
            // The name ends at the last bracket, because it may be a regular expression that contains brackets.
            sections.push(Section {
                line,
                name: name.to_owned(),
                entries: Vec::new(),
            });
        } else {
            let error = |reason| IniError::new(line, reason);
            let section = sections.last_mut().ok_or(error("expected [section]"))?;
            let pair = content.split_once(['=', ':']);
            let (key, value) = pair.ok_or(error("expected key = value"))?;
            section.entries.push(Entry {
                line,
                key: key.trim().to_lowercase(),
                value: value.trim().to_owned(),
            });
            key_indent = indent;
        }
    }
    Ok(sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deeper_indentation_continues_ini_values() {
        let text = "[a]\n  K = 1\n  l: 2\n# note\n    [3]\n m = 4\n [[b]]\n\t\tn = 5\n";
        let mut found = Vec::new();
        for Section { name, entries, .. } in parse(text).unwrap() {
            for Entry { line, key, value } in entries {
                found.push(format!("{line} {name} {key}={value}"));
            }
        }
        assert_eq!(found, ["2 a k=1", "3 a l=2\n[3]", "6 a m=4", "8 [b] n=5"]);
    }

    #[test]
    fn ini_errors_show_line_number_without_content() {
        let error = |text| parse(text).err().unwrap().to_string();
        assert_eq!(error("key = secret"), "line 1: expected [section]");
        assert_eq!(error("[a]\n k =\n secret"), "line 3: expected key = value");
    }
}
