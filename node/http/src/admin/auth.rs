//! Requires the admin token for every request to an admin listener whose method is not safe (RFC 9110 9.2.1), and for
//! the reads that name tenants' images. Marks the requests that have it, for the routes of the console.
//!
//! The 401 response names the token's file, so that a command that knows only the listener's address can find it. It
//! also answers the command's challenge, because a command sends the token only to a listener that already has it.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use glimpse_base::data_dir::{
    DataDir, DataDirError,
    admin_token::{AdminToken, CHALLENGE_HEADER, FILE_NAME},
};
use glimpse_config::{AdminAuth, Config};
use glimpse_protocol::reports::listener::TokenRequired;
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{AUTHORIZATION, WWW_AUTHENTICATE},
};

use super::json;

/// The token of an admin listener, and its file.
#[derive(Debug)]
pub struct ListenerToken {
    token: AdminToken,
    path: PathBuf,
    /// Whether commands need the token (`admin.auth`). Tenants' data in the console always needs it.
    is_required: bool,
}

/// The extension of a request that carries the listener's token.
#[derive(Debug, Clone, Copy)]
pub(super) struct HasToken;

/// Returns the token of the admin listener, and creates it if necessary. Returns `None` if the listener is disabled, or
/// if commands need no token and none can be created.
pub fn listener_token(
    config: &Config,
    data_dir: &DataDir,
) -> Result<Option<ListenerToken>, DataDirError> {
    if config.admin.listen.is_empty() {
        return Ok(None);
    }
    let is_required = config.admin.auth != AdminAuth::None;
    let token = match AdminToken::read_or_create(data_dir.root()) {
        Ok(token) => token,
        Err(error) if is_required => return Err(error),
        Err(error) => {
            tracing::warn!(%error, "there is no admin token, so the console cannot show tenants' data");
            return Ok(None);
        }
    };
    let path = data_dir.root().join(FILE_NAME);
    Ok(Some(ListenerToken {
        token,
        path: std::path::absolute(&path).unwrap_or(path),
        is_required,
    }))
}

/// The middleware that checks the token. `listen` is the address that the listener is bound to.
pub(super) async fn require_admin_token_for_writes(
    State((own, listen)): State<(Arc<ListenerToken>, SocketAddr)>,
    mut request: Request,
    next: Next,
) -> Response {
    let has_token = bearer_token(request.headers()).as_ref() == Some(&own.token);
    if has_token {
        request.extensions_mut().insert(HasToken);
    }
    if has_token || !own.is_required {
        return next.run(request).await;
    }

    let path = own.path.to_string_lossy();
    let challenge = request.headers().get(CHALLENGE_HEADER);
    let body = TokenRequired {
        error: format!(
            "this request needs the token in {path}, sent as `Authorization: Bearer TOKEN`"
        ),
        token_file: path.into_owned(),
        listen: listen.to_string(),
        proof: challenge.map(|challenge| own.token.proof(challenge.as_bytes(), listen)),
    };
    if !request.method().is_safe() {
        return unauthorized_response(&body);
    }
    // Only the route knows whether a read needs the token.
    request.extensions_mut().insert(body);
    next.run(request).await
}

/// The middleware for routes whose responses can name tenants' images. Reading them needs the token, as a command does.
pub async fn require_admin_token_for_reads(request: Request, next: Next) -> Response {
    if let Some(body) = request.extensions().get::<TokenRequired>() {
        return unauthorized_response(body);
    }
    next.run(request).await
}

/// Returns true if the request would pass [`require_admin_token_for_reads`].
pub fn may_name_images(request: &Request) -> bool {
    request.extensions().get::<TokenRequired>().is_none()
}

/// Builds a 401 response that asks for the token.
pub(super) fn unauthorized_response(body: &impl serde::Serialize) -> Response {
    let mut response = json(StatusCode::UNAUTHORIZED, body);
    let scheme = HeaderValue::from_static("Bearer realm=\"glimpse-admin\"");
    response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
    response
}

fn bearer_token(headers: &HeaderMap) -> Option<AdminToken> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        AdminToken::parse(token.as_bytes())
    } else {
        None
    }
}
