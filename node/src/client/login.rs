//! Logs in to Keystone with a cloud's settings, and finds the Image API endpoint in the service catalog.

use http::{HeaderValue, StatusCode};
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::{
    api::refusal,
    cloud::Cloud,
    wire::{Stalls, Wire},
};

/// How the client authenticates.
pub(crate) enum Login {
    /// No login is needed: the client sends either no token or a token that it was given.
    Ready(Option<HeaderValue>),
    /// The client gets its token from Keystone, and gets a new one when it expires.
    Keystone(Box<Keystone>),
}

pub(crate) struct Keystone {
    wire: Wire,
    /// Keystone's URL, ending in `/v3`.
    url: String,
    /// The body of the token request, or `None` if the supplied token is used as it is.
    request: Option<Value>,
    /// The token supplied in the settings, if any.
    pub(super) given: Option<HeaderValue>,
    service: String,
    service_name: Option<String>,
    /// The acceptable endpoint interfaces, in order of preference.
    interfaces: Vec<String>,
    region: Option<String>,
}

impl Login {
    /// Returns the Image API endpoint from the cloud's settings, or `None` if it has to be looked up in the catalog.
    pub(crate) fn endpoint<'c>(&self, cloud: &'c Cloud) -> Option<&'c str> {
        let known = cloud.text(&["image_endpoint_override", "image_endpoint"]);
        match self {
            Self::Keystone(_) => known,
            Self::Ready(_) => known.or_else(|| cloud.text(&["endpoint", "url"])),
        }
    }

    /// Returns the token to send, if any. Gets a new one from Keystone if the settings allow that.
    pub(crate) async fn token(self) -> Result<Option<HeaderValue>, String> {
        match self {
            Self::Ready(token) => Ok(token),
            Self::Keystone(keystone) if keystone.renews() => Ok(Some(keystone.token().await?.0)),
            Self::Keystone(keystone) => Ok(keystone.given),
        }
    }

    /// Determines the login method and credentials from a cloud's settings.
    pub(crate) fn of(cloud: &Cloud) -> Result<Self, String> {
        let token = cloud.text(&["token"]);
        let kind = match cloud.text(&["auth_type"]) {
            Some(kind) => kind,
            None if token.is_some() => "token",
            None if cloud.text(&["application_credential_secret"]).is_some() => {
                "v3applicationcredential"
            }
            None if cloud.text(&["auth_url"]).is_some() => "password",
            None => "none",
        };
        let given = token.map(secret).transpose()?;
        let need = |name: &str| {
            let value = cloud.text(&[name]).map(str::to_owned);
            value.ok_or_else(|| format!("{name} is not set, which a login by {kind} needs"))
        };
        let identity = match kind {
            "none" | "None" => return Ok(Self::Ready(None)),
            "admin_token" | "token_endpoint" => return Ok(Self::Ready(given)),
            "token" | "v3token" => {
                if token.is_none() {
                    need("token")?;
                }
                if cloud.text(&["auth_url"]).is_none() {
                    return Ok(Self::Ready(given));
                }
                // Without a scope, the token is used as it is.
                scope(cloud, kind)?.map(|_| json!({"methods": ["token"], "token": {"id": token}}))
            }
            "password" | "v3password" => {
                let mut user = user(cloud, kind).ok_or("username is not set, nor user_id")?;
                user.insert("password".to_owned(), need("password")?.into());
                Some(json!({"methods": ["password"], "password": {"user": user}}))
            }
            "v3applicationcredential" => {
                let mut credential = Map::new();
                let secret = need("application_credential_secret")?;
                credential.insert("secret".to_owned(), secret.into());
                if let Some(id) = cloud.text(&["application_credential_id"]) {
                    credential.insert("id".to_owned(), id.into());
                } else {
                    let name = need("application_credential_name")?;
                    credential.insert("name".to_owned(), name.into());
                    let user = user(cloud, kind).ok_or("user_id is not set, nor username")?;
                    credential.insert("user".to_owned(), user.into());
                }
                let methods = ["application_credential"];
                Some(json!({"methods": methods, "application_credential": credential}))
            }
            other => {
                return Err(format!(
                    "auth_type {other} is not supported; use password, v3applicationcredential, \
                     token, admin_token or none"
                ));
            }
        };
        let url = need("auth_url")?;
        let url = url.trim_end_matches('/');
        let url = url.strip_suffix("/v2.0").unwrap_or(url);
        // An application credential has its own scope, and Keystone rejects a request that specifies another.
        let scope = match kind {
            "v3applicationcredential" => None,
            _ => scope(cloud, kind)?,
        };
        let request = identity.map(|identity| match scope {
            Some(scope) => json!({"identity": identity, "scope": scope}),
            None => json!({"identity": identity}),
        });
        let interfaces = cloud.text(&["image_interface", "interface"]);
        let interfaces = interfaces.unwrap_or("public").split(',');
        Ok(Self::Keystone(Box::new(Keystone {
            wire: Wire::new(cloud, url, Stalls::Cut)?,
            url: match url.ends_with("/v3") {
                true => url.to_owned(),
                false => format!("{url}/v3"),
            },
            request: request.map(|request| json!({"auth": request})),
            given,
            service: cloud
                .text(&["image_service_type"])
                .unwrap_or("image")
                .to_owned(),
            service_name: cloud.text(&["image_service_name"]).map(str::to_owned),
            interfaces: interfaces
                .map(|name| name.trim().trim_end_matches("URL").to_owned())
                .collect(),
            region: cloud
                .text(&["image_region_name", "region_name"])
                .map(str::to_owned),
        })))
    }
}

