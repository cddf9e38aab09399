//! A client for Keystone (Identity API v3). It validates callers' tokens, and maintains the node's own token, which is
//! renewed before it expires.
//!
//! Every response is validated: one that is late, too large or unexpected results in an [`Error`], never in a token.
//! [`crate::tokens`] decides what a valid token permits.

mod catalog;
mod limits;
mod login_check;
mod own_token;
mod project_names;
pub mod transport;

use std::time::{Duration, SystemTime};

use glimpse_base::{concurrency::single_flight::FlightError, timestamp};
use glimpse_config::KeystoneConfig;
use glimpse_keystone::token::TokenFields;
pub use glimpse_keystone::token::{AccessRule, Project, Scope, Token, User};
use http::{HeaderName, HeaderValue, Method, StatusCode};
pub use limits::Limits;
use own_token::OwnToken;
use parking_lot::Mutex;
use project_names::ProjectNames;
use tokio::time::timeout;
use transport::{BufferedResponse, Transport, TransportSettings};

/// The header with the token that authenticates the request.
pub(crate) const AUTH_TOKEN: HeaderName = HeaderName::from_static("x-auth-token");
/// The header with the token to validate, or with a newly issued token.
const SUBJECT_TOKEN: HeaderName = HeaderName::from_static("x-subject-token");
/// The header that declares that this node enforces the access rules of application credentials. Without it, Keystone
/// reports such tokens as invalid.
const ACCESS_RULES: HeaderName = HeaderName::from_static("openstack-identity-access-rules");

/// Why a call to Keystone failed. The messages are only logged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Keystone is unreachable.
    #[error("the identity service is unreachable: {0}")]
    Unreachable(String),
    /// Keystone's certificate was rejected.
    #[error("the identity service is unreachable: {cause}")]
    Untrusted {
        /// The error of the request.
        cause: String,
        /// Whether the only fault is that no known CA has issued the certificate.
        has_unknown_ca: bool,
    },
    /// Keystone did not respond within `auth.keystone.timeout`.
    #[error("the request to the identity service timed out")]
    Late,
    /// Keystone rejected the node's own user or application credential.
    #[error(
        "the identity service rejected this node's service account with status {0}; check the \
         configured credentials"
    )]
    Refused(StatusCode),
    /// Keystone sent an unexpected or invalid response.
    #[error("unexpected response from the identity service: {0}")]
    Answer(String),
    /// The call was not made, because too many validations are already running or queued.
    #[error("too many token validations are running or queued (auth.keystone.queued_validations)")]
    Busy,
}

impl From<FlightError> for Error {
    fn from(error: FlightError) -> Self {
        match error {
            FlightError::Full => Self::Busy,
            FlightError::Aborted(cause) => Self::Unreachable(cause),
        }
    }
}

/// Why the HTTP client for a service could not be created.
#[derive(Debug, thiserror::Error)]
#[error("{section}.{key}: {cause}")]
pub struct SetupError {
    /// The configuration section at fault.
    pub section: &'static str,
    /// The key within that section.
    pub key: &'static str,
    /// A description of the error.
    pub cause: String,
}

/// A Keystone client that authenticates with the node's service account.
#[derive(Debug)]
pub struct Keystone {
    transport: Transport,
    project_token: OwnToken,
    system_token: OwnToken,
    /// The service type under which Keystone's catalog lists Glimpse, such as `image`.
    service_type: String,
    /// The region whose limits apply. If it is empty, the service's endpoints decide.
    region: String,
    /// The endpoint whose quotas are read (`limits.keystone.endpoint_id`), if this client uses the account in
    /// `[limits.keystone]`.
    limits_endpoint: Option<String>,
    /// The total timeout for a call, including queueing, login and retries.
    timeout: Duration,
    /// Why the most recent call for a request failed, if it did.
    failure: Mutex<Option<Error>>,
    /// The last token that the service account was not allowed to validate, until a check finds that it is.
    denied_token: Mutex<Option<HeaderValue>>,
    project_names: ProjectNames,
}

impl Keystone {
    /// Creates a client from `[auth.keystone]`. Reads the certificates, but makes no network calls.
    pub fn new(config: &KeystoneConfig) -> Result<Self, SetupError> {
        Self::from_section("auth.keystone", config)
    }

    fn from_section(section: &'static str, config: &KeystoneConfig) -> Result<Self, SetupError> {
        let settings = TransportSettings {
            section,
            base: append_api_version_if_missing(&config.auth_url, "/v3"),
            plain: config.auth_url.starts_with("http://"),
            cafile: config.cafile.as_ref(),
            identity: config.certfile.as_ref().zip(config.keyfile.as_ref()),
            insecure: config.insecure,
            connect_timeout: config.http_connect_timeout,
            retries: config.http_request_max_retries,
            concurrent_calls: config.concurrent_calls,
            max_response_bytes: config.max_response_size,
        };
        Ok(Self {
            transport: Transport::new(settings)?,
            project_token: OwnToken::new(config),
            system_token: OwnToken::system_scoped(config),
            service_type: config.service_type.clone(),
            region: config.region_name.clone(),
            limits_endpoint: None,
            timeout: config.timeout,
            failure: Mutex::new(None),
            denied_token: Mutex::new(None),
            project_names: ProjectNames::default(),
        })
    }

