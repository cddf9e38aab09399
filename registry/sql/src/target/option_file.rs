//! Reads a MySQL option file as PyMySQL does. Unlike MySQL's own programs, it reads one group, follows no `!include`,
//! and keeps a `#` inside a value.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow};
use url::form_urlencoded;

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

/// The file that is read if the URL names only a group.
const DEFAULT_PATH: &str = "/etc/my.cnf";

/// Returns the path of the option file that a URL with this query asks for.
pub(super) fn path(query: &str) -> Option<PathBuf> {
    let mut path = None;
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match name.replace('-', "_").as_str() {
            _ if value.is_empty() => {}
            "read_default_file" => path = Some(value),
            "read_default_group" => path = path.or(Some(Cow::Borrowed(DEFAULT_PATH))),
            _ => {}
        }
    }

    let path = path?;
    Some(match (path.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(below), Some(home)) => PathBuf::from(home).join(below),
        _ => PathBuf::from(&*path),
    })
}

/// Returns the options of `group` under the names of their URL parameters.
pub(super) fn read(path: &Path, group: &str) -> Result<BTreeMap<&'static str, String>> {
    let text = glimpse_base::text::read(path).map_err(|cause| {
        let path = path.display();
        anyhow!("refers to {path}, which cannot be read: {cause}")
    })?;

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
            let value = glimpse_base::text::ini::unquote(value).unwrap_or(value);
            if let Some((_, parameter)) = OPTIONS.iter().find(|(option, _)| *option == name)
                && !value.is_empty()
            {
                options.insert(*parameter, value.to_owned());
            }
        }
    }
    options
}