impl Keystone {
    /// Returns a token and the service catalog. Requests a new token unless the supplied one is used as it is.
    pub(super) async fn token(&self) -> Result<(HeaderValue, Value), String> {
        let (method, path) = match &self.request {
            Some(_) => (Method::POST, "/auth/tokens"),
            None => (Method::GET, "/auth/catalog"),
        };
        let mut request = self.wire.request(method, &format!("{}{path}", self.url));
        if let Some(body) = &self.request {
            request = request.json(body);
        } else if let Some(token) = &self.given {
            request = request.header("x-auth-token", token.clone());
        }
        let answer = self.wire.send(request).await?;
        let mut body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        if !answer.status.is_success() {
            let why = refusal(answer.status, &answer.body);
            return Err(format!("{} refuses the login: {why}", self.url));
        }
        let made = answer.headers.get("x-subject-token").cloned();
        let token = match (answer.status, made, &self.given) {
            (StatusCode::CREATED, Some(mut made), _) => {
                made.set_sensitive(true);
                made
            }
            (StatusCode::OK, _, Some(given)) => given.clone(),
            _ => return Err(format!("{} does not answer as Keystone does", self.url)),
        };
        let catalog = match &self.request {
            Some(_) => body["token"]["catalog"].take(),
            None => body["catalog"].take(),
        };
        Ok((token, catalog))
    }

    /// Returns true if this login can obtain a new token.
    pub(super) fn renews(&self) -> bool {
        self.request.is_some()
    }

    /// Finds the Image API endpoint in the service catalog.
    pub(super) fn endpoint(&self, catalog: &Value) -> Result<String, String> {
        let list = |of: &Value, key: &str| of[key].as_array().cloned().unwrap_or_default();
        let services = catalog.as_array().into_iter().flatten();
        let endpoints: Vec<Value> = services
            .filter(|service| service["type"] == self.service.as_str())
            .filter(
                |service| match (self.service_name.as_deref(), service["name"].as_str()) {
                    (Some(wanted), Some(name)) => name.is_empty() || name == wanted,
                    _ => true,
                },
            )
            .flat_map(|service| list(service, "endpoints"))
            .collect();
        let region = self.region.as_deref();
        for interface in &self.interfaces {
            let found = endpoints.iter().find(|endpoint| {
                let its = endpoint["region_id"]
                    .as_str()
                    .or(endpoint["region"].as_str());
                endpoint["interface"] == interface.as_str() && (region.is_none() || its == region)
            });
            if let Some(url) = found.and_then(|endpoint| endpoint["url"].as_str()) {
                return Ok(url.to_owned());
            }
        }
        let interfaces = self.interfaces.join(" or ");
        let region = region.map_or(String::new(), |region| format!(" in region {region}"));
        Err(format!(
            "the catalog of {} has no {interfaces} endpoint of a service {}{region}, for this user \
             and project",
            self.url, self.service
        ))
    }
}