    /// Passes a result through, and logs when Keystone starts failing and when it recovers.
    fn log_availability_change<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        let failure = result.as_ref().err().cloned();
        let was_failing = std::mem::replace(&mut *self.failure.lock(), failure).is_some();
        match &result {
            Ok(_) if was_failing => tracing::info!("the identity service is available again"),
            Err(cause) if !was_failing => {
                let affected = match self.limits_endpoint {
                    Some(_) => "that need a project's limits",
                    None => "with new tokens",
                };
                tracing::error!(%cause, "the identity service is unavailable; requests {affected} fail with 503");
            }
            Ok(_) | Err(_) => {}
        }
        result
    }

    /// Validates `token` with Keystone. Returns `None` if it is unknown or revoked, or if it has expired and
    /// `allow_expired` is false.
    pub async fn validate(
        &self,
        token: &HeaderValue,
        allow_expired: bool,
    ) -> Result<Option<Token>, Error> {
        let found = self
            .validate_token_with_admin_flag(token, allow_expired)
            .await?;
        Ok(found.map(|(token, _)| token))
    }

    /// Validates `token` as [`Self::validate`] does, and also returns whether it is scoped to Keystone's admin project.
    pub(crate) async fn validate_token_with_admin_flag(
        &self,
        token: &HeaderValue,
        allow_expired: bool,
    ) -> Result<Option<(Token, bool)>, Error> {
        self.log_availability_change(self.request_token_validation(token, allow_expired).await)
    }

    async fn request_token_validation(
        &self,
        token: &HeaderValue,
        allow_expired: bool,
    ) -> Result<Option<(Token, bool)>, Error> {
        let path = if allow_expired {
            "/auth/tokens?nocatalog&allow_expired=1"
        } else {
            "/auth/tokens?nocatalog"
        };
        let headers = [
            (SUBJECT_TOKEN, token.clone()),
            (ACCESS_RULES, HeaderValue::from_static("1")),
        ];
        let response = self
            .send_get_as_service_account(&self.project_token, path, &headers)
            .await?;
        match response.status {
            StatusCode::OK => {
                let token = parse_keystone_token_response(&response.body)?;
                let is_valid = allow_expired || token.expires_at > SystemTime::now();
                let body: serde_json::Value =
                    serde_json::from_slice(&response.body).unwrap_or_default();
                self.project_names.add_from_token(&body);
                Ok(is_valid.then_some((token, TokenFields::new(&body).is_admin_project)))
            }
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::FORBIDDEN if error_blames_validated_token(&response.body) => Ok(None),
            StatusCode::FORBIDDEN => {
                // A proxy may reject one odd token forever, so only a denial by Keystone's policy becomes a fault.
                if String::from_utf8_lossy(&response.body).contains("identity:validate_token") {
                    let mut token = token.clone();
                    token.set_sensitive(true);
                    *self.denied_token.lock() = Some(token);
                }
                Err(Error::Refused(response.status))
            }
            status => Err(Error::Answer(format!("token validation returned {status}"))),
        }
    }

    /// Returns the node's own token, for calling another service.
    pub async fn own_token(&self) -> Result<HeaderValue, Error> {
        let renewal = self.project_token.get_or_renew(&self.transport);
        let token = timeout(self.timeout, renewal).await;
        Ok(token.map_err(|_| Error::Late)??.value.clone())
    }

    /// Sends a GET for `path` below `/v3` with the token of `account`, within the client's total timeout. On a 401,
    /// renews the token and retries once.
    async fn send_get_as_service_account(
        &self,
        account: &OwnToken,
        path: &str,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<BufferedResponse, Error> {
        let attempts = async {
            let token = account.get_or_renew(&self.transport).await?;
            let response = self.send_get(&token.value, path, headers).await?;
            if response.status != StatusCode::UNAUTHORIZED {
                return Ok(response);
            }

            token.reject();
            let token = account.get_or_renew(&self.transport).await?;
            let response = self.send_get(&token.value, path, headers).await?;
            if response.status == StatusCode::UNAUTHORIZED {
                return Err(Error::Refused(response.status));
            }
            Ok(response)
        };
        let result = timeout(self.timeout, attempts).await;
        result.unwrap_or(Err(Error::Late))
    }

    /// Sends a GET for `path` below `/v3` with `token`. It applies no overall timeout, so the caller must.
    async fn send_get(
        &self,
        token: &HeaderValue,
        path: &str,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<BufferedResponse, Error> {
        let response = self.transport.call(|| {
            let request = self.transport.request(Method::GET, path);
            let request = request.header(AUTH_TOKEN, token.clone());
            request.headers(headers.iter().cloned().collect())
        });
        Ok(response.await?)
    }
}

/// Appends `version`, such as `/v3`, to a service's URL, unless the URL already ends with it.
pub(crate) fn append_api_version_if_missing(url: &str, version: &str) -> String {
    let url = url.trim_end_matches('/');
    format!("{}{version}", url.strip_suffix(version).unwrap_or(url))
}

/// Returns true if the 403 of a validation concerns the caller's token, such as a trust's whose trustor is disabled. If
/// Keystone denies the node's own account, it names the policy rule. A proxy's 403 is not in Keystone's format.
fn error_blames_validated_token(body: &[u8]) -> bool {
    let body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let message = body["error"]["message"].as_str();
    message.is_some_and(|message| !message.contains("identity:"))
}

/// Parses the response to a login or a validation.
fn parse_keystone_token_response(body: &[u8]) -> Result<Token, Error> {
    let parse_time = |text: &str| {
        let micros = u64::try_from(timestamp::parse(text)?).ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros))
    };
    Token::parse(body, parse_time).map_err(Error::Answer)
}
