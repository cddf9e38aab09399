//! Parses the INI dialect of oslo.config (`oslo_config/iniparser.py`).

use std::{
    io,
    path::{Path, PathBuf},
};

/// The name of the default option group. It is the only group name that is case-sensitive.
pub const DEFAULT: &str = "DEFAULT";

/// The maximum size of one value.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// A line that cannot be parsed. The error does not quote the line, which may hold a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct IniError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong with the line.
    pub reason: &'static str,
}

impl IniError {
    /// Creates the error for a line.
    pub fn new(line: usize, reason: &'static str) -> Self {
        Self { line, reason }
    }
}

/// One `name = value` with its continuation lines.
pub struct Assignment<'a> {
    /// The number of the assignment's first line, starting at 1.
    pub line: usize,
    /// The group name as written in the file.
    pub group: &'a str,
    /// The option's name.
    pub name: &'a str,
    /// The value without its quotes.
    pub value: String,
}

/// Returns the assignments of a file, in order. `text` must not contain CRLF line endings.
pub fn parse(text: &str) -> Result<Vec<Assignment<'_>>, IniError> {
    let mut assignments: Vec<Assignment<'_>> = Vec::new();
    let mut group = None;
    let mut may_continue = false;
    for (index, line) in text.split(['\n', '\r']).enumerate() {
        let error = |reason| IniError::new(index + 1, reason);
        let line = line.trim_end_matches(is_space);
        if line.is_empty() || line.starts_with(['#', ';']) {
            may_continue = false;
        } else if line.starts_with([' ', '\t']) {
            let last = if may_continue {
                assignments.last_mut()
            } else {
                None
            };
            let last = last.ok_or(error("an indented line must continue a value"))?;
            last.value.push('\n');
            last.value.push_str(strip(line));
        } else if let Some(rest) = line.strip_prefix('[') {
            let name = rest.strip_suffix(']').filter(|name| !name.is_empty());
            group = Some(name.ok_or(error("expected [group]"))?);
            may_continue = false;
        } else {
            let pair = line.split_once(['=', ':']);
            let pair = pair.filter(|(name, _)| !strip(name).is_empty());
            let (name, value) = pair.ok_or(error("expected name = value"))?;
            assignments.push(Assignment {
                line: index + 1,
                group: group.ok_or(error("an option must follow a group such as [DEFAULT]"))?,
                name: strip(name),
                value: unquote_value(strip(value)).to_owned(),
            });
            may_continue = true;
        }
        let last = assignments.last();
        if last.is_some_and(|last| last.value.len() > MAX_VALUE_BYTES) {
            return Err(error("the value is larger than 64 KiB"));
        }
    }
    Ok(assignments)
}

/// Normalizes a group name as oslo.config does for lookups.
pub fn normalize_group(group: &str) -> String {
    match group {
        DEFAULT => DEFAULT.to_owned(),
        _ => group.to_lowercase(),
    }
}

/// Removes matching quotes. A value that is just one quote character becomes empty.
fn unquote_value(value: &str) -> &str {
    match value {
        "\"" | "'" => "",
        _ => unquote(value).unwrap_or(value),
    }
}

/// Python's `str.isspace`.
pub(crate) fn is_space(c: char) -> bool {
    c.is_whitespace() || ('\x1c'..='\x1f').contains(&c)
}

/// Python's `str.strip`.
pub fn strip(text: &str) -> &str {
    text.trim_matches(is_space)
}

/// Removes the quotes around a string, if it has any. Returns `None` if a quote is not closed.
pub fn unquote(text: &str) -> Option<&str> {
    for quote in ['"', '\''] {
        if let Some(rest) = text.strip_prefix(quote) {
            return rest.strip_suffix(quote);
        }
    }
    Some(text)
}

/// Lists up to `limit` of the `*.conf` files in a directory, in the order in which oslo.config reads them.
pub fn list_conf_files(directory: &Path, limit: usize) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in directory.read_dir()? {
        let name = entry?.file_name();
        let bytes = name.as_encoded_bytes();
        if bytes.ends_with(b".conf") && !bytes.starts_with(b".") {
            files.push(directory.join(name));
        }
        if files.len() >= limit {
            break;
        }
    }
    files.sort();
    Ok(files)
}

/// Expands `$name`, `${name}` and `${group.name}`. `$$` and `\$` stand for a dollar sign. A reference for which
/// `resolve` returns `None` stays in the text.
pub fn expand_references<E>(
    value: &str,
    mut resolve: impl FnMut(&str) -> Result<Option<String>, E>,
) -> Result<String, E> {
    let value = value.replace("\\$", "$$");
    let mut rest = value.as_str();
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once('$') {
        text.push_str(before);
        if let Some((key, tail)) = split_variable_reference(after)
            && let Some(resolved) = resolve(key)?
        {
            text.push_str(&resolved);
            rest = tail;
        } else {
            text.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    Ok(text + rest)
}

/// Splits the text after a `$` into the reference and the rest. Dots belong to the reference, with or without braces.
fn split_variable_reference(text: &str) -> Option<(&str, &str)> {
    let braced = text.strip_prefix('{');
    let text = braced.unwrap_or(text);
    if !text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        return None;
    }
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '.'));
    let (key, rest) = text.split_at(end.unwrap_or(text.len()));
    match braced {
        Some(_) => Some((key, rest.strip_prefix('}')?)),
        None => Some((key, rest)),
    }
}

/// Parses a `BoolOpt`.
pub fn boolean(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Some(true),
        "false" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}
