//! The input of authentication, and the ways in which it can fail. All auth modes share these types.

use http::{HeaderMap, Method};

/// The parts of a request that authentication needs.
#[derive(Debug, Clone, Copy)]
pub struct AuthRequest<'a> {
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
    #[error("no access rule of the application credential allows this request")]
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
