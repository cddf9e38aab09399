//! Turns the settings of a cloud into the body of a Keystone login request, without any network access.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use glimpse_base::tls::Trust;
use http::HeaderValue;
use serde_json::Value;

use crate::{
    cloud::Cloud,
    login::{Domain, Identity, LoginScope, Reference},
};

/// The values of `auth_type` that [`Credentials::from_cloud`] accepts.
pub(super) const SUPPORTED_METHODS: [&str; 9] = [
    "none",
    "None",
    "admin_token",
    "token_endpoint",
    "token",
    "v3token",
    "password",
    "v3password",
    "v3applicationcredential",
];

/// Returns the cloud's `auth_type`, or else the one that its other settings suggest.
pub(super) fn login_method(cloud: &Cloud) -> &str {
    let has = |name: &str| cloud.text(&[name]).is_some();
    match cloud.text(&["auth_type"]) {
        Some(kind) => kind,
        None if has("token") => "token",
        None if has("application_credential_secret") => "v3applicationcredential",
        None if has("auth_url") && has("application_credential_id") && !has("password") => {
            "v3applicationcredential"
        }
        None if has("auth_url") => "password",
        None => "none",
    }
}

fn explain_where_to_set(cloud: &Cloud, setting: &str) -> String {
    let variable = format!("OS_{}", setting.to_ascii_uppercase());
    match (&cloud.entry_name, cloud.takes_variables) {
        (Some(name), true) => format!(
            "set {variable}, or add {setting} to the auth of cloud {name} in secure.yaml or clouds.yaml"
        ),
        (Some(name), false) => {
            format!("add {setting} to the auth of cloud {name} in secure.yaml or clouds.yaml")
        }
        (None, true) => format!("set {variable}"),
        (None, false) => format!("add {setting} to the cloud's auth"),
    }
}

/// Says how to reach a cloud whose login only the `openstack` client can perform, such as single sign-on.
fn explain_unsupported_method(cloud: &Cloud, method: &str) -> String {
    let (option, variable) = match &cloud.entry_name {
        Some(name) => (format!(" --os-cloud {name}"), format!(" OS_CLOUD={name}")),
        None => Default::default(),
    };
    let mut text = format!("auth_type {method} is not supported. ");
    if cloud.takes_variables {
        text += &format!(
            "To use a token from the openstack client, put this before the command: \
             OS_TOKEN=$(openstack{option} token issue -f value -c id) OS_AUTH_TYPE=token{variable}\n"
        );
    }
    text + &format!(
        "For a lasting login, run `openstack{option} application credential create glimpse`, and use auth_type \
         v3applicationcredential with application_credential_id and application_credential_secret. The other supported \
         types are password, token, admin_token and none."
    )
}

/// Converts a token to an `X-Auth-Token` value that is marked sensitive, which keeps it out of logs.
pub(crate) fn token_header(token: &str) -> anyhow::Result<HeaderValue> {
    let mut token = HeaderValue::from_bytes(token.as_bytes())
        .map_err(|_| anyhow!("the token contains invalid characters"))?;
    token.set_sensitive(true);
    Ok(token)
}

fn keystone_user_from_cloud<'c>(cloud: &'c Cloud, kind: &str) -> anyhow::Result<Reference<'c>> {
    if let Some(id) = cloud.text(&["user_id"]) {
        return Ok(Reference::Id(id));
    }
    let name = cloud.text(&["username", "user_name"]);
    let name = name.context("neither username nor user_id is set")?;
    let domain = user_or_project_domain("user", cloud, kind);
    Ok(Reference::Name(name, domain))
}