/// Converts a token to an `X-Auth-Token` value that is marked sensitive, which keeps it out of logs.
fn secret(token: &str) -> Result<HeaderValue, String> {
    let mut token = HeaderValue::from_str(token).map_err(|_| "the token is no token")?;
    token.set_sensitive(true);
    Ok(token)
}

fn user(cloud: &Cloud, kind: &str) -> Option<Map<String, Value>> {
    if let Some(id) = cloud.text(&["user_id"]) {
        return Some(Map::from_iter([("id".to_owned(), Value::from(id))]));
    }
    let name = cloud.text(&["username", "user_name"])?;
    Some(Map::from_iter([
        ("name".to_owned(), Value::from(name)),
        ("domain".to_owned(), domain_of("user", cloud, kind)),
    ]))
}

/// Returns the scope of the token to ask for: a project, a domain, a trust or the system.
fn scope(cloud: &Cloud, kind: &str) -> Result<Option<Value>, String> {
    let get = |name: &str| cloud.text(&[name]);
    let project_or_domain = if let Some(id) = get("project_id") {
        Some(json!({"project": {"id": id}}))
    } else if let Some(name) = get("project_name") {
        Some(json!({"project": {"name": name, "domain": domain_of("project", cloud, kind)}}))
    } else if let Some(id) = get("domain_id") {
        Some(json!({"domain": {"id": id}}))
    } else {
        get("domain_name").map(|name| json!({"domain": {"name": name}}))
    };
    let trust = get("trust_id").map(|id| json!({"OS-TRUST:trust": {"id": id}}));
    let system = match get("system_scope") {
        Some("all") => Some(json!({"system": {"all": true}})),
        Some(_) => return Err("system_scope must be all".to_owned()),
        None => None,
    };
    let mut scopes = [project_or_domain, trust, system].into_iter().flatten();
    match (scopes.next(), scopes.next()) {
        (only, None) => Ok(only),
        (_, Some(_)) => {
            Err("set only one of a project, a domain, trust_id and system_scope".to_owned())
        }
    }
}

/// Returns the domain of `owner`, which is "user" or "project". As in keystoneauth, any id overrides any name. The
/// candidates from the second `domain_id` onward apply only where keystoneauth would send no domain, which Keystone
/// rejects.
fn domain_of(owner: &str, cloud: &Cloud, kind: &str) -> Value {
    let has_project = cloud.text(&["project_id", "project_name"]).is_some();
    let has_default = matches!(kind, "password" | "token");
    let (own_id, own_name) = (format!("{owner}_domain_id"), format!("{owner}_domain_name"));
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
            return match setting.ends_with("_name") {
                true => json!({"name": value}),
                false => json!({"id": value}),
            };
        }
    }
    json!({"id": "default"})
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the `auth` member of the request for a token.
    fn request(settings: &[(&str, &str)]) -> Result<Value, String> {
        let mut cloud = Cloud::default();
        let account = [
            ("auth_url", "http://127.0.0.1:1"),
            ("username", "u"),
            ("password", "w"),
        ];
        for (name, value) in account.iter().chain(settings) {
            cloud.set(name, value);
        }
        let Login::Keystone(keystone) = Login::of(&cloud)? else {
            panic!("the cloud has no login");
        };
        Ok(keystone.request.unwrap()["auth"].clone())
    }

    #[test]
    fn the_default_domain_applies_to_the_user_and_the_project() {
        let auth = request(&[("project_name", "p"), ("default_domain_name", "Staff")]).unwrap();
        let staff = json!({"name": "Staff"});
        assert_eq!(auth["identity"]["password"]["user"]["domain"], staff);
        assert_eq!(auth["scope"]["project"]["domain"], staff);
    }

    #[test]
    fn a_token_has_one_scope_of_any_kind() {
        for (setting, scope) in [
            (("domain_id", "d"), json!({"domain": {"id": "d"}})),
            (("trust_id", "t"), json!({"OS-TRUST:trust": {"id": "t"}})),
            (("system_scope", "all"), json!({"system": {"all": true}})),
        ] {
            assert_eq!(request(&[setting]).unwrap()["scope"], scope);
        }
        let error = request(&[("project_id", "p"), ("trust_id", "t")]).unwrap_err();
        assert!(error.contains("only one"), "{error}");
    }
}
