//! Reads a MySQL option file as PyMySQL does. Unlike MySQL's own programs, it reads one group, follows no `!include`,
//! and keeps a `#` inside a value.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Result, anyhow};

/// The options that PyMySQL reads, each with the URL parameter that has the same meaning.
const OPTIONS: [(&str, &str); 12] = [
    ("user", "user"),
    ("password", "password"),
    ("host", "host"),
    ("port", "port"),
    ("database", "database"),
    ("socket", "unix_socket"),
    ("ssl_ca", "ssl_ca"),
    ("ssl_capath", "ssl_capath"),
    ("ssl_cert", "ssl_cert"),
    ("ssl_key", "ssl_key"),
    ("ssl_cipher", "ssl_cipher"),
    ("ssl_password", "ssl_key_password"),
];

/// Returns the options of `group` under the names of their URL parameters.
pub(super) fn read(path: &str, group: &str) -> Result<BTreeMap<&'static str, String>> {
    let file = match (path.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(below), Some(home)) => PathBuf::from(home).join(below),
        _ => PathBuf::from(path),
    };
    let text = glimpse_text::read(file)
        .map_err(|cause| anyhow!("refers to {path}, which cannot be read: {cause}"))?;

    // Every group inherits the options of `[DEFAULT]`.
    let mut options = parse_group(&text, "DEFAULT");
    options.extend(parse_group(&text, group));
    Ok(options)
}

fn parse_group(text: &str, group: &str) -> BTreeMap<&'static str, String> {
    let mut options = BTreeMap::new();
    let mut is_in_group = false;
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_in_group = name == group;
        } else if is_in_group && let Some((name, value)) = line.split_once(['=', ':']) {
            // A comment's name begins with `#` or `;`, so it matches no option.
            let name = name.trim().to_lowercase().replace('-', "_");
            let value = value.trim();
            let value = glimpse_text::ini::unquote(value).unwrap_or(value);
            if let Some((_, parameter)) = OPTIONS.iter().find(|(option, _)| *option == name)
                && !value.is_empty()
            {
                options.insert(*parameter, value.to_owned());
            }
        }
    }
    options
}