/// Returns the scope of the token to ask for: a project, a domain, a trust or the system.
fn keystone_scope_from_cloud<'c>(
    cloud: &'c Cloud,
    kind: &str,
) -> anyhow::Result<Option<LoginScope<'c>>> {
    let get = |name: &str| cloud.text(&[name]);
    let project_or_domain = if let Some(id) = get("project_id") {
        Some(LoginScope::Project(Reference::Id(id)))
    } else if let Some(name) = get("project_name") {
        let domain = user_or_project_domain("project", cloud, kind);
        Some(LoginScope::Project(Reference::Name(name, domain)))
    } else if let Some(id) = get("domain_id") {
        Some(LoginScope::Domain(Domain::Id(id)))
    } else {
        get("domain_name").map(|name| LoginScope::Domain(Domain::Name(name)))
    };
    let trust = get("trust_id").map(LoginScope::Trust);
    let system = match get("system_scope") {
        Some("all") => Some(LoginScope::System),
        Some(_) => bail!("system_scope must be all"),
        None => None,
    };
    let mut scopes = [project_or_domain, trust, system].into_iter().flatten();
    match (scopes.next(), scopes.next()) {
        (only, None) => Ok(only),
        (_, Some(_)) => {
            bail!("set only one of a project, a domain, trust_id and system_scope")
        }
    }
}

/// Returns the Keystone domain of the user or the project (`owner` is "user" or "project"). As in keystoneauth, an ID
/// setting overrides a name setting. The last five candidates are fallbacks for cases in which keystoneauth would send
/// no domain, so that Keystone would reject the login.
fn user_or_project_domain<'c>(owner: &str, cloud: &'c Cloud, kind: &str) -> Domain<'c> {
    let has_project = cloud.text(&["project_id", "project_name"]).is_some();
    let has_default = matches!(kind, "password" | "token");
    let own_id = format!("{owner}_domain_id");
    let own_name = format!("{owner}_domain_name");
    let candidates = [
        (own_id.as_str(), true),
        ("domain_id", has_project),
        ("default_domain_id", has_default),
        (own_name.as_str(), true),
        ("domain_name", has_project),
        ("default_domain_name", has_default),
        ("domain_id", true),
        ("domain_name", true),
        ("default_domain_id", true),
        ("default_domain_name", true),
        ("default_domain", true),
    ];
    for (setting, applies) in candidates {
        if applies && let Some(value) = cloud.text(&[setting]) {
            return if setting.ends_with("_name") {
                Domain::Name(value)
            } else {
                Domain::Id(value)
            };
        }
    }
    Domain::Id("default")
}

fn expand_home(path: &str) -> PathBuf {
    match path.strip_prefix("~/") {
        Some(rest) => std::env::home_dir().unwrap_or_default().join(rest),
        None => PathBuf::from(path),
    }
}

/// How a client authenticates to a cloud.
pub enum Credentials {
    /// The client sends this token, or none, without asking Keystone.
    Token(Option<HeaderValue>),
    /// The client uses Keystone.
    Keystone {
        /// Keystone's URL, ending in `/v3`.
        url: String,
        /// The JSON body of the login request, or `None` if the client uses the token `given` without logging in.
        request: Option<Value>,
        /// The token supplied in the settings, if any.
        given: Option<HeaderValue>,
    },
}

impl Credentials {
    /// Determines the login method and credentials from a cloud's settings.
    pub fn from_cloud(cloud: &Cloud) -> Result<Self, String> {
        Self::from_settings(cloud).map_err(|cause| cause.to_string())
    }

    fn from_settings(cloud: &Cloud) -> anyhow::Result<Self> {
        let token = cloud.text(&["token"]);
        let kind = login_method(cloud);
        let given = token.map(token_header).transpose()?;

        let need = |name: &str| {
            let value = cloud.text(&[name]);
            value.ok_or_else(|| {
                anyhow!(
                    "{name} is not set, but auth_type {kind} requires it; {}",
                    explain_where_to_set(cloud, name)
                )
            })
        };
        let identity = match kind {
            "none" | "None" => return Ok(Self::Token(None)),
            "admin_token" | "token_endpoint" => return Ok(Self::Token(given)),
            "token" | "v3token" => {
                let token = need("token")?;
                if cloud.text(&["auth_url"]).is_none() {
                    return Ok(Self::Token(given));
                }
                // Exchange the token for a scoped one only if the settings name a scope, such as a project.
                keystone_scope_from_cloud(cloud, kind)?.map(|_| Identity::Token(token))
            }
            "password" | "v3password" => {
                let user = keystone_user_from_cloud(cloud, kind)?;
                Some(Identity::Password(user, need("password")?))
            }
            "v3applicationcredential" => {
                let secret = need("application_credential_secret")?;
                if let Some(id) = cloud.text(&["application_credential_id"]) {
                    Some(Identity::Credential(id, secret))
                } else {
                    let name = need("application_credential_name")?;
                    let user = keystone_user_from_cloud(cloud, kind)?;
                    Some(Identity::NamedCredential(user, name, secret))
                }
            }
            other => bail!("{}", explain_unsupported_method(cloud, other)),
        };

        let url = need("auth_url")?;
        let url = url.trim_end_matches('/');
        let url = url.strip_suffix("/v2.0").unwrap_or(url);
        // An application credential has its own scope, and Keystone rejects a request that specifies another.
        let scope = match kind {
            "v3applicationcredential" => None,
            _ => keystone_scope_from_cloud(cloud, kind)?,
        };
        Ok(Self::Keystone {
            url: format!("{}/v3", url.strip_suffix("/v3").unwrap_or(url)),
            request: identity.map(|identity| identity.request(scope)),
            given,
        })
    }
}

