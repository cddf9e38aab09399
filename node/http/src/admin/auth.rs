//! Requires the admin token for every request to an admin listener whose method is not safe (RFC 9110 9.2.1).
//!
//! The 401 response names the token's file, so that a command that knows only the listener's address can find it. It
//! also answers the command's challenge, because a command sends the token only to a listener that already has it.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use glimpse_config::Config;
use glimpse_host::data_dir::{
    DataDir, DataDirError,
    admin_token::{AdminToken, CHALLENGE_HEADER, FILE_NAME},
};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{AUTHORIZATION, WWW_AUTHENTICATE},
};

use super::json;

/// The token that an admin listener requires, and its file.
#[derive(Debug)]
pub struct RequiredToken {
    token: AdminToken,
    path: PathBuf,
}

/// Returns the token that the admin listener must require, and creates it if necessary. Returns `None` if the listener
/// is disabled or requires no token.
pub fn required_token(
    config: &Config,
    data_dir: &DataDir,
) -> Result<Option<RequiredToken>, DataDirError> {
    if !config.admin.requires_token(data_dir.identity()) {
        return Ok(None);
    }
    let path = data_dir.root().join(FILE_NAME);
    Ok(Some(RequiredToken {
        token: AdminToken::read_or_create(data_dir.root())?,
        path: std::path::absolute(&path).unwrap_or(path),
    }))
}

/// The middleware that checks the token. `listen` is the address that the listener is bound to.
pub(super) async fn check_token(
    State((required, listen)): State<(Arc<RequiredToken>, SocketAddr)>,
    request: Request,
    next: Next,
) -> Response {
    if request.method().is_safe()
        || bearer_token(request.headers()).as_ref() == Some(&required.token)
    {
        return next.run(request).await;
    }
    let path = required.path.to_string_lossy();
    let challenge = request.headers().get(CHALLENGE_HEADER);
    let body = serde_json::json!({
        "error": format!("this request needs the token in {path}, sent as `Authorization: Bearer TOKEN`"),
        "token_file": path,
        "listen": listen.to_string(),
        "proof": challenge.map(|challenge| required.token.proof(challenge.as_bytes(), listen)),
    });
    let mut response = json(StatusCode::UNAUTHORIZED, &body);
    let scheme = HeaderValue::from_static("Bearer realm=\"glimpse-admin\"");
    response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
    response
}

fn bearer_token(headers: &HeaderMap) -> Option<AdminToken> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    AdminToken::parse(token.as_bytes()).filter(|_| scheme.eq_ignore_ascii_case("bearer"))
}
