//! The HTTP transport for calls to OpenStack services. It limits concurrency and response size, and retries transient
//! failures. The caller must apply an overall timeout.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use glimpse_base::{
    concurrency::retries::backoff,
    http_client::{self, Proxies, format_request_error},
    tls::Trust,
};
use http::{HeaderMap, StatusCode};
use reqwest::{Method, RequestBuilder};
use rustls::CertificateError;
use tokio::sync::Semaphore;

use super::{Error, SetupError};

/// The delay before the first retry. It doubles for each further retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The connection settings for a service.
pub struct TransportSettings<'a> {
    /// The configuration section that the settings come from, for error messages.
    pub section: &'static str,
    /// The base URL that is prepended to every path.
    pub base: String,
    /// Whether the service uses plain HTTP, in which case the system's CA certificates are not loaded.
    pub plain: bool,
    /// PEM file of the CAs that sign the service's certificate. `None` uses the system's CAs.
    pub cafile: Option<&'a PathBuf>,
    /// PEM files of the client certificate and its private key.
    pub identity: Option<(&'a PathBuf, &'a PathBuf)>,
    /// Skip verification of the service's TLS certificate.
    pub insecure: bool,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Number of retries after the first attempt.
    pub retries: u32,
    /// Maximum number of concurrent calls.
    pub concurrent_calls: usize,
    /// Maximum size of a response body, in bytes.
    pub max_response_bytes: usize,
}

/// A fully buffered HTTP response.
#[derive(Debug)]
pub struct BufferedResponse {
    /// The response's status code.
    pub status: StatusCode,
    /// The response's headers.
    pub headers: HeaderMap,
    /// The complete response body.
    pub body: Bytes,
}

/// Why a call produced no usable response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The service could not be reached, for the given reason.
    #[error("{0}")]
    Unreachable(String),
    /// The service's certificate was rejected, with the error of the request and of the certificate.
    #[error("{0}")]
    Untrusted(String, CertificateError),
    /// The response body exceeds the given limit, in bytes.
    #[error("the response is larger than {0} bytes")]
    TooLong(usize),
}

impl From<TransportError> for Error {
    fn from(failure: TransportError) -> Self {
        match failure {
            TransportError::Unreachable(cause) => Self::Unreachable(cause),
            TransportError::Untrusted(cause, error) => Self::Untrusted {
                cause,
                has_unknown_ca: error == CertificateError::UnknownIssuer,
            },
            TransportError::TooLong(_) => Self::Answer(failure.to_string()),
        }
    }
}

/// An HTTP client for one OpenStack service, with retries and limits on concurrent calls and response size.
#[derive(Debug)]
pub struct Transport {
    http: reqwest::Client,
    base: String,
    permits: Semaphore,
    retries: u32,
    max_response_bytes: usize,
}

impl Transport {
    /// Creates the client from its connection settings. Makes no network calls.
    pub fn new(settings: TransportSettings<'_>) -> Result<Self, SetupError> {
        let failed = |key, cause| SetupError {
            section: settings.section,
            key,
            cause,
        };
        let trust = match settings.cafile {
            None if settings.plain => Trust::Nothing,
            cafile => Trust::new(cafile.map(PathBuf::as_path), settings.insecure),
        };
        let identity = settings
            .identity
            .map(|(cert, key)| (cert.as_path(), key.as_path()));
        let tls =
            glimpse_base::tls::client_config(trust, identity).map_err(|error| match error {
                glimpse_base::tls::Error::Trust(cause) => failed("cafile", cause),
                glimpse_base::tls::Error::Certificate(cause) => failed("certfile", cause),
                glimpse_base::tls::Error::Key(cause) => failed("keyfile", cause),
            })?;
        let http = http_client::builder(tls, Proxies::Explicit)
            .connect_timeout(settings.connect_timeout)
            .build();
        Ok(Self {
            http: http.map_err(|error| failed("cafile", error.to_string()))?,
            permits: Semaphore::new(settings.concurrent_calls.min(Semaphore::MAX_PERMITS)),
            retries: settings.retries,
            max_response_bytes: settings.max_response_bytes,
            base: settings.base,
        })
    }

    /// Starts building a request to `path`, which is appended to the base URL.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Sends the request that `build` returns, and retries with backoff after a transient failure.
    ///
    /// Every request sent this way must be safe to repeat.
    pub async fn call(
        &self,
        build: impl Fn() -> RequestBuilder,
    ) -> Result<BufferedResponse, TransportError> {
        let permit = self.permits.acquire().await;
        let _permit = permit.map_err(|error| TransportError::Unreachable(error.to_string()))?;
        for failures in 0..self.retries {
            match self.send_once(build()).await {
                Err(TransportError::Unreachable(_) | TransportError::Untrusted(..)) => {}
                Ok(response) if is_transient_http_status(response.status) => {}
                result => return result,
            }
            tokio::time::sleep(backoff(failures, INITIAL_BACKOFF, Duration::MAX)).await;
        }
        self.send_once(build()).await
    }

    async fn send_once(&self, request: RequestBuilder) -> Result<BufferedResponse, TransportError> {
        let mut response = request.send().await.map_err(to_transport_error)?;
        let body = http_client::read_body(&mut response, self.max_response_bytes).await;
        let Some(body) = body.map_err(to_transport_error)? else {
            return Err(TransportError::TooLong(self.max_response_bytes));
        };
        Ok(BufferedResponse {
            status: response.status(),
            headers: std::mem::take(response.headers_mut()),
            body: body.into(),
        })
    }
}

fn is_transient_http_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 502..=504)
}

/// Converts an error of the HTTP client. The message omits the URL, which is in the configuration anyway.
fn to_transport_error(error: reqwest::Error) -> TransportError {
    match certificate_error(&error) {
        Some(rejection) => TransportError::Untrusted(format_request_error(error), rejection),
        None => TransportError::Unreachable(format_request_error(error)),
    }
}

/// Finds the rejection of a certificate among the causes of an error.
fn certificate_error(error: &(dyn std::error::Error + 'static)) -> Option<CertificateError> {
    if let Some(rustls::Error::InvalidCertificate(rejection)) = error.downcast_ref() {
        return Some(rejection.clone());
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>() {
        Some(wrapper) => certificate_error(wrapper.get_ref()?),
        None => certificate_error(error.source()?),
    }
}
