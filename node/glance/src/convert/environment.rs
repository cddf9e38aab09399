//! Applies environment variables of the form `OS_<GROUP>__<NAME>`, which override Glance's configuration files.

use std::{collections::BTreeSet, ffi::OsString};

use super::{
    draft::{Draft, format_group_and_option},
    options::Options,
    stores, table,
};

/// Sets the options that the variables name. As in oslo.config, only upper-case variable names are recognized.
pub(super) fn apply_env_overrides(
    options: &mut Options,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    draft: &mut Draft,
) {
    let mut variables: Vec<(String, OsString)> = environment
        .into_iter()
        .filter_map(|(variable, value)| Some((variable.into_string().ok()?, value)))
        .filter(|(variable, _)| variable.starts_with("OS_") && *variable == variable.to_uppercase())
        .collect();
    // Apply `[DEFAULT]` first, because `enabled_backends` defines further groups.
    variables.sort_by_key(|(variable, _)| !variable.starts_with("OS_DEFAULT__"));
    for (variable, value) in variables {
        let found = known_option_groups(options).into_iter().find_map(|group| {
            let name = variable.strip_prefix(&format!("OS_{}__", group.to_uppercase()))?;
            Some((group, name.to_lowercase()))
        });
        let Some((group, name)) = found else {
            continue;
        };
        let source = format_group_and_option(&group, &name);
        if let Some(value) = value.to_str() {
            options.set(&group, &name, value);
            let why = format!("is taken from the environment variable {variable}");
            draft.report_note(source, why);
        } else {
            draft.report_lost_option(source, format!("{variable} is not valid UTF-8"));
        }
    }
}

fn known_option_groups(options: &Options) -> BTreeSet<String> {
    let in_files = options.iter_names().map(|(group, _)| group.to_owned());
    let known = table::all_option_conversions().map(|row| row.group.to_owned());
    let stores = stores::list_glance_stores(options).unwrap_or_default();
    let of_stores = stores.into_iter().map(|store| store.group);
    in_files.chain(known).chain(of_stores).collect()
}
