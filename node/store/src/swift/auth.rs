//! Authentication for Swift, in versions 1, 2 and 3. Each yields a token, its lifetime and the URL of the account.

use std::time::Duration;

use glimpse_config::sections::swift::Config;
use glimpse_keystone::{
    catalog::{EndpointFilter, Region},
    login::{Domain, Identity, LoginScope, Reference},
    refusals::{self, LoginId},
    session::IssuedToken,
    token::{self, TokenFields},
};
use http::{HeaderValue, Method};
use reqwest::Response;
use serde_json::{Value, json};

use crate::{
    Result, StoreError,
    remote::{
        http_client::{self, HttpClient, Request},
        read_credentials_file,
    },
};

/// The result of a successful login.
pub(super) type Login = IssuedToken<LoginDetails>;

pub(super) struct LoginDetails {
    /// The URL of the account.
    pub(super) account: String,
    /// The IDs of the authenticated user and project, if `auth_version` is 3. With version 1, `user` is empty and
    /// `project` is the account name.
    pub(super) user: String,
    pub(super) project: String,
}

/// Logs in to the configured project, or to the project of `trust` if that is given.
pub(super) async fn login(
    config: &Config,
    client: &HttpClient,
    trust: Option<&str>,
) -> Result<Login> {
    let key = match config.key_file.as_str() {
        "" => config.key.reveal().to_owned(),
        file => match read_credentials_file(file).await {
            Ok(text) => text.trim_end_matches(['\r', '\n']).to_owned(),
            Err(_) => return Err(StoreError::Denied("its key_file cannot be read".to_owned())),
        },
    };
    let authenticator = Authenticator {
        config,
        http_client: client,
        key,
        trust,
    };
    match config.auth_version {
        1 => authenticator.login_v1().await,
        2 => authenticator.login_v2().await,
        _ => authenticator.login_v3().await,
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
        let response = self.send(request).await?;
        let header = |name| http_client::header(&response, name);
        let lifetime = header("x-auth-token-expires").and_then(|seconds| seconds.parse().ok());
        let (project, _) = self.config.user.split_once(':').unwrap_or_default();
        let lifetime = lifetime.map(Duration::from_secs);
        let mut login =
            self.build_login(header("x-auth-token"), lifetime, header("x-storage-url"))?;
        project.clone_into(&mut login.details.project);
        Ok(login)
    }

    async fn login_v2(&self) -> Result<Login> {
        let (project, user) = self.config.user.split_once(':').unwrap_or_default();
        let credentials = json!({"username": user, "password": self.key});
        let auth = json!({"tenantName": project, "passwordCredentials": credentials});
        let request = json!({"auth": auth});
        let (_, body) = self.post_auth_request(&["tokens"], &request).await?;
        let (token, catalog) = (&body["access"]["token"], &body["access"]["serviceCatalog"]);
        let field = format!("{}URL", self.config.interface);
        let endpoints = self.endpoint_filter().endpoints(catalog);
        let accounts = endpoints.filter_map(|endpoint| endpoint[&field].as_str());
        let lifetime = token["expires"]
            .as_str()
            .and_then(|expires| token::lifetime(None, expires));
        self.build_login(token["id"].as_str(), lifetime, accounts)
    }

    async fn login_v3(&self) -> Result<Login> {
        let config = self.config;
        let (project, user) = config.user.split_once(':').unwrap_or_default();
        let domain = domain_by_name_or_id(&config.user_domain_name, &config.user_domain_id);
        let user = Reference::Name(user, domain);
        let domain = domain_by_name_or_id(&config.project_domain_name, &config.project_domain_id);
        let project = Reference::Name(project, domain);
        let (identity, scope) = match config.application_credential_id.as_str() {
            "" => (
                Identity::Password(user, &self.key),
                Some(LoginScope::Project(project)),
            ),
            id => (Identity::Credential(id, &self.key), None),
        };
        let request = identity.request(self.trust.map(LoginScope::Trust).or(scope));
        let (token, body) = self
            .post_auth_request(&["auth", "tokens"], &request)
            .await?;
        let fields = TokenFields::new(&body);
        let accounts = (self.endpoint_filter().endpoints(fields.catalog))
            .filter(|endpoint| endpoint["interface"] == config.interface)
            .filter_map(|endpoint| endpoint["url"].as_str());
        let (Some(user), Some(project)) = (fields.user_id, fields.project_id) else {
            return Err(http_client::malformed_response_error());
        };
        let mut login = self.build_login(token.as_deref(), fields.lifetime(), accounts)?;
        user.clone_into(&mut login.details.user);
        project.clone_into(&mut login.details.project);
        Ok(login)
    }

    /// Returns the catalog filter for the configured service type and region.
    fn endpoint_filter(&self) -> EndpointFilter<'_> {
        EndpointFilter {
            service_type: &self.config.service_type,
            service_name: None,
            region: Region::Name(&self.config.region),
        }
    }

    fn build_login<'a>(
        &self,
        token: Option<&str>,
        lifetime: Option<Duration>,
        accounts: impl IntoIterator<Item = &'a str>,
    ) -> Result<Login> {
        let token = token.and_then(|token| HeaderValue::from_str(token).ok());
        let token = token.ok_or_else(http_client::malformed_response_error)?;
        let mut accounts = Vec::from_iter(accounts);
        accounts.dedup();
        let account = match (self.config.endpoint.as_str(), accounts.as_slice()) {
            ("", [only]) => only,
            // Do not pick one of several endpoints, since the next login might pick another cluster.
            ("", all) => {
                let count = all.len();
                return Err(StoreError::unavailable(format!(
                    "the service catalog has {count} matching endpoints, expected one; check region, interface and \
                     service_type"
                )));
            }
            (configured, _) => configured,
        };
        let details = LoginDetails {
            account: account.trim_end_matches('/').to_owned(),
            user: String::new(),
            project: String::new(),
        };
        Ok(Login::new(token, lifetime, details))
    }

    /// Posts an authentication request to Keystone. Returns the token from the response headers, and the response body.
    async fn post_auth_request(
        &self,
        path: &[&str],
        login: &Value,
    ) -> Result<(Option<String>, Value)> {
        let request = Request::new(Method::POST, path.iter().copied()).json(login);
        let response = self.send(request).await?;
        let token = http_client::header(&response, "x-subject-token").map(str::to_owned);
        Ok((token, self.http_client.read_json(response).await?))
    }

    async fn send(&self, request: Request) -> Result<Response> {
        let config = self.config;
        let credential = &config.application_credential_id;
        let account = if config.auth_version == 3 && !credential.is_empty() {
            Identity::Credential(credential, &self.key).request(None)
        } else {
            json!([
                config.user,
                config.user_domain_name,
                config.user_domain_id,
                config.project_domain_name,
                config.project_domain_id,
                self.key
            ])
        };
        let id = LoginId::new(&config.auth_url, &account);
        if id.is_refused() {
            return Err(StoreError::Denied(format!(
                "the authentication request returned 401 Unauthorized; {}",
                refusals::ADVICE
            )));
        }

        let head = request.build_http_request_head(config.auth_url())?;
        let response = self.http_client.send(head, &request).await?;
        // Version 1 does not use Keystone, and a trust can be refused although the password is right.
        if config.auth_version != 1 && self.trust.is_none() {
            id.record_status(response.status().as_u16());
        }

        let text = format!("the authentication request returned {}", response.status());
        // Never return `NotFound` here, because callers would take it to mean that an object is missing.
        match response.status().as_u16() {
            200..300 => Ok(response),
            401 | 403 => Err(StoreError::Denied(text)),
            404 if self.trust.is_some() => Err(StoreError::Denied(text)),
            _ => Err(StoreError::unavailable(text)),
        }
    }
}

/// Refers to a domain by `name` if that is set, and otherwise by `id`, which always has a default.
fn domain_by_name_or_id<'a>(name: &'a str, id: &'a str) -> Domain<'a> {
    match name {
        "" => Domain::Id(id),
        _ => Domain::Name(name),
    }
}
