//! `[auth.keystone]`: how the node connects to Keystone and handles tokens. Keys that also exist in Glance have the
//! same names.

use std::{path::PathBuf, time::Duration};

use glimpse_base::{
    Secret,
    values::{self, strings},
};
use serde::{Deserialize, Serialize};

glimpse_base::section! {
    /// The `[auth.keystone]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct KeystoneConfig {
        /// Keystone's base URL; /v3 is optional.
        pub auth_url: String = "http://127.0.0.1:5000/v3".to_owned() => common;
        /// URL that a 401 directs clients to. Empty means `auth_url`.
        pub www_authenticate_uri: String => common;
        /// Name of the service user.
        pub username: String = "glance".to_owned() => common;
        /// User ID, instead of name and domain.
        pub user_id: String;
        /// Password of the service user. Prefer `password_file`.
        pub password: Secret;
        /// File with the password, instead of `password`. A trailing newline is ignored.
        pub password_file: Option<PathBuf>, with "values::optional_path" => common;
        /// Name of the service user's project.
        pub project_name: String = "service".to_owned() => common;
        /// Project ID, instead of name and domain.
        pub project_id: String;
        /// User's domain name.
        pub user_domain_name: String = "Default".to_owned() => common;
        /// User's domain ID, instead of its name.
        pub user_domain_id: String;
        /// Project's domain name.
        pub project_domain_name: String = "Default".to_owned() => common;
        /// Project's domain ID, instead of its name.
        pub project_domain_id: String;
        /// Application credential ID, instead of user and password.
        pub application_credential_id: String;
        /// Application credential name, instead of its ID.
        pub application_credential_name: String;
        /// Application credential secret. Prefer `application_credential_secret_file`.
        pub application_credential_secret: Secret;
        /// File with the application credential's secret. A trailing newline is ignored.
        pub application_credential_secret_file: Option<PathBuf>, with "values::optional_path";
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub cafile: Option<PathBuf>, with "values::optional_path" => common;
        /// Client certificate (PEM file).
        pub certfile: Option<PathBuf>, with "values::optional_path";
        /// Private key (PEM file).
        pub keyfile: Option<PathBuf>, with "values::optional_path";
        /// Skip certificate verification.
        pub insecure: bool = false;
        /// Connection timeout.
        pub http_connect_timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Timeout per call, including queueing and retries (503).
        pub timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Retries after a connection failure, 502, 503 or 504.
        pub http_request_max_retries: u32 = 3;
        /// Maximum concurrent calls to Keystone.
        pub concurrent_calls: usize = 64 => min(1);
        /// Maximum running and queued validations of uncached tokens (503).
        pub queued_validations: usize = 1024 => min(1);
        /// Maximum size of a Keystone response.
        pub max_response_size: usize = 1 << 20, with "values::size" => min_size(16 << 10);
        /// How long a valid token is cached, which delays revocations. "0s" validates every request.
        pub token_cache_time: Duration = Duration::from_secs(300), with "values::duration_or_zero";
        /// How long an invalid token is cached.
        pub invalid_token_cache_time: Duration = Duration::from_secs(5), with "values::duration_or_zero";
        /// Maximum cached valid tokens, and separately invalid ones.
        pub cached_tokens: usize = 16 << 10 => min(1);
        /// Which bound tokens, which the node cannot verify, are rejected: none ("disabled"), Kerberos ("permissive")
        /// or all ("strict").
        pub enforce_token_bind: TokenBind = TokenBind::Permissive;
        /// Roles that make X-Service-Token a service token, with which expired user tokens are accepted.
        pub service_token_roles: Vec<String> = strings(&["service"]);
        /// Ignore the roles of an X-Service-Token that has none of `service_token_roles`.
        pub service_token_roles_required: bool = true;
        /// This service's type in the catalog and in application credentials' access rules.
        pub service_type: String = "image".to_owned();
        /// Region for `limits.unified`. Empty means the service's only region, or else any.
        pub region_name: String;
    }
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
