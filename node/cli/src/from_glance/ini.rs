//! Parses the INI dialect of oslo.config (`oslo_config/iniparser.py`).

use super::types::{is_space, strip};

/// The name of the default option group. It is the only group name that is case-sensitive.
pub(super) const DEFAULT: &str = "DEFAULT";

/// The maximum size of one value.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// A line that cannot be parsed. The error does not quote the line, which may hold a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub(super) struct IniError {
    /// The line number, starting at 1.
    pub(super) line: usize,
    /// What is wrong with the line.
    pub(super) reason: &'static str,
}

impl IniError {
    pub(super) fn new(line: usize, reason: &'static str) -> Self {
        Self { line, reason }
    }
}

/// One `name = value` with its continuation lines.
pub(super) struct Assignment<'a> {
    /// The number of the assignment's first line, starting at 1.
    pub(super) line: usize,
    /// The group name as written in the file.
    pub(super) group: &'a str,
    pub(super) name: &'a str,
    pub(super) value: String,
}

/// Returns the assignments of a file, in order. `text` must not contain CRLF line endings.
pub(super) fn parse(text: &str) -> Result<Vec<Assignment<'_>>, IniError> {
    let mut assignments: Vec<Assignment<'_>> = Vec::new();
    let mut group = None;
    let mut may_continue = false;
    for (index, line) in text.split(['\n', '\r']).enumerate() {
        let error = |reason| IniError::new(index + 1, reason);
        let line = line.trim_end_matches(is_space);
        if line.is_empty() || line.starts_with(['#', ';']) {
            may_continue = false;
        } else if line.starts_with([' ', '\t']) {
            let last = assignments.last_mut().filter(|_| may_continue);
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
                value: unquote(strip(value)).to_owned(),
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
pub(super) fn normalize_group(group: &str) -> String {
    match group {
        DEFAULT => DEFAULT.to_owned(),
        _ => group.to_lowercase(),
    }
}

/// Removes matching quotes. A value that is just one quote character becomes empty.
fn unquote(value: &str) -> &str {
    match value {
        "\"" | "'" => "",
        _ => super::types::unquote(value).unwrap_or(value),
    }
}
