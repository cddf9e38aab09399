//! Supplies the settings that a cloud in `clouds.yaml` lacks from the `OS_*` variables. They override only a
//! login method that is not supported.

use super::{ADDRESSES, Cloud, Environment, credentials::SUPPORTED_METHODS, settings};

const SECRETS: &[&str] = &["password", "token", "application_credential_secret"];

const USERS: &[&str] = &["user_id", "username", "user_name"];

const CREDENTIALS: &[&str] = &["application_credential_id", "application_credential_name"];

/// Domains that apply to both the user and the project.
const SHARED_DOMAINS: &[&str] = &[
    "domain_id",
    "domain_name",
    "default_domain_id",
    "default_domain_name",
    "default_domain",
];

/// Groups of settings that `OS_*` variables may supply, each paired with the settings that conflict with it. A cloud
/// that has any setting from either list takes none of the group from the variables. For example, `OS_PROJECT_ID`
/// cannot override the cloud's `project_name`.
const GROUPS: [(&[&str], &[&str]); 12] = [
    (&["auth_type"], SECRETS),
    (SECRETS, &[]),
    (&["auth_url"], &[]),
    (USERS, &[]),
    (CREDENTIALS, &[]),
    (&["user_domain_id", "user_domain_name"], SHARED_DOMAINS),
    (
        &["project_domain_id", "project_domain_name"],
        SHARED_DOMAINS,
    ),
    (
        SHARED_DOMAINS,
        &[
            "user_domain_id",
            "user_domain_name",
            "project_domain_id",
            "project_domain_name",
            "trust_id",
            "system_scope",
        ],
    ),
    (
        &["project_id", "project_name", "trust_id", "system_scope"],
        &["domain_id", "domain_name"],
    ),
    (&["interface"], &[]),
    (&["cacert"], &[]),
    (&["cert", "key"], &[]),
];

/// Settings that, like the endpoints in [`ADDRESSES`], `OS_*` variables never add to a cloud from `clouds.yaml`. The
/// variables for them apply only to a cloud that is defined entirely by variables.
const NEVER_SUPPLIED: [&str; 6] = [
    "insecure",
    "verify",
    "image_interface",
    "image_region_name",
    "image_service_name",
    "image_service_type",
];

/// Copies from `variables` each group of settings that `cloud` does not set.
pub(super) fn fill_cloud_settings_from_environment(cloud: &mut Cloud, variables: &Cloud) {
    if token_replaces_login(cloud, variables) {
        cloud.set(
            "auth_type",
            variables.text(&["auth_type"]).unwrap_or_default(),
        );
        cloud.set("token", variables.text(&["token"]).unwrap_or_default());
    }

    let mut names = Vec::new();
    for (group, others) in GROUPS {
        if cloud.text(group).or(cloud.text(others)).is_none() {
            names.extend_from_slice(group);
        }
    }
    names.retain(|name| setting_preserves_login_method(cloud, name));
    for name in names {
        if let Some(value) = variables.text(&[name]) {
            cloud.set(name, value);
        }
    }
}

/// Returns whether the variables explicitly give a token for a cloud whose own login, such as single sign-on, is not
/// supported. A token that comes with another address belongs to another cloud.
fn token_replaces_login(cloud: &Cloud, variables: &Cloud) -> bool {
    let method = cloud.text(&["auth_type"]);
    let address = variables.text(&ADDRESSES);
    method.is_some_and(|method| !SUPPORTED_METHODS.contains(&method))
        && matches!(variables.text(&["auth_type"]), Some("token" | "v3token"))
        && variables.text(&["token"]).is_some()
        && (address.is_none() || address == cloud.text(&["auth_url"]))
}

/// Returns false if taking the setting `name` from the environment would change how the cloud authenticates.
fn setting_preserves_login_method(cloud: &Cloud, name: &str) -> bool {
    if !matches!(name, "auth_url" | "auth_type") && !SECRETS.contains(&name) {
        return true;
    }
    let has = |names: &[&str]| cloud.text(names).is_some();
    // A cloud that only gives the address of an Image API must not receive the secrets of another cloud.
    let has_login = has(&["auth_url"]) || has(USERS) || has(CREDENTIALS);
    if has(&["endpoint", "url"]) || has(&ADDRESSES) && !has_login {
        return false;
    }
    let secret = match cloud.text(&["auth_type"]) {
        Some("token" | "v3token" | "admin_token" | "token_endpoint") => "token",
        Some("v3applicationcredential") => "application_credential_secret",
        Some(_) => "password",
        None if has(CREDENTIALS) => "application_credential_secret",
        None if has(USERS) => "password",
        None => return true,
    };
    name == secret || name == "auth_url"
}

/// Returns the names of the variables whose values differ from the settings of `cloud`.
pub(super) fn list_ignored_openstack_variables(
    cloud: &Cloud,
    variables: &Cloud,
    environment: &Environment,
) -> Vec<String> {
    let is_ignored = |variable: &&String| {
        let name = variable.strip_prefix("OS_").unwrap_or_default();
        let name = name.to_ascii_lowercase();
        let name = settings::resolve_setting_alias(&name);
        let is_known = GROUPS.iter().any(|(group, _)| group.contains(&name))
            || ADDRESSES.contains(&name)
            || NEVER_SUPPLIED.contains(&name);
        match (variables.text(&[name]), cloud.text(&[name])) {
            (Some("password" | "v3password"), None) if name == "auth_type" => {
                cloud.text(&["password"]).is_none()
            }
            (given, used) => is_known && given.is_some() && given != used,
        }
    };
    environment.keys().filter(is_ignored).cloned().collect()
}
