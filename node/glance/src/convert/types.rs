//! Parses values as the types of oslo.config do (`oslo_config/types.py`). Errors never quote a value.

use std::collections::BTreeSet;

pub(super) use glimpse_base::text::ini::{boolean, strip, unquote};

/// Why an option's value cannot be converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("its value must be a list in square brackets")]
    NoBrackets,
    #[error("its value must be {0}")]
    Expected(&'static str),
    #[error("{0}")]
    Invalid(&'static str),
}

/// Parses an `IntOpt`. Python allows single underscores between digits.
pub(super) fn parse_integer(value: &str) -> Option<i64> {
    let value = value.trim();
    let digits = value.strip_prefix(['+', '-']).unwrap_or(value);
    if digits.split('_').any(str::is_empty) {
        return None;
    }
    value.replace('_', "").parse().ok()
}

/// Parses a plain `ListOpt`, in which quotes and brackets are ordinary characters. Empty items are left out.
pub(super) fn parse_list(value: &str) -> Vec<String> {
    let items = value.split(',').map(strip).filter(|item| !item.is_empty());
    items.map(str::to_owned).collect()
}

/// Parses a `ListOpt` with `bounds` whose items may be quoted. Empty items are left out.
pub(super) fn parse_bracketed_list(value: &str) -> Result<Vec<String>, ValueError> {
    let inside = strip(value).trim_end_matches(',').strip_prefix('[');
    let inside = inside.and_then(|rest| rest.strip_suffix(']'));
    let inside = inside.ok_or(ValueError::NoBrackets)?;
    let mut items = Vec::new();
    let mut pending = String::new();
    for part in inside.split(',') {
        pending.push_str(part);
        match unquote(strip(&pending)).map(str::to_owned) {
            Some(item) => {
                items.push(item);
                pending.clear();
            }
            None => pending.push(','),
        }
    }
    items.retain(|item| !item.is_empty());
    if pending.is_empty() {
        Ok(items)
    } else {
        Err(ValueError::Invalid(
            "its value has a quote that is not closed",
        ))
    }
}

/// Parses a `DictOpt`. Text without a colon becomes part of the next key.
pub(super) fn parse_dictionary(value: &str) -> Result<Vec<(String, String)>, ValueError> {
    let mut pairs = Vec::new();
    let mut keys = BTreeSet::new();
    let mut rest = Some(strip(value)).filter(|text| !text.is_empty());
    while let Some(text) = rest {
        let pair = text.split_once(':');
        let (key, after) =
            pair.ok_or(ValueError::Expected("key:value pairs separated by commas"))?;
        let (item, next) = after.split_once(',').unzip();
        let key = strip(key);
        if key.is_empty() || !keys.insert(key) {
            return Err(ValueError::Invalid(
                "its value has an empty or repeated key",
            ));
        }
        pairs.push((key.to_owned(), strip(item.unwrap_or(after)).to_owned()));
        rest = next;
    }
    Ok(pairs)
}
