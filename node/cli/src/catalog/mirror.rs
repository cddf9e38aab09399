//! Requests to a distribution's server. They use neither the cloud's token nor its TLS settings.

use std::{borrow::Cow, sync::LazyLock, time::Duration};

use glimpse_base::{
    http_client::{self, Proxies},
    proxy_variables::ProxyVariables,
    tls::{Trust, client_config_or_plain},
};
use glimpse_client::{format_request_error, header_text, read_response};
use http::header::ACCEPT_ENCODING;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use reqwest::{Client, Method, Proxy, Response, Url, redirect::Policy};

use super::{
    checksums::{matches_wildcard_pattern, version_sort_key},
    upstream::url_without_secrets,
};
use crate::output::CommandError;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces each segment of the path that has a `*` with its highest match in the server's directory listing.
pub(super) async fn resolve_wildcards(pattern: &Url) -> Result<Url, CommandError> {
    let mut url = pattern.clone();
    let mut path = String::new();
    for segment in pattern.path().split('/').skip(1) {
        path.push('/');
        if segment.contains('*') {
            url.set_path(&path);
            path.push_str(&find_newest_in_folder(&url, &decode_path(segment)).await?);
        } else {
            path.push_str(segment);
        }
    }
    url.set_path(&path);
    Ok(url)
}

/// Returns the percent-encoded name of the highest version that a folder lists.
async fn find_newest_in_folder(folder: &Url, pattern: &str) -> Result<String, CommandError> {
    let response = send_request(Method::GET, folder, REQUEST_TIMEOUT).await?;
    let redirected = response.url().clone();
    let page = read_response(response).await?.body;
    let page = String::from_utf8_lossy(&page).replace("HREF=", "href=");

    let newest = page
        .split("href=")
        .skip(1)
        .filter_map(|link| parse_link_to_child(&redirected, link))
        .filter(|name| is_version_of(pattern, &decode_path(name)))
        .max_by_key(|name| version_sort_key(&decode_path(name)));
    newest.ok_or_else(|| {
        let folder = url_without_secrets(folder);
        CommandError::Failed(format!(
            "{folder} lists no {pattern}, where * is a version number"
        ))
    })
}

/// Returns the name that the text after `href=` links to, if that is directly inside `folder`.
fn parse_link_to_child(folder: &Url, link: &str) -> Option<String> {
    let link = link.trim_start_matches(['"', '\'']);
    let target = folder.join(link.split(['"', '\'', '>']).next()?).ok()?;
    let (parent, name) = target.path().trim_end_matches('/').rsplit_once('/')?;
    (parent == folder.path().trim_end_matches('/')).then(|| name.to_owned())
}

/// In a listing, `*` matches no letters, which excludes `latest`, release candidates and other variants of an image.
fn is_version_of(pattern: &str, name: &str) -> bool {
    matches_wildcard_pattern(pattern, name)
        && name.contains(char::is_numeric)
        && name
            .matches(char::is_alphabetic)
            .eq(pattern.matches(char::is_alphabetic))
}

pub(super) fn decode_path(path: &str) -> Cow<'_, str> {
    percent_decode_str(path).decode_utf8_lossy()
}

pub(super) async fn fetch_last_modified(url: &Url) -> Option<Timestamp> {
    let response = match send_request(Method::HEAD, url, REQUEST_TIMEOUT).await {
        Ok(response) => response,
        // Some servers refuse HEAD. The body is not read.
        Err(_) => send_request(Method::GET, url, REQUEST_TIMEOUT).await.ok()?,
    };
    let time = httpdate::parse_http_date(header_text(response.headers(), "last-modified")?);
    Timestamp::try_from(time.ok()?).ok()
}

pub(super) async fn download_to_memory(url: &Url) -> Result<Vec<u8>, CommandError> {
    let response = send_request(Method::GET, url, REQUEST_TIMEOUT).await?;
    Ok(read_response(response).await?.body)
}

/// Sends a request that must succeed. The timeout includes reading the response's body.
pub(super) async fn send_request(
    method: Method,
    url: &Url,
    timeout: Duration,
) -> Result<Response, CommandError> {
    static HTTPS_ONLY: LazyLock<Result<Client, String>> = LazyLock::new(|| build_client(true));
    static ANY_SCHEME: LazyLock<Result<Client, String>> = LazyLock::new(|| build_client(false));
    // TLS is all that protects an unsigned checksum file, so a redirect must not leave it.
    let client = match url.scheme() {
        "https" => (*HTTPS_ONLY).clone()?,
        _ => (*ANY_SCHEME).clone()?,
    };

    if let Some(proxy) = ProxyVariables::of_process().select(url) {
        proxy.url()?;
    }

    let request = client
        .request(method, url.clone())
        .header(ACCEPT_ENCODING, "identity")
        .timeout(timeout);
    let response = request.send().await.map_err(format_request_error)?;
    if !response.status().is_success() {
        return Err(format!("{}: {}", url_without_secrets(url), response.status()).into());
    }
    Ok(response)
}

fn build_client(is_https_only: bool) -> Result<Client, String> {
    let tls = client_config_or_plain(Trust::System, None).map_err(|cause| cause.to_string())?;
    let variables = ProxyVariables::of_process();
    http_client::builder(tls, Proxies::Explicit)
        .proxy(Proxy::custom(move |url| variables.select(url)?.url().ok()))
        // Distributions redirect to their mirrors.
        .redirect(Policy::default())
        .https_only(is_https_only)
        // Requests are not retried, so none may meet a connection that the server is just closing.
        .pool_max_idle_per_host(0)
        .build()
        .map_err(format_request_error)
}
