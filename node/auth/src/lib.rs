//! Authentication, authorization, and the clients of the OpenStack services that they rely on.
//!
//! [`Auth`] turns a request into a [`Context`] that describes the caller, in the configured auth mode. [`policy`] then
//! decides what that caller may do. [`keystone`] and [`key_manager`] are the clients of Keystone and Barbican.
//! [`quotas`] uses the first to look up a project's limits, and [`signatures`] uses the second to verify signed images.

pub mod key_manager;
pub mod keystone;
mod none;
pub mod policy;
pub mod quotas;
pub(crate) mod responses;
pub mod signatures;
pub mod tokens;
mod trusted_headers;

use std::sync::{Arc, LazyLock};

use glimpse_config::{AuthConfig, AuthMode};
use glimpse_host::metrics::Metrics;
use glimpse_http::access::Principal;
use http::{HeaderMap, HeaderValue, Method};
use tokens::Tokens;

use crate::{
    keystone::{Keystone, SetupError},
    policy::{Policy, Target},
};

pub use trusted_headers::NAMES as IDENTITY_HEADERS;

/// The identity and roles of a request's caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Context {
    /// The user's ID.
    pub user_id: Option<String>,
    /// The ID of the user's domain.
    pub user_domain_id: Option<String>,
    /// The project's ID.
    pub project_id: Option<String>,
    /// The ID of the project's domain.
    pub project_domain_id: Option<String>,
    /// Role names, lower case.
    pub roles: Vec<String>,
    /// Roles of the service token, lower case.
    pub service_roles: Vec<String>,
    /// Whether the policy rule `context_is_admin` holds; computed once per request.
    pub is_admin: bool,
    /// Whether the token is scoped to the system or a domain, in which case no project rule applies to it.
    pub foreign_scope: bool,
    /// Keystone has an admin project and the token is not scoped to it, so `is_admin_project` is false in policy rules.
    pub outside_admin_project: bool,
    /// Whether the caller is barred from making changes, as anonymous callers are.
    pub read_only: bool,
}

/// The parts of a request that authentication needs.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The request method.
    pub method: &'a Method,
    /// The decoded path, as used for routing.
    pub path: &'a str,
    /// The request headers.
    pub headers: &'a HeaderMap,
}

/// Why a request failed authentication with 401. The message is only logged; the client is told just that it is not
/// authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unauthorized {
    /// `X-Identity-Status` is not `Confirmed`.
    #[error("the identity is not confirmed")]
    NotConfirmed,
    /// An identity header is repeated or is not printable ASCII, so it cannot have come from the proxy.
    #[error("header `{0}` is malformed or given twice")]
    Malformed(&'static str),
    /// The request has no token.
    #[error("no token")]
    NoToken,
    /// Keystone does not recognize the token, or it is no longer valid.
    #[error("the token is invalid")]
    InvalidToken,
    /// The access rules of the application credential do not allow this call.
    #[error("no access rule of the application credential allows this")]
    AccessRules,
}

/// Why a request could not be authenticated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The credentials are missing or were rejected (401).
    #[error(transparent)]
    Unauthorized(#[from] Unauthorized),
    /// The token could not be validated (503). The message is only logged.
    #[error(transparent)]
    Unavailable(#[from] crate::keystone::Error),
}

/// Authenticates requests in the configured auth mode.
#[derive(Debug)]
pub struct Auth {
    mode: Mode,
    allow_anonymous: bool,
}

#[derive(Debug)]
enum Mode {
    None,
    Keystone(Tokens),
    TrustedHeaders,
}

impl Auth {
    /// Creates the authenticator for a configuration. Makes no network calls.
    pub fn new(config: &AuthConfig, metrics: &Arc<Metrics>) -> Result<Self, SetupError> {
        let mode = match config.mode {
            AuthMode::None => Mode::None,
            AuthMode::Keystone => {
                let service = Arc::new(Keystone::new(&config.keystone)?);
                Mode::Keystone(Tokens::new(service, &config.keystone, metrics))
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
        call: &Call<'_>,
        policy: &Policy,
    ) -> Result<Arc<Context>, AuthError> {
        let caller = match &self.mode {
            Mode::None => return Ok(none::context()),
            Mode::Keystone(tokens) => tokens.caller(call, policy).await,
            Mode::TrustedHeaders => trusted_headers::context(call.headers, policy)
                .map(Arc::new)
                .map_err(AuthError::from),
        };
        match caller {
            Err(AuthError::Unauthorized(_)) if self.allow_anonymous => Ok(ANONYMOUS.clone()),
            caller => caller,
        }
    }

    /// Returns the token validator, or `None` unless the auth mode is `keystone`.
    pub fn tokens(&self) -> Option<&Tokens> {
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

/// Evaluates the `context_is_admin` rule with the caller's own project as the target.
fn is_admin(policy: &Policy, context: &Context) -> bool {
    let own_project = Target {
        owner: context.project_id.as_deref(),
        ..Target::default()
    };
    policy.allows("context_is_admin", context, &own_project)
}

impl Principal for Context {
    fn user_id(&self) -> Option<&str> {
        self.user_id.as_deref()
    }

    fn project_id(&self) -> Option<&str> {
        self.project_id.as_deref()
    }

    fn roles(&self) -> String {
        self.roles.join(",")
    }
}

#[cfg(test)]
mod tests;
