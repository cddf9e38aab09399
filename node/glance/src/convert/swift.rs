//! Converts the account of a Swift store. It comes from a section of the Swift references file or, without such a file,
//! from the older `swift_store_*` options.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::{Context as _, bail};

use super::{
    configparser::Sections,
    converters::add_scheme_if_missing,
    draft::{Draft, format_group_and_option},
    files::FileLocator,
    options::Options,
    types,
};

const FILE: &str = "swift_store_config_file";
const MULTI_TENANT: &str = "swift_store_multi_tenant";
const REFERENCE: &str = "default_swift_reference";
const APPLICATION: [&str; 2] = ["application_credential_id", "application_credential_secret"];

/// The accounts found in Swift references files, and those that a store uses. Each is identified by file and section.
#[derive(Default)]
pub(super) struct Accounts {
    found: BTreeSet<(PathBuf, String)>,
    used: BTreeSet<(PathBuf, String)>,
}

impl Accounts {
    /// Adds the Swift account that the options in `group` select to the store that was last added to the draft.
    pub(super) fn convert_swift_account(
        &mut self,
        options: &Options,
        files: &FileLocator,
        group: &str,
        draft: &mut Draft,
    ) {
        // Glance reads an image with the caller's token. It needs the ACL to run beside the node, or to take over again.
        if options.is_true(group, MULTI_TENANT) {
            let source = format_group_and_option(group, MULTI_TENANT);
            draft.set_store_key("swift.public_acl", true, &source);
        }

        let reference = options.get_or(group, REFERENCE, "ref1");
        let source = format_group_and_option(group, REFERENCE);
        draft.set_store_key("swift.reference", &*reference, &source);
        let single = |name: &str| options.get_non_empty(group, &format!("swift_store_{name}"));
        let Some(file) = options.get_non_empty(group, FILE) else {
            return convert_swift_credentials(single, group, draft);
        };
        let references = match self.read_swift_references_file(files, &file, &reference) {
            Ok(references) => references,
            Err(why) => return draft.report_lost_option(format_group_and_option(group, FILE), why),
        };
        let singles = ["auth_address", "user", "key"]
            .into_iter()
            .chain(APPLICATION);
        for name in singles.filter(|name| single(name).is_some()) {
            let option = format_group_and_option(group, &format!("swift_store_{name}"));
            draft.report_dropped_option(option, format!("the account in {FILE} is used instead"));
        }
        let lookup = |name: &str| match references.get(&reference, name) {
            Some(value) if !value.is_empty() => {
                Some(types::unquote(&value).unwrap_or(&value).to_owned())
            }
            _ => {
                if name == "auth_version" {
                    single(name)
                } else {
                    None
                }
            }
        };
        convert_swift_credentials(lookup, group, draft);
    }

    /// Reads a Swift references file, and fails if it has no section for the account named `reference`.
    fn read_swift_references_file(
        &mut self,
        files: &FileLocator,
        file: &str,
        reference: &str,
    ) -> anyhow::Result<Sections> {
        let path = files
            .find_referenced_file(file)
            .with_context(|| format!("{file} was not found; pass a copy of it as an argument"))?;
        let references = Sections::read(&path)?;
        let names = references.section_names();
        self.found
            .extend(names.map(|name| (path.clone(), name.to_owned())));
        let wanted = (path, reference.to_owned());
        if !self.found.contains(&wanted) {
            bail!("the file has no section for {REFERENCE}");
        }
        self.used.insert(wanted);
        Ok(references)
    }

    /// Reports the accounts in Swift references files that no store uses. Glance can read images from every account in
    /// such a file, but a Glimpse store has only one account.
    pub(super) fn report_unused(&self, draft: &mut Draft) {
        for (_, name) in self.found.difference(&self.used) {
            let why = "no store uses this account; add a store for it to serve its images";
            draft.report_lost_option(format!("[{name}] of {FILE}"), why);
        }
    }
}

/// Adds an account's credentials to the draft's most recent store. `lookup` finds a value by its key in the references
/// file.
fn convert_swift_credentials(
    lookup: impl Fn(&str) -> Option<String>,
    group: &str,
    draft: &mut Draft,
) {
    let source = format_group_and_option(group, REFERENCE);
    let address = lookup("auth_address").unwrap_or_default();
    // Ignore `auth_version` if the address ends in `/v3`. Current Glance supports only version 3, so it may be stale.
    if let Some(version) = lookup("auth_version")
        && !address.trim_end_matches('/').ends_with("/v3")
    {
        let version = version.trim_start_matches('v').trim_end_matches(".0");
        // A non-numeric version becomes 0, which validation rejects like any other unknown version.
        let version = version.parse().unwrap_or(0_u8);
        draft.set_store_key("swift.auth_version", version, &source);
    }

    draft.set_store_key(
        "swift.auth_url",
        add_scheme_if_missing("https", &address),
        &source,
    );
    let mut copy = |name: &str, key: &str| {
        let value = lookup(name)?;
        draft.set_store_key(&format!("swift.{key}"), value, &source);
        Some(())
    };
    let [identity, secret] = match APPLICATION.map(&lookup) {
        [Some(_), Some(_)] => APPLICATION,
        _ => ["user", "key"],
    };
    copy(identity, identity);
    copy(secret, "key");

    for [id, name] in [
        ["user_domain_id", "user_domain_name"],
        ["project_domain_id", "project_domain_name"],
    ] {
        // If both are set, Glance uses the ID but Glimpse would use the name, so copy only one.
        copy(id, id).or_else(|| copy(name, name));
    }
}
