//! Temporary URLs in the format of Swift's `tempurl` middleware:
//! `/v1/ACCOUNT/CONTAINER/IMAGE-ID?temp_url_sig=HEX&temp_url_expires=SECONDS`.
//!
//! The signature is an HMAC over the method, the expiry and the decoded path. A request with a valid one is rewritten
//! to an ordinary download without a query, so that no later step can log or forward the signature.

use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::hmac;
use glimpse_base::{ImageId, Secret, values::format_duration};
use glimpse_config::TempUrlsConfig;
use glimpse_http::error::HttpError;
use http::{HeaderValue, Method, Response, StatusCode, Uri, header, request::Parts};
use percent_encoding::percent_decode_str;

use crate::{
    Context,
    policy::{Policy, is_admin},
};

/// The route of temporary URLs in logs, metrics and traces.
pub const ROUTE: &str = "/v1/{account}/{container}/{id}";

/// How the path of a URL that a node has issued begins. The name of a store and the image's ID follow.
const ISSUED_PREFIX: &str = "/v1/GLIMPSE_issued/";

/// How far the signer's clock may be ahead without a URL exceeding `max_lifetime`.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The request headers that reach the download. Others could add credentials, or ask for a continuation token that
/// would outlast the URL.
const KEPT_HEADERS: [&str; 4] = ["range", "if-range", "if-match", "if-none-match"];

/// Returns the path and query of a URL that downloads an image until `expires`, in Unix seconds.
pub fn sign_temp_url(key: &Secret, id: &str, expires: u64) -> String {
    sign_path(key, &format!("/v1/AUTH_glimpse/images/{id}"), expires)
}

/// Like [`sign_temp_url`], for a URL that a node issues for an image in `store`.
pub fn sign_issued_url(key: &Secret, store: &str, id: ImageId, expires: u64) -> String {
    sign_path(key, &format!("{ISSUED_PREFIX}{store}/{id}"), expires)
}

fn sign_path(key: &Secret, path: &str, expires: u64) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.reveal().as_bytes());
    let text = temp_url_string_to_sign("GET", expires, path);
    let signature = hex::encode(hmac::sign(&key, &text));
    format!("{path}?temp_url_sig={signature}&temp_url_expires={expires}")
}

fn temp_url_string_to_sign(method: &str, expires: u64, path: &str) -> Vec<u8> {
    format!("{method}\n{expires}\n{path}").into_bytes()
}

/// Returns the image that `uri` names, if its path is that of a temporary URL.
pub fn temp_url_image_id(uri: &Uri) -> Option<ImageId> {
    let rest = uri.path().strip_prefix("/v1/")?;
    rest.splitn(3, '/').nth(2)?.parse().ok()
}

/// Returns the name of the store, if `uri` has the path of a URL that a node has issued. Only nodes can verify it.
pub fn issuing_store(uri: &Uri) -> Option<&str> {
    let (store, _) = uri.path().strip_prefix(ISSUED_PREFIX)?.split_once('/')?;
    Some(store)
}

/// Returns the image that a request asks for, if it is for a temporary URL that the keys of `config` have to verify.
pub fn requested_temp_url_image(
    config: &TempUrlsConfig,
    method: &Method,
    uri: &Uri,
) -> Option<ImageId> {
    if config.keys.is_empty() || *method == Method::OPTIONS || issuing_store(uri).is_some() {
        return None;
    }
    temp_url_image_id(uri)
}

/// Verifies a request for a temporary URL, and rewrites it to a download of the image `id` without credentials.
pub fn verify_and_rewrite_temp_url(
    config: &TempUrlsConfig,
    id: ImageId,
    head: &mut Parts,
) -> Result<(), HttpError> {
    verify_and_rewrite_with_keys(&config.keys, config.max_lifetime, id, head)
}

/// Like [`verify_and_rewrite_temp_url`], with keys that are not in the configuration.
pub fn verify_and_rewrite_with_keys(
    keys: &[Secret],
    max_lifetime: Duration,
    id: ImageId,
    head: &mut Parts,
) -> Result<(), HttpError> {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return Err(HttpError::method_not_allowed("GET, HEAD"));
    }
    let expires = verified_temp_url_expiry(keys, head)
        .ok_or_else(|| invalid_temp_url_error("has no valid temp_url_sig and temp_url_expires"))?;
    let lifetime = expires
        .checked_sub(UNIX_EPOCH.elapsed().unwrap_or_default())
        .ok_or_else(|| invalid_temp_url_error("has expired"))?;
    if lifetime.saturating_sub(MAX_CLOCK_SKEW) > max_lifetime {
        let limit = format_duration(max_lifetime);
        return Err(invalid_temp_url_error(&format!(
            "must expire within {limit}"
        )));
    }
    // Parsing cannot fail, because the only variable part is an ID.
    head.uri = Uri::try_from(format!("/v2/images/{id}/file")).unwrap_or_default();
    head.headers = head
        .headers
        .iter()
        .filter(|(name, _)| KEPT_HEADERS.contains(&name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    Ok(())
}

/// Returns the URL's expiry as a Unix time, if one of `keys` has signed the URL. Compares in constant time.
fn verified_temp_url_expiry(keys: &[Secret], head: &Parts) -> Option<Duration> {
    let query = head.uri.query()?.as_bytes();
    let parameter = |wanted: &str| {
        form_urlencoded::parse(query).find_map(|(name, value)| (name == wanted).then_some(value))
    };
    let expires: u64 = parameter("temp_url_expires")?.parse().ok()?;
    let signature = hex::decode(parameter("temp_url_sig")?.as_bytes()).ok()?;
    let algorithm = match signature.len() {
        // Ironic signs with SHA-1.
        20 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        32 => hmac::HMAC_SHA256,
        _ => return None,
    };
    let path = percent_decode_str(head.uri.path()).decode_utf8().ok()?;
    // A signature for GET also allows HEAD.
    let texts =
        ["GET", head.method.as_str()].map(|method| temp_url_string_to_sign(method, expires, &path));
    let is_signed = keys.iter().any(|key| {
        let key = hmac::Key::new(algorithm, key.reveal().as_bytes());
        texts
            .iter()
            .any(|text| hmac::verify(&key, text, &signature).is_ok())
    });
    is_signed.then_some(Duration::from_secs(expires))
}

fn invalid_temp_url_error(reason: &str) -> HttpError {
    let message = format!("The temporary URL {reason}.");
    let challenge = HeaderValue::from_static("Swift realm=\"glimpse\"");
    HttpError::new(StatusCode::UNAUTHORIZED, message)
        .with_header(header::WWW_AUTHENTICATE, challenge)
}

/// Returns the identity with which a node serves temporary URLs.
pub fn context(config: &TempUrlsConfig, policy: &Policy) -> Context {
    let mut context = Context {
        project_id: Some(config.project_id.clone()),
        roles: Vec::from_iter(config.roles.iter().map(|role| role.to_lowercase())),
        read_only: true,
        ..Context::default()
    };
    context.is_admin = is_admin(policy, &context);
    context
}

/// Adapts the response of a download for a client that knows nothing of the Image API.
pub fn adapt_temp_url_response<B>(mut response: Response<B>) -> Result<Response<B>, HttpError> {
    // Such a client would take a 204 for an empty image.
    if response.status() == StatusCode::NO_CONTENT {
        return Err(HttpError::not_found("The image has no data."));
    }
    // A shared cache would serve the URL after its expiry.
    let private = HeaderValue::from_static("private");
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, private);
    Ok(response)
}
