//! `[auth.keystone]`: how the node connects to Keystone and handles tokens. Keys that also exist in Glance have the
//! same names.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values::{self, Secret, strings};
use serde::{Deserialize, Serialize};

/// The `[auth.keystone]` section of the configuration: how to reach Keystone and validate tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeystoneConfig {
    /// Keystone's base URL; `/v3` is appended if missing.
    pub auth_url: String,
    /// The URL that a 401 response directs clients to for a token. Empty means `auth_url`.
    pub www_authenticate_uri: String,
    /// The name of the service user.
    pub username: String,
    /// The ID of the service user. If set, `username` and the user's domain are ignored.
    pub user_id: String,
    /// The service user's password, set directly or read from `password_file`.
    pub password: Secret,
    /// File that holds the password.
    #[serde(with = "values::optional_path")]
    pub password_file: Option<PathBuf>,
    /// The name of the service user's project.
    pub project_name: String,
    /// The ID of the project. If set, `project_name` and the project's domain are ignored.
    pub project_id: String,
    /// The name of the user's domain.
    pub user_domain_name: String,
    /// The ID of the user's domain. If set, `user_domain_name` is ignored.
    pub user_domain_id: String,
    /// The name of the project's domain.
    pub project_domain_name: String,
    /// The ID of the project's domain. If set, `project_domain_name` is ignored.
    pub project_domain_id: String,
    /// The ID of an application credential to use instead of a password. Empty means none.
    pub application_credential_id: String,
    /// The name of the application credential, to identify it by name and user instead of by ID.
    pub application_credential_name: String,
    /// The application credential's secret, set directly or read from `application_credential_secret_file`.
    pub application_credential_secret: Secret,
    /// File that holds the application credential's secret.
    #[serde(with = "values::optional_path")]
    pub application_credential_secret_file: Option<PathBuf>,
    /// PEM file of the CAs that sign Keystone's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub cafile: Option<PathBuf>,
    /// PEM file of the client certificate that the node presents to Keystone.
    #[serde(with = "values::optional_path")]
    pub certfile: Option<PathBuf>,
    /// PEM file of the client certificate's private key.
    #[serde(with = "values::optional_path")]
    pub keyfile: Option<PathBuf>,
    /// Skip verification of Keystone's TLS certificate.
    pub insecure: bool,
    /// Timeout for connecting to Keystone.
    #[serde(with = "values::duration")]
    pub http_connect_timeout: Duration,
    /// Total timeout for a call, including queueing and retries. When it expires, the request fails with 503.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Number of retries after a connection failure or a 502, 503 or 504 response.
    pub http_request_max_retries: u32,
    /// Maximum number of concurrent calls to Keystone.
    pub concurrent_calls: usize,
    /// Maximum number of running and queued token validations. Further requests that need one get 503.
    pub queued_validations: usize,
    /// Maximum size of a Keystone response, in bytes.
    #[serde(with = "values::size")]
    #[serde(rename = "max_response_size", alias = "answer_size")]
    pub answer_size: usize,
    /// How long a valid token is cached, and thus how long a revocation can take to apply. 0 validates on every
    /// request.
    #[serde(with = "values::duration_or_zero")]
    pub token_cache_time: Duration,
    /// How long an invalid token is cached.
    #[serde(with = "values::duration_or_zero")]
    pub invalid_token_cache_time: Duration,
    /// Capacity of the cache of valid tokens, and of the separate cache of invalid ones.
    pub cached_tokens: usize,
    /// Which bound tokens (tokens tied to a second proof of identity, such as Kerberos) the node rejects.
    pub enforce_token_bind: TokenBind,
    /// Roles that mark a token as a service token.
    pub service_token_roles: Vec<String>,
    /// Whether an `X-Service-Token` is ignored unless it has one of `service_token_roles`.
    pub service_token_roles_required: bool,
    /// This service's type in the catalog and in the access rules of application credentials.
    pub service_type: String,
    /// The region whose unified limits apply. Empty means any region.
    pub region_name: String,
}

/// `auth.keystone.enforce_token_bind`: which bound tokens are rejected. A bound token is tied to a second proof of
/// identity, such as Kerberos, which the node cannot verify because it accepts only tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenBind {
    /// Accept all bound tokens.
    Disabled,
    /// Reject tokens that are bound to Kerberos.
    Permissive,
    /// Reject all bound tokens.
    Strict,
}

impl TokenBind {
    /// Returns true if a token with these bindings must be rejected.
    pub fn rejects(self, binds: &[String]) -> bool {
        match self {
            Self::Disabled => false,
            Self::Permissive => binds.iter().any(|by| by == "kerberos"),
            Self::Strict => !binds.is_empty(),
        }
    }
}

impl Default for KeystoneConfig {
    fn default() -> Self {
        Self {
            auth_url: "http://127.0.0.1:5000/v3".to_owned(),
            www_authenticate_uri: String::new(),
            username: "glance".to_owned(),
            user_id: String::new(),
            password: Secret::default(),
            password_file: None,
            project_name: "service".to_owned(),
            project_id: String::new(),
            user_domain_name: "Default".to_owned(),
            user_domain_id: String::new(),
            project_domain_name: "Default".to_owned(),
            project_domain_id: String::new(),
            application_credential_id: String::new(),
            application_credential_name: String::new(),
            application_credential_secret: Secret::default(),
            application_credential_secret_file: None,
            cafile: None,
            certfile: None,
            keyfile: None,
            insecure: false,
            http_connect_timeout: Duration::from_secs(5),
            timeout: Duration::from_secs(10),
            http_request_max_retries: 3,
            concurrent_calls: 64,
            queued_validations: 1024,
            answer_size: 1 << 20,
            token_cache_time: Duration::from_secs(300),
            invalid_token_cache_time: Duration::from_secs(5),
            cached_tokens: 16 << 10,
            enforce_token_bind: TokenBind::Permissive,
            service_token_roles: strings(&["service"]),
            service_token_roles_required: true,
            service_type: "image".to_owned(),
            region_name: String::new(),
        }
    }
}

impl KeystoneConfig {
    /// Whether this node uses an application credential instead of a password.
    pub fn has_application_credential(&self) -> bool {
        !(self.application_credential_id.is_empty() && self.application_credential_name.is_empty())
    }

    /// Returns the URL where clients obtain tokens, which defaults to `auth_url`.
    pub fn www_authenticate_uri(&self) -> &str {
        match self.www_authenticate_uri.as_str() {
            "" => &self.auth_url,
            uri => uri,
        }
    }
}
