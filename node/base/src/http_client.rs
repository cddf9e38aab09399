//! The settings that all of Glimpse's HTTP clients share, and helpers for their responses and errors.

use std::{error::Error, iter::successors};

use reqwest::{ClientBuilder, Response, redirect::Policy};
use rustls::ClientConfig;

/// Which proxies a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proxies {
    /// Only those that the caller adds to the builder.
    Explicit,
    /// Those that the variables `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy` select.
    FromEnvironment,
}

/// Starts building an HTTP client. The caller adds its own timeouts.
///
/// The client follows no redirect, because that could send credentials to another server or bypass a URI filter.
pub fn builder(tls: ClientConfig, proxies: Proxies) -> ClientBuilder {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .tls_backend_preconfigured(tls);
    match proxies {
        Proxies::Explicit => builder.no_proxy(),
        Proxies::FromEnvironment => builder,
    }
}

/// Reads the body of a response into memory. Returns `None` if it is larger than `limit` bytes.
pub async fn read_body(response: &mut Response, limit: usize) -> reqwest::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await? {
        if body.len() + piece.len() > limit {
            return Ok(None);
        }
        body.extend_from_slice(&piece);
    }
    Ok(Some(body))
}

/// Formats a request error and its causes. Omits the URL, which may contain secrets.
pub fn format_request_error(error: reqwest::Error) -> String {
    format_causes(&error.without_url())
}

/// Formats an error and its chain of causes on one line.
pub fn format_causes(error: &dyn Error) -> String {
    causes(error).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Returns the causes of an error, from the outermost to the innermost.
pub fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(error.source(), |&cause| cause.source())
}
