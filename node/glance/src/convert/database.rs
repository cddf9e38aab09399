//! Converts `[database] connection` and `metadata_encryption_key`. Each requires a command-line flag, because the first
//! changes where the registry is stored and the second writes a file.

use std::{
    io::{self, Write as _},
    path::Path,
};

use glimpse_base::whole_file::{self, IfExists, PRIVATE};
use glimpse_sql::{Cipher, Dialect, Target};

use super::{
    Arguments,
    database_parameters::convert_url_parameters,
    draft::{Draft, format_group_and_option},
    ini::DEFAULT,
    options::Options,
};

/// Fills `[registry]` with the settings that the flags enable, and reports those left out.
pub(super) fn convert_database_options(
    options: &Options,
    arguments: &Arguments,
    draft: &mut Draft,
) {
    if let Some(url) = options.get_non_empty("database", "connection") {
        convert_database_url(&url, options, arguments.with_database, draft);
    } else if arguments.with_database && !draft.is_for_start {
        let why = "is not set, so --with-database has no effect";
        draft.report_lost_option(format_group_and_option("database", "connection"), why);
    }
    let name = "metadata_encryption_key";
    let source = format_group_and_option(DEFAULT, name);
    let key = options.get_non_empty(DEFAULT, name);
    match (key, &arguments.encryption_key_file) {
        (Some(key), Some(path)) => match write_key_file(&key, path) {
            Ok(path) => draft.set("registry.encryption_key_file", path, &source),
            Err(cause) => draft.report_lost_option(source, format!("{}: {cause}", path.display())),
        },
        (Some(_), None) => {
            let why = "locations in Glance's database cannot be read without it: add --encryption-key-file";
            draft.report_lost_option(source, why);
        }
        (None, Some(_)) => draft.report_note(source, "is not set, so no key file is written"),
        (None, None) => {}
    }
}

fn convert_database_url(url: &str, options: &Options, is_wanted: bool, draft: &mut Draft) {
    let source = format_group_and_option("database", "connection");
    // Clients rely on how MySQL compares names, so keep that behaviour with any registry backend.
    if matches!(url.split([':', '+']).next(), Some("mysql" | "mariadb")) {
        draft.set("api.name_match", "mysql", &source);
    }
    if !is_wanted {
        let why = "the node starts without Glance's images: add --with-database to serve them (docs/migrate.md)";
        return draft.report_lost_option(source, why);
    }
    let url = convert_url_parameters(&Target::encode_login(url), options, &source, draft);
    let kind = match Target::parse(&url, None).map(|target| target.dialect()) {
        Ok(Dialect::MySql) => "mysql",
        Ok(Dialect::Sqlite) => "sqlite",
        Err(why) => return draft.report_lost_option(source, why),
    };
    draft.set("registry.type", kind, &source);
    draft.set("registry.url", url, &source);
    if !draft.is_for_start {
        let why = "run `glimpse registry migrate` before the first start (docs/migrate.md)";
        draft.report_note(source, why);
    }
}

/// Writes the key to a new file that only its owner can read, and returns the absolute path. If the file exists, it
/// must already contain the key.
fn write_key_file(key: &str, path: &Path) -> io::Result<String> {
    if Cipher::new(key.as_bytes()).is_none() {
        return Err(io::Error::other("the key must have 16, 24 or 32 bytes"));
    }
    let path = std::path::absolute(path)?;
    if !path.exists() {
        whole_file::write(&path, PRIVATE, IfExists::Fail, |file| {
            writeln!(file, "{key}")
        })?;
    } else if glimpse_base::text::read(&path)?.trim_end_matches(['\r', '\n']) != key {
        return Err(io::Error::other("the file exists and has other content"));
    }
    Ok(path.to_string_lossy().into_owned())
}
