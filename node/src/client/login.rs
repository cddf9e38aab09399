//! A token of Keystone, and from its catalog where the Image API is.

use http::{HeaderValue, StatusCode};
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::{
    api::refusal,
    cloud::Cloud,
    wire::{Stalls, Wire},
};

/// How the caller shows who it is.
pub(crate) enum Login {
    /// Not at all, or with a token that it brings along.
    Ready(Option<HeaderValue>),
    /// With a token that Keystone makes, again when it has expired.
    Keystone(Box<Keystone>),
}

pub(crate) struct Keystone {
    wire: Wire,
    /// Ends in `/v3`.
    url: String,
    /// What a token is asked for with. `None`: the one that is there is used as it is.
    request: Option<Value>,
    /// That one.
    pub(super) given: Option<HeaderValue>,
    service: String,
    /// In order of preference.
    interfaces: Vec<String>,
    region: Option<String>,
}

impl Login {
    /// Where the cloud says that the API is; without that the catalog does.
    pub(crate) fn endpoint<'c>(&self, cloud: &'c Cloud) -> Option<&'c str> {
        let known = cloud.text(&["image_endpoint_override", "image_endpoint"]);
        match self {
            Self::Keystone(_) => known,
            Self::Ready(_) => known.or_else(|| cloud.text(&["endpoint", "url"])),
        }
    }

    /// A token to show, if there is to be one; a new one where such can be made.
    pub(crate) async fn token(self) -> Result<Option<HeaderValue>, String> {
        match self {
            Self::Ready(token) => Ok(token),
            Self::Keystone(keystone) if keystone.renews() => Ok(Some(keystone.token().await?.0)),
            Self::Keystone(keystone) => Ok(keystone.given),
        }
    }

    /// What a cloud's settings come to.
    pub(crate) fn of(cloud: &Cloud) -> Result<Self, String> {
        let token = cloud.text(&["token", "auth_token"]);
        let kind = match cloud.text(&["auth_type", "auth_plugin"]) {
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
        let scope = project(cloud);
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
                // One that is not to be for a project is used as it is.
                scope
                    .as_ref()
                    .map(|_| json!({"methods": ["token"], "token": {"id": token}}))
            }
            "password" | "v3password" => {
                let mut user = user(cloud).ok_or("username is not set, nor user_id")?;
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
                    let user = user(cloud).ok_or("user_id is not set, nor username")?;
                    credential.insert("user".to_owned(), user.into());
                }
                let methods = ["application_credential"];
                Some(json!({"methods": methods, "application_credential": credential}))
            }
            other => {
                return Err(format!(
                    "auth_type {other} is not known here, but: password, v3applicationcredential, \
                     token, none"
                ));
            }
        };
        let url = need("auth_url")?;
        let url = url.trim_end_matches('/');
        let url = url.strip_suffix("/v2.0").unwrap_or(url);
        let bound = kind == "v3applicationcredential";
        let request = identity.map(|identity| match scope.filter(|_| !bound) {
            Some(project) => json!({"identity": identity, "scope": {"project": project}}),
            None => json!({"identity": identity}),
        });
        let interfaces = cloud.text(&["image_interface", "interface", "endpoint_type"]);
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
    /// A token, and what the catalog says.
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

    /// Whether a token can be made anew.
    pub(super) fn renews(&self) -> bool {
        self.request.is_some()
    }

    /// Where the Image API is, by the catalog.
    pub(super) fn endpoint(&self, catalog: &Value) -> Result<String, String> {
        let list = |of: &Value, key: &str| of[key].as_array().cloned().unwrap_or_default();
        let services = catalog.as_array().into_iter().flatten();
        let endpoints: Vec<Value> = services
            .filter(|service| service["type"] == self.service.as_str())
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

/// A value for `X-Auth-Token` that no log shows.
fn secret(token: &str) -> Result<HeaderValue, String> {
    let mut token = HeaderValue::from_str(token).map_err(|_| "the token is no token")?;
    token.set_sensitive(true);
    Ok(token)
}

fn user(cloud: &Cloud) -> Option<Map<String, Value>> {
    named(cloud, "user", &["user_id"], &["username", "user_name"])
}

fn project(cloud: &Cloud) -> Option<Map<String, Value>> {
    let (ids, names) = (["project_id", "tenant_id"], ["project_name", "tenant_name"]);
    named(cloud, "project", &ids, &names)
}

/// By id, or by name in a domain: its own, that of all, or else the default one.
fn named(cloud: &Cloud, what: &str, ids: &[&str], names: &[&str]) -> Option<Map<String, Value>> {
    let one = |key: &str, value: &str| Map::from_iter([(key.to_owned(), value.into())]);
    if let Some(id) = cloud.text(ids) {
        return Some(one("id", id));
    }
    let mut named = one("name", cloud.text(names)?);
    let domain = |key: &str| cloud.text(&[&format!("{what}_domain_{key}")]);
    let of_all = |key: &str| cloud.text(&[&format!("domain_{key}")]);
    let domain = match (domain("id"), domain("name"), of_all("id"), of_all("name")) {
        (Some(id), ..) | (None, None, Some(id), _) => one("id", id),
        (_, Some(name), ..) | (.., Some(name)) => one("name", name),
        _ => one("id", cloud.text(&["default_domain"]).unwrap_or("default")),
    };
    named.insert("domain".to_owned(), domain.into());
    Some(named)
}
