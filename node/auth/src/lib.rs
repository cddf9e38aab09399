//! Authentication, authorization, and the clients of the OpenStack services that they rely on.
//!
//! [`Auth`] turns a request into a [`Context`] that describes the caller, in the configured auth mode. [`policy`] then
//! decides what that caller may do. [`keystone`] and [`key_manager`] are the clients of Keystone and Barbican.
//! [`quotas`] looks up a project's limits in Keystone, and [`signatures`] fetches signing certificates from Barbican.
//! [`reload`] replaces the policy together with the configuration.

mod context;
mod encoding;
pub mod key_manager;
pub mod keystone;
pub mod metrics;
mod none;
pub mod policy;
pub mod quotas;
pub mod reload;
mod request;
pub mod signatures;
pub mod temp_urls;
pub mod tokens;
mod trusted_headers;

use std::sync::{Arc, LazyLock};

pub use context::Context;
use glimpse_base::metrics::Metrics;
use glimpse_config::{AuthConfig, AuthMode};
use http::{HeaderMap, HeaderValue};
pub use request::{AuthError, AuthRequest, Unauthorized};
use tokens::TokenValidator;
pub use trusted_headers::NAMES as IDENTITY_HEADERS;

use crate::{
    keystone::{Keystone, SetupError},
    policy::Policy,
};

/// Authenticates requests in the configured auth mode.
#[derive(Debug)]
pub struct Auth {
    mode: Mode,
    allow_anonymous: bool,
}

#[derive(Debug)]
enum Mode {
    None,
    Keystone(TokenValidator),
    TrustedHeaders,
}

impl Auth {
    /// Creates the authenticator for a configuration. Makes no network calls.
    pub fn new(config: &AuthConfig, metrics: &Metrics) -> Result<Self, SetupError> {
        let mode = match config.mode {
            AuthMode::None => Mode::None,
            AuthMode::Keystone => {
                let service = Arc::new(Keystone::new(&config.keystone)?);
                Mode::Keystone(TokenValidator::new(service, &config.keystone, metrics))
            }
            AuthMode::TrustedHeaders => Mode::TrustedHeaders,
        };
        Ok(Self {
            mode,
            allow_anonymous: config.allow_anonymous,
        })
    }

    /// Authenticates a request. Falls back to the anonymous context if the credentials are missing or rejected and
    /// `auth.allow_anonymous` is set.
    pub async fn caller(
        &self,
        call: &AuthRequest<'_>,
        policy: &Policy,
    ) -> Result<Arc<Context>, AuthError> {
        let caller = match &self.mode {
            Mode::None => return Ok(none::ADMIN.clone()),
            Mode::Keystone(tokens) => tokens.authenticate(call, policy).await,
            Mode::TrustedHeaders => trusted_headers::parse_identity_headers(call.headers, policy)
                .map(Arc::new)
                .map_err(AuthError::from),
        };
        match caller {
            Err(AuthError::Unauthorized(_)) if self.allow_anonymous => Ok(ANONYMOUS.clone()),
            caller => caller,
        }
    }

    /// Returns the token validator, or `None` unless the auth mode is `keystone`.
    pub fn tokens(&self) -> Option<&TokenValidator> {
        match &self.mode {
            Mode::Keystone(tokens) => Some(tokens),
            Mode::None | Mode::TrustedHeaders => None,
        }
    }
}

/// The context of unauthenticated callers under `auth.allow_anonymous`: a reader in a project that does not exist.
///
/// No token or proxy can name that project, and no image or member belongs to it. A project is needed because rules
/// that refer to the caller's project would otherwise deny even listing public images.
static ANONYMOUS: LazyLock<Arc<Context>> = LazyLock::new(|| {
    Arc::new(Context {
        project_id: Some(String::new()),
        roles: vec!["reader".to_owned()],
        read_only: true,
        ..Context::default()
    })
});

/// Returns the request's user token, for calling other services on the user's behalf.
pub fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    tokens::user_token(headers).ok().flatten()
}

#[cfg(test)]
mod tests;
