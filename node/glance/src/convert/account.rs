//! Converts Glance's Keystone service accounts, `[keystone_authtoken]` and `[oslo_limit]`.

use super::{
    converters::boolean,
    draft::{Draft, format_group_and_option},
    ini::{DEFAULT, normalize_group},
    options::Options,
};

/// The option group of the account that validates tokens.
pub(super) const AUTHTOKEN_GROUP: &str = "keystone_authtoken";

/// The option group of the account that reads unified limits.
const LIMITS_GROUP: &str = "oslo_limit";

/// The options of keystoneauth's password and application credential plugins, separated by spaces.
pub(super) const LOGIN_OPTIONS: &str = "auth_section auth_url username user_id password project_name project_id \
    system_scope trust_id domain_id domain_name user_domain_id user_domain_name project_domain_id project_domain_name \
    default_domain_id default_domain_name application_credential_id application_credential_name \
    application_credential_secret";

/// Returns the names of the option groups to which the two service accounts' `auth_section` options point.
pub(super) fn auth_section_groups(options: &Options) -> Vec<String> {
    let groups = [AUTHTOKEN_GROUP, LIMITS_GROUP].into_iter();
    let named = groups.filter_map(|group| options.get_non_empty(group, "auth_section"));
    let named = named.map(|group| normalize_group(&group));
    named
        .filter(|group| !super::table::is_glance_option_group(group))
        .collect()
}

/// Reports each `auth_section` that names no group.
pub(super) fn report_missing_auth_sections(options: &Options, draft: &mut Draft) {
    for group in [AUTHTOKEN_GROUP, LIMITS_GROUP] {
        if let Some(named) = options.get_non_empty(group, "auth_section")
            && options.names_in_group(&named).is_empty()
        {
            draft.report_note(
                format_group_and_option(group, "auth_section"),
                "names a group that has no options",
            );
        }
    }
}

/// Fills `[auth.keystone]` with the credentials of the account that validates tokens.
pub(super) fn convert_authtoken_account(options: &Options, draft: &mut Draft) {
    let group = options.get_or(AUTHTOKEN_GROUP, "auth_section", AUTHTOKEN_GROUP);
    convert_keystone_credentials(options, &group, "auth.keystone", true, draft);
    if options.get_non_empty(&group, "system_scope").is_some() {
        let why = "the node validates tokens with a project-scoped token";
        draft.report_lost_option(format_group_and_option(&group, "system_scope"), why);
    }
}

/// Fills `[limits.keystone]` if unified limits are on, and reports the rest of `[oslo_limit]`.
pub(super) fn convert_limits_account(options: &Options, draft: &mut Draft) {
    let group = options.get_or(LIMITS_GROUP, "auth_section", LIMITS_GROUP);
    let is_on = options.is_true(DEFAULT, "use_keystone_limits");
    let has_account = is_on && options.get_non_empty(&group, "auth_url").is_some();
    if has_account {
        let has_project = options.get_non_empty(&group, "system_scope").is_none();
        convert_keystone_credentials(options, &group, "limits.keystone", has_project, draft);
    }

    for name in options.names_in_group(LIMITS_GROUP) {
        let Some(value) = options.get_non_empty(LIMITS_GROUP, &name) else {
            continue;
        };
        let source = format_group_and_option(LIMITS_GROUP, &name);
        match name.as_str() {
            _ if !is_on => draft.report_dropped_option(source, "use_keystone_limits is off"),
            "endpoint_service_type" if value == "image" => {}
            "endpoint_service_type" => {
                let why = "the node reads the limits of auth.keystone.service_type";
                draft.report_lost_option(source, why);
            }
            "endpoint_region_name" if has_account => {
                draft.set("limits.keystone.region_name", value, &source);
            }
            "endpoint_region_name" => draft.set("auth.keystone.region_name", value, &source),
            "endpoint_id" if !has_account => {
                let why = "limits of all regions count: set auth.keystone.region_name to the endpoint's region";
                draft.report_lost_option(source, why);
            }
            _ if !has_account => {
                let why = "without auth_url, the account of [keystone_authtoken] reads the limits";
                draft.report_dropped_option(source, why);
            }
            "endpoint_id" | "cafile" | "certfile" | "keyfile" => {
                draft.set(&format!("limits.keystone.{name}"), value, &source);
            }
            "insecure" => draft.set_converted("limits.keystone.insecure", boolean(&value), &source),
            name if is_login_option(name) => {}
            _ => {
                let why =
                    "the node calls Keystone at auth_url, with the timeouts of [auth.keystone]";
                draft.report_dropped_option(source, why);
            }
        }
    }
}

/// Whether an option belongs to keystoneauth's password or application credential plugin.
pub(super) fn is_login_option(name: &str) -> bool {
    name == "auth_type" || LOGIN_OPTIONS.split(' ').any(|known| known == name)
}

/// Copies the Keystone credentials in Glance's option group `group` to the Glimpse configuration section `table`.
fn convert_keystone_credentials(
    options: &Options,
    group: &str,
    table: &str,
    has_project: bool,
    draft: &mut Draft,
) {
    let get = |name: &str| options.get_non_empty(group, name);
    let mut names = vec!["auth_url", "username", "user_id"];
    match get("auth_type").as_deref().unwrap_or("password") {
        "password" | "v3password" if has_project => {
            names.extend(["password", "project_name", "project_id"]);
        }
        "password" | "v3password" => names.push("password"),
        "v3applicationcredential" => names.extend([
            "application_credential_id",
            "application_credential_name",
            "application_credential_secret",
        ]),
        _ => {
            let why = "only password and v3applicationcredential are supported";
            draft.report_lost_option(format_group_and_option(group, "auth_type"), why);
        }
    }

    for name in names {
        if let Some(value) = get(name) {
            let key = format!("{table}.{name}");
            draft.set(&key, value, &format_group_and_option(group, name));
        }
    }

    for owner in ["user", "project"] {
        for field in ["id", "name"] {
            let key = format!("{owner}_domain_{field}");
            let names = [key.clone(), format!("default_domain_{field}")];
            if let Some((name, value)) = names.iter().find_map(|name| Some((name, get(name)?))) {
                draft.set(
                    &format!("{table}.{key}"),
                    value,
                    &format_group_and_option(group, name),
                );
            }
        }
    }

    for name in ["domain_id", "domain_name", "trust_id"] {
        if get(name).is_some() {
            let why = "tokens scoped to a domain or a trust are not supported";
            draft.report_lost_option(format_group_and_option(group, name), why);
        }
    }
}
