//! The HTTP client for requests to an OpenStack cloud. It applies the cloud's TLS settings, never follows redirects,
//! and limits the size and duration of responses other than image data.

use std::{io, time::Duration};

use glimpse_base::http_client::{self, Proxies};
use glimpse_keystone::cloud::{Cloud, credentials};
use http::{HeaderMap, StatusCode};
use reqwest::{Method, RequestBuilder};

use crate::ClientSetupError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a whole response that is not image data.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a response body that is read into memory.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// An HTTP response whose body has been read completely.
pub struct BufferedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

/// Returns the value of a header if it is present and is valid text.
pub fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

pub(crate) struct HttpTransport(reqwest::Client);

impl HttpTransport {
    /// Creates an HTTP client for requests to the server at `url`.
    pub(crate) fn new(cloud: &Cloud, url: &str) -> Result<Self, ClientSetupError> {
        let tls = credentials::tls_config(cloud, url).map_err(ClientSetupError::Settings)?;
        let builder =
            http_client::builder(tls, Proxies::FromEnvironment).connect_timeout(CONNECT_TIMEOUT);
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
pub async fn read_response(mut response: reqwest::Response) -> Result<BufferedResponse, String> {
    let body = http_client::read_body(&mut response, MAX_RESPONSE_BYTES).await;
    let Some(body) = body.map_err(format_request_error)? else {
        return Err(format!(
            "the response is larger than {MAX_RESPONSE_BYTES} bytes"
        ));
    };
    Ok(BufferedResponse {
        status: response.status(),
        headers: std::mem::take(response.headers_mut()),
        body,
    })
}

/// Formats a request error with the server's origin and the full chain of causes. The rest of the URL is omitted
/// because it may contain secrets.
pub fn format_request_error(error: reqwest::Error) -> String {
    let is_refused = http_client::causes(&error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused);
    let server = error.url().map(|url| url.origin().ascii_serialization());
    let cause = http_client::format_request_error(error);
    match server {
        Some(server) if is_refused => {
            format!("{server}: {cause}; check that the server is running at this address")
        }
        Some(server) => format!("{server}: {cause}"),
        None => cause,
    }
}
