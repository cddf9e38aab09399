//! Expands `$name`, `${name}` and `${group.name}` in a value as oslo.config does.
//!
//! A reference names an option that Glance defines, in the same group or else in `[DEFAULT]`. An unset option expands
//! to its default. `$$` and `\$` stand for a dollar sign.

use super::{
    account::AUTHTOKEN_GROUP,
    ini::{DEFAULT, expand_references},
    options::Options,
    store_table, stores,
    table::{self, Conversion, OptionRow},
    types,
};

/// The maximum number of references followed for one value, including nested ones. This also stops cycles.
const MAX_REFERENCES: usize = 100;

/// The limit on the total size of the values that one value refers to.
const MAX_REFERRED_BYTES: usize = 16 << 10;

/// List and dictionary options that are neither repeatable nor mapped directly to a Glimpse key.
const OTHER_COLLECTIONS: [&str; 8] = [
    "backends",
    "default_log_levels",
    "disable_by_file_paths",
    "enable_by_file_paths",
    "enabled_backends",
    "http_proxy_information",
    "memcached_servers",
    "stores",
];

/// Why a value's references cannot be expanded. The message does not name the reference, which might be part of a
/// password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("its value refers to an option that Glance does not have (write $$ for a dollar sign)")]
    Unknown,
    #[error("its value refers to an option whose value is invalid")]
    Invalid,
    #[error("its value refers to a list or dictionary, which is not supported")]
    Collection,
    #[error("its value refers to an option that is not set and whose default is not known")]
    UnknownDefault,
    #[error("its value refers to itself, or to more than 100 values or 16 KiB of text")]
    TooLarge,
}

/// Expands the references in `value`, which belongs to an option of `group`.
pub(super) fn expand_option_references(
    options: &Options,
    group: &str,
    value: &str,
) -> Result<String, Error> {
    let mut expansion = Expansion {
        options,
        references: 0,
        bytes: 0,
    };
    expansion.expand(group, value)
}

struct Expansion<'a> {
    options: &'a Options,
    references: usize,
    bytes: usize,
}

impl Expansion<'_> {
    fn expand(&mut self, group: &str, value: &str) -> Result<String, Error> {
        expand_references(value, |key| self.resolve_reference(group, key).map(Some))
    }

    fn resolve_reference(&mut self, group: &str, key: &str) -> Result<String, Error> {
        let options = self.options;
        let (groups, name) = match key.split_once('.') {
            // oslo.config does not accept `${DEFAULT.name}`, so reject it too.
            Some((DEFAULT, _)) => return Err(Error::Unknown),
            Some((group, name)) => ([group, group], name),
            None => ([group, DEFAULT], key),
        };
        let found = groups
            .into_iter()
            .find_map(|group| Some((group, find_option_definition(options, group, name)?)));
        let (group, row) = found.ok_or(Error::Unknown)?;
        if is_collection_option(row) {
            return Err(Error::Collection);
        }
        let default = glance_option_default(row);
        let unset = if table::is_glance_option_group(group) {
            default
        } else {
            None
        };
        let raw = options
            .raw_value(group, name)
            .or(unset.map(|text| (text, true)));
        let (raw, is_literal) = raw.ok_or(Error::UnknownDefault)?;
        self.references += 1;
        self.bytes += raw.len();
        if self.references > MAX_REFERENCES || self.bytes > MAX_REFERRED_BYTES {
            return Err(Error::TooLarge);
        }
        let value = if is_literal {
            raw.to_owned()
        } else {
            self.expand(group, raw)?
        };
        format_value_like_python(name, default.unwrap_or_default(), value).ok_or(Error::Invalid)
    }
}

/// Returns the conversion table's row for an option, or `None` if Glance does not define the option in this group. An
/// option that Glance has removed, or that matches only a wildcard row, counts as defined only if it is set.
fn find_option_definition(
    options: &Options,
    group: &str,
    name: &str,
) -> Option<&'static OptionRow> {
    let row = match group {
        stores::STORE_GROUP => table::find_glance_option_conversion(group, name)
            .or_else(|| store_table::find_store_option_conversion(name)),
        _ if table::is_glance_option_group(group) => {
            table::find_glance_option_conversion(group, name)
        }
        // The group has an operator-chosen name, so it describes a store or is an `auth_section`.
        _ => store_table::find_store_option_conversion(name)
            .or_else(|| table::find_glance_option_conversion(AUTHTOKEN_GROUP, name)),
    }?;
    let is_current = row.name == name && !matches!(row.conversion, Conversion::Removed);
    (is_current || options.is_set(group, name)).then_some(row)
}

fn is_collection_option(row: &OptionRow) -> bool {
    if let Conversion::Key(_, convert) = row.conversion {
        let gives_array = |empty: &str| convert(empty).is_ok_and(|value| value.is_array());
        return gives_array("") || gives_array("[]");
    }
    table::REPEATABLE.contains(&row.name) || OTHER_COLLECTIONS.contains(&row.name)
}

/// Returns Glance's default for an option, or `None` if it is unknown. Some defaults are spelled out here because the
/// conversion table leaves out those of options that are always converted or always dropped.
fn glance_option_default(row: &OptionRow) -> Option<&'static str> {
    match (row.name, row.default) {
        ("filesystem_store_datadir", "") => Some(stores::DATADIR),
        ("https_insecure", _) => Some("true"),
        ("rbd_store_pool", _) => Some("images"),
        ("remote_ssl_verify_server_crt", _) => Some("false"),
        ("remote_timeout", _) => None,
        (_, "") if !matches!(row.conversion, Conversion::Key(..) | Conversion::Combined) => None,
        (_, default) => Some(default),
    }
}

/// Formats a boolean or an integer as Python prints it. The option's type is inferred from its default.
fn format_value_like_python(name: &str, default: &str, value: String) -> Option<String> {
    if matches!(default, "true" | "false") {
        let text = if types::boolean(&value)? {
            "True"
        } else {
            "False"
        };
        return Some(text.to_owned());
    }
    let is_text = matches!(name, "user_storage_quota" | "swift_store_auth_version");
    if is_text || types::parse_integer(default).is_none() {
        return Some(value);
    }
    match types::strip(&value) {
        "" => Some(String::new()),
        _ => types::parse_integer(&value).map(|number| number.to_string()),
    }
}
