//! Converts Glance's configuration files, and reports what was left out and why. `table.rs` defines how each option is
//! handled.

mod account;
mod combined;
mod configparser;
mod converters;
mod database;
mod database_parameters;
pub(crate) mod direct;
mod draft;
mod environment;
mod files;
mod notifications;
mod options;
mod paste;
mod scrubber;
mod store_table;
mod stores;
mod substitute;
mod swift;
mod table;
#[cfg(test)]
mod tests;
mod timeouts;
mod traces;
mod types;
mod unsupported_stores;
mod uwsgi;
mod variables;

use std::path::PathBuf;

use draft::format_group_and_option;
pub use draft::{Draft, Report};
use files::FileLocator;
use glimpse_base::text::ini;
use options::Options;
use table::Conversion;

/// Why an unknown option counts as lost. A newer Glance may know it.
const UNKNOWN_OPTION: &str = "Glimpse does not know this option in this group, and ignores it; check that it neither \
                              restricts access nor says where data is stored";

/// What to convert, and what to do with Glance's database and its encryption key.
#[derive(Debug, Default)]
pub struct Arguments {
    /// `glance-api.conf`, and other files or directories. Later ones override earlier ones.
    pub files: Vec<PathBuf>,
    /// Whether the metadata stays in Glance's database.
    pub with_database: bool,
    /// A new file for Glance's `metadata_encryption_key`.
    pub encryption_key_file: Option<PathBuf>,
}

/// Reads the files and the environment. Returns the text of the configuration, and the draft that reports what was left
/// out.
pub fn convert_files(arguments: &Arguments) -> anyhow::Result<(String, Draft)> {
    let mut draft = Draft::default();
    let (mut options, files) = files::read_config_files(&arguments.files, &mut draft)?;
    environment::apply_env_overrides(&mut options, std::env::vars_os(), &mut draft);
    convert_glance_options(&mut options, &files, arguments, &mut draft);
    for (key, _) in direct::own_keys(&options) {
        let why =
            "only a node that starts from Glance's files reads it: add the key to the new file";
        draft.report_lost_option(format_group_and_option(direct::OWN_GROUP, &key), why);
    }

    let text = draft.to_toml()?;
    let text = format!(
        "# Written by `glimpse config from-glance`. It may contain passwords, so make it readable\n\
         # only by the node (chmod 0600).\n\n{text}"
    );
    Ok((text, draft))
}

fn convert_glance_options(
    options: &mut Options,
    files: &FileLocator,
    arguments: &Arguments,
    draft: &mut Draft,
) {
    let pipeline = paste::read_paste_pipeline(options, files, draft);
    uwsgi::convert_uwsgi_file(options, files, draft);
    timeouts::convert_glance_timeouts(options, draft);
    stores::move_legacy_store_options(options, draft);
    let stores = stores::list_glance_stores(options).unwrap_or_else(|why| {
        draft.report_lost_option(
            format_group_and_option(ini::DEFAULT, "enabled_backends"),
            why,
        );
        Vec::new()
    });
    notifications::convert_notifications(options, draft);
    traces::convert_tracing(options, draft);
    convert_independent_options(options, &stores, draft);
    combined::convert_interdependent_options(options, files, pipeline, draft);
    account::report_missing_auth_sections(options, draft);
    account::convert_limits_account(options, draft);
    database::convert_database_options(options, arguments, draft);
    stores::convert_stores(options, &stores, files, draft);
    // Only now does each backend have the options that it inherits.
    stores::report_missing_backends(options, &stores, draft);
    unsupported_stores::report_unsupported_stores(options, &stores, draft);
    variables::convert_library_variables(draft);
    files.report_unused(draft);
    draft.remove_invalid_settings();
    draft.report_unusable_values();
}

/// Converts or reports each option that does not depend on other options.
fn convert_independent_options(
    options: &Options,
    stores: &[stores::GlanceStore],
    draft: &mut Draft,
) {
    let logins = account::auth_section_groups(options);
    for (group, name) in options.iter_names() {
        let source = format_group_and_option(group, name);
        let is_read_elsewhere = stores.iter().any(|store| store.uses_option(group, name))
            || account::is_login_option(name) && logins.iter().any(|login| login == group);
        let row = if table::is_glance_option_group(group) {
            table::find_glance_option_conversion(group, name)
        } else {
            None
        };
        let is_converted = row.is_some_and(|row| {
            matches!(row.conversion, Conversion::Key(..) | Conversion::Combined)
        });
        if (is_read_elsewhere || is_converted)
            && let Some(cause) = options.variable_expansion_error(group, name)
        {
            let why = format!("{cause}; the value is used literally");
            draft.report_lost_option(&source, why);
        }
        if is_read_elsewhere {
            continue;
        }
        let Some(row) = row else {
            report_unknown_option(group, name, draft);
            continue;
        };
        let value = options.get(group, name).unwrap_or_default();
        if let Some((key, value)) = row.convert_value(&value, &source, draft) {
            draft.set(key, value, &source);
        }
    }
}

fn report_unknown_option(group: &str, name: &str, draft: &mut Draft) {
    let source = format_group_and_option(group, name);
    if group.starts_with("cors.") {
        draft.report_lost_option(source, "all origins share the settings of [api.cors]");
    } else if store_table::find_store_option_conversion(name).is_some() {
        draft.report_dropped_option(source, "no enabled store reads it in this group");
    } else {
        draft.report_lost_option(source, UNKNOWN_OPTION);
    }
}
