//! Authentication for Swift, in versions 1, 2 and 3. Each yields a token, its lifetime and the URL of the account.

use std::time::Duration;

use http::{HeaderValue, Method};
use jiff::Timestamp;
use reqwest::Response;
use serde_json::{Value, json};

use super::Config;
use crate::{
    Result, StoreError,
    remote::{
        http_client::{self, HttpClient, Request},
        read_text,
    },
};

/// The result of a successful login.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) token: HeaderValue,
    /// The token's lifetime. With `None`, it is used until the server rejects it.
    pub(super) lifetime: Option<Duration>,
    pub(super) account: String,
    /// The IDs of the authenticated user and project, with version 3. Version 1 provides only the account name, as
    /// `project`.
    pub(super) user: String,
    pub(super) project: String,
}

/// Logs in to the configured project, or to the project of `trust` if that is given.
pub(super) async fn login(config: &Config, web: &HttpClient, trust: Option<&str>) -> Result<Login> {
    let key = match config.key_file.as_str() {
        "" => config.key.reveal().to_owned(),
        file => match read_text(file).await {
            Ok(text) => text.trim_end_matches(['\r', '\n']).to_owned(),
            Err(_) => return Err(StoreError::Denied("its key_file cannot be read".to_owned())),
        },
    };
    let asking = Authenticator {
        config,
        http_client: web,
        key,
        trust,
    };
    match config.auth_version {
        1 => asking.login_v1().await,
        2 => asking.login_v2().await,
        _ => asking.login_v3().await,
    }
}

struct Authenticator<'a> {
    config: &'a Config,
    http_client: &'a HttpClient,
    key: String,
    trust: Option<&'a str>,
}

