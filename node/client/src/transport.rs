//! The HTTP client for requests to an OpenStack cloud. It applies the cloud's TLS settings and proxy, never follows
//! redirects, and limits the size and duration of responses other than image data.

use std::time::Duration;

use glimpse_base::{
    http_client::{self, Proxies},
    text::terminal::escape_inline,
};
use glimpse_keystone::cloud::{Cloud, credentials};
use http::{HeaderMap, StatusCode};
use reqwest::{Method, Proxy, RequestBuilder, Url};

use crate::{ClientSetupError, format_request_error};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a whole response that is not image data.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a response body that is read into memory.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// An HTTP response whose body has been read completely.
pub struct BufferedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
    pub(crate) url: Url,
}

/// Returns the value of a header if it is present and is valid text.
pub fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

pub(crate) struct HttpTransport(reqwest::Client);

impl HttpTransport {
    /// Creates an HTTP client for requests to the server at `url`.
    pub(crate) fn new(cloud: &Cloud, url: &str) -> Result<Self, ClientSetupError> {
        let parsed = Url::parse(url).ok();
        let Some(parsed) = parsed.filter(|url| matches!(url.scheme(), "http" | "https")) else {
            // Anything before an `@` may be a password.
            let address = escape_inline(url.rsplit('@').next().unwrap_or_default());
            return Err(ClientSetupError::Settings(format!(
                "the address {address} is not a URL such as https://cloud.example.org:9292"
            )));
        };

        let (proxies, proxy) = match &cloud.proxy_variables {
            Some(variables) => (Proxies::Explicit, variables.select(&parsed)),
            None => (Proxies::FromEnvironment, None),
        };
        let proxy = proxy.map(|proxy| proxy.url()).transpose();
        let proxy = proxy.map_err(ClientSetupError::Settings)?;

        // A proxy with TLS needs the trusted CAs even if the server does not.
        let tls_proxy = proxy.as_ref().filter(|proxy| proxy.scheme() == "https");
        let tls = credentials::tls_config(cloud, tls_proxy.map_or(url, Url::as_str));
        let tls = tls.map_err(ClientSetupError::Settings)?;
        let mut builder = http_client::builder(tls, proxies).connect_timeout(CONNECT_TIMEOUT);
        if let Some(proxy) = proxy {
            let proxy = Proxy::all(proxy).map_err(http_client::format_request_error);
            builder = builder.proxy(proxy.map_err(ClientSetupError::Settings)?);
        }
        let client = builder.build().map_err(http_client::format_request_error);
        client.map(Self).map_err(ClientSetupError::Settings)
    }

    pub(crate) fn request(&self, method: Method, url: &str) -> RequestBuilder {
        self.0
            .request(method, url)
            .header("accept", "application/json")
    }
}

/// Reads a whole response into memory. Fails if the body exceeds the size limit.
pub async fn read_response(response: reqwest::Response) -> Result<BufferedResponse, String> {
    read_response_up_to(response, MAX_RESPONSE_BYTES).await
}

pub(crate) async fn read_response_up_to(
    mut response: reqwest::Response,
    max_bytes: usize,
) -> Result<BufferedResponse, String> {
    let body = http_client::read_body(&mut response, max_bytes).await;
    let Some(body) = body.map_err(format_request_error)? else {
        return Err(format!("the response is larger than {max_bytes} bytes"));
    };
    Ok(BufferedResponse {
        status: response.status(),
        headers: std::mem::take(response.headers_mut()),
        body,
        url: response.url().clone(),
    })
}