/// Checks that the cloud `name` in `file` has all settings for a login, and that the TLS files it names are usable.
pub fn validate_cloud_login_settings(file: Option<&Path>, name: &str) -> anyhow::Result<()> {
    let cloud = super::load_cloud_from_file(file, name)?;
    if let Credentials::Keystone { url, .. } = Credentials::from_settings(&cloud)? {
        tls_config(&cloud, &url).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// Returns the TLS settings for requests to `url`. An error names the setting whose file is unusable.
pub fn tls_config(cloud: &Cloud, url: &str) -> Result<rustls::ClientConfig, String> {
    let file = |key: &str| cloud.text(&[key]).map(expand_home);
    let (ca_file, certificate, key) = (file("cacert"), file("cert"), file("key"));
    let trust = if url.starts_with("https://") {
        Trust::new(ca_file.as_deref(), cloud.skips_verification)
    } else {
        Trust::Nothing
    };
    // If `key` is not set, the certificate file also contains the key.
    let identity = certificate.as_deref();
    let identity = identity.map(|path| (path, key.as_deref().unwrap_or(path)));
    glimpse_base::tls::client_config(trust, identity).map_err(|cause| {
        let setting = match cause {
            glimpse_base::tls::Error::Trust(_) if ca_file.is_none() => return cause.to_string(),
            glimpse_base::tls::Error::Trust(_) if ca_file == file("verify") => "verify",
            glimpse_base::tls::Error::Trust(_) => "cacert",
            glimpse_base::tls::Error::Key(_) if key.is_some() => "key",
            glimpse_base::tls::Error::Certificate(_) | glimpse_base::tls::Error::Key(_) => "cert",
        };
        format!("{setting}: {cause}")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the `auth` member of the request for a token.
    fn build_login_request(settings: &[(&str, &str)]) -> anyhow::Result<Value> {
        let mut cloud = Cloud::default();
        let account = [
            ("auth_url", "http://127.0.0.1:1"),
            ("username", "u"),
            ("password", "w"),
        ];
        for (name, value) in account.iter().chain(settings) {
            cloud.set(name, value);
        }
        let Credentials::Keystone { request, .. } = Credentials::from_settings(&cloud)? else {
            panic!("the cloud has no login");
        };
        Ok(request.unwrap()["auth"].clone())
    }

    #[test]
    fn default_domain_fills_missing_domains() {
        let auth = build_login_request(&[("project_name", "p"), ("default_domain_name", "Staff")])
            .unwrap();
        let staff = json!({"name": "Staff"});
        assert_eq!(auth["identity"]["password"]["user"]["domain"], staff);
        assert_eq!(auth["scope"]["project"]["domain"], staff);
    }

    #[test]
    fn token_request_has_one_scope() {
        for (setting, scope) in [
            (("domain_id", "d"), json!({"domain": {"id": "d"}})),
            (("trust_id", "t"), json!({"OS-TRUST:trust": {"id": "t"}})),
            (("system_scope", "all"), json!({"system": {"all": true}})),
        ] {
            assert_eq!(build_login_request(&[setting]).unwrap()["scope"], scope);
        }
        let error = build_login_request(&[("project_id", "p"), ("trust_id", "t")])
            .unwrap_err()
            .to_string();
        assert!(error.contains("only one"), "{error}");
    }
}