impl Authenticator<'_> {
    async fn login_v1(&self) -> Result<Login> {
        let request = Request::new(Method::GET, [])
            .header("x-auth-user", &self.config.user)
            .header("x-auth-key", &self.key);
        let answer = self.send(request).await?;
        let told = |name| http_client::header(&answer, name);
        let lasts = told("x-auth-token-expires").and_then(|seconds| seconds.parse().ok());
        let (project, _) = self.config.user.split_once(':').unwrap_or_default();
        let lasts = lasts.map(Duration::from_secs);
        Ok(Login {
            project: project.to_owned(),
            ..self.login(told("x-auth-token"), lasts, told("x-storage-url"))?
        })
    }

    async fn login_v2(&self) -> Result<Login> {
        let (project, user) = self.config.user.split_once(':').unwrap_or_default();
        let credentials = json!({"username": user, "password": self.key});
        let auth = json!({"tenantName": project, "passwordCredentials": credentials});
        let (_, told) = self.post(&["tokens"], &auth).await?;
        let (token, catalog) = (&told["access"]["token"], &told["access"]["serviceCatalog"]);
        let field = format!("{}URL", self.config.interface);
        let accounts = self
            .endpoints(catalog)
            .filter_map(|endpoint| endpoint[&field].as_str());
        self.login(
            token["id"].as_str(),
            time_until(&token["expires"]),
            accounts,
        )
    }

    async fn login_v3(&self) -> Result<Login> {
        let config = self.config;
        let domain = |id: &str, name: &str| match name {
            "" => json!({"id": id}),
            name => json!({"name": name}),
        };
        let (project, user) = config.user.split_once(':').unwrap_or_default();
        let mut auth = match config.application_credential_id.as_str() {
            "" => json!({
                "identity": {"methods": ["password"], "password": {"user": {
                    "name": user,
                    "password": self.key,
                    "domain": domain(&config.user_domain_id, &config.user_domain_name),
                }}},
                "scope": {"project": {
                    "name": project,
                    "domain": domain(&config.project_domain_id, &config.project_domain_name),
                }},
            }),
            id => json!({"identity": {
                "methods": ["application_credential"],
                "application_credential": {"id": id, "secret": self.key},
            }}),
        };
        if let Some(id) = self.trust {
            auth["scope"] = json!({"OS-TRUST:trust": {"id": id}});
        }
        let (token, told) = self.post(&["auth", "tokens"], &auth).await?;
        let accounts = (self.endpoints(&told["token"]["catalog"]))
            .filter(|endpoint| endpoint["interface"] == config.interface)
            .filter_map(|endpoint| endpoint["url"].as_str());
        let lasts = time_until(&told["token"]["expires_at"]);
        let id = |of: &str| told["token"][of]["id"].as_str().map(str::to_owned);
        Ok(Login {
            user: id("user").ok_or_else(http_client::malformed_response)?,
            project: id("project").ok_or_else(http_client::malformed_response)?,
            ..self.login(token.as_deref(), lasts, accounts)?
        })
    }

    /// Returns the catalog's endpoints for the configured service type and region.
    fn endpoints<'a>(&'a self, catalog: &'a Value) -> impl Iterator<Item = &'a Value> {
        let all = |list: &'a Value| list.as_array().into_iter().flatten();
        let Config {
            service_type,
            region,
            ..
        } = self.config;
        all(catalog)
            .filter(move |service| service["type"] == *service_type)
            .flat_map(move |service| all(&service["endpoints"]))
            .filter(move |endpoint| region.is_empty() || endpoint["region"] == *region)
    }

    fn login<'a>(
        &self,
        token: Option<&str>,
        lasts: Option<Duration>,
        accounts: impl IntoIterator<Item = &'a str>,
    ) -> Result<Login> {
        let token = token.and_then(|token| HeaderValue::from_str(token).ok());
        let mut token = token.ok_or_else(http_client::malformed_response)?;
        token.set_sensitive(true);
        let mut accounts = Vec::from_iter(accounts);
        accounts.dedup();
        let account = match (self.config.endpoint.as_str(), accounts.as_slice()) {
            ("", [only]) => only,
            // Do not pick one of several endpoints, since the next login might pick another cluster.
            ("", all) => {
                let count = all.len();
                return Err(StoreError::Unavailable(format!(
                    "its login names {count} endpoints, not one (region, interface, service_type)"
                )));
            }
            (configured, _) => configured,
        };
        let account = account.trim_end_matches('/').to_owned();
        Ok(Login {
            token,
            lifetime: lasts,
            account,
            user: String::new(),
            project: String::new(),
        })
    }

    /// Posts an authentication request to Keystone. Returns the token from the response headers, and the response body.
    async fn post(&self, path: &[&str], auth: &Value) -> Result<(Option<String>, Value)> {
        let request = Request::new(Method::POST, path.iter().copied())
            .header("content-type", "application/json")
            .body(vec![json!({"auth": auth}).to_string().into()]);
        let answer = self.send(request).await?;
        let token = http_client::header(&answer, "x-subject-token").map(str::to_owned);
        let body = serde_json::from_slice(&self.http_client.read_document(answer).await?);
        Ok((token, body.map_err(|_| http_client::malformed_response())?))
    }

    async fn send(&self, request: Request) -> Result<Response> {
        let head = request.build_parts(self.config.auth_url())?;
        let answer = self.http_client.send(head, &request).await?;
        let text = format!("its login is answered {}", answer.status());
        // Never return `NotFound` here, because callers would take it to mean that an object is missing.
        match answer.status().as_u16() {
            200..300 => Ok(answer),
            401 | 403 => Err(StoreError::Denied(text)),
            404 if self.trust.is_some() => Err(StoreError::Denied(text)),
            _ => Err(StoreError::Unavailable(text)),
        }
    }
}

/// Returns the time remaining until an RFC 3339 timestamp.
fn time_until(time: &Value) -> Option<Duration> {
    let time: Timestamp = time.as_str()?.parse().ok()?;
    time.duration_since(Timestamp::now()).try_into().ok()
}
