//! Sends signed requests to one bucket and interprets S3's error responses.

use glimpse_config::sections::s3::Config;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use reqwest::Response;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    auth::Auth,
    region::{self, Route},
};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        http_client::{self, HttpClient, Request},
    },
};

/// The error codes that may appear in Glimpse's error messages. Any other text from a server may quote credentials.
const REPORTED_ERROR_CODES: [&str; 14] = [
    "AccessDenied",
    "AuthorizationHeaderMalformed",
    "BucketAlreadyExists",
    "EntityTooSmall",
    "ExpiredToken",
    "IllegalLocationConstraintException",
    "InternalError",
    "InvalidAccessKeyId",
    "InvalidPart",
    "PermanentRedirect",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
];

pub(super) struct Client {
    http_client: HttpClient,
    auth: Auth,
    config: Config,
    /// Where requests go. It changes when the server names another region for the bucket.
    route: Mutex<Route>,
}

impl Client {
    pub(super) fn new(config: &Config, settings: &Settings) -> Result<Self> {
        Ok(Self {
            http_client: HttpClient::new(settings)?,
            auth: Auth::new(config, settings.timeout)?,
            config: config.clone(),
            route: Mutex::new(Route::from_config(config)),
        })
    }

    /// The region that requests are signed for.
    pub(super) fn region(&self) -> String {
        self.route.lock().region.clone()
    }

    /// Sends a request and returns the response if it is successful. If access is denied, reloads the credentials and
    /// tries once more.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        match self.send_following_region_redirect(request).await {
            Err(StoreError::Denied(_)) => self.auth.discard_credentials(),
            response => return response,
        }
        self.send_following_region_redirect(request).await
    }

    /// Sends the request, and repeats it once if the server names another region.
    async fn send_following_region_redirect(&self, request: &Request) -> Result<Response> {
        let mut route = self.route.lock().clone();
        let mut has_moved = false;
        let (status, body) = loop {
            let response = self.sign_and_send(&route, request).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            let (mut named, body) = self.read_error_response(response).await;
            if has_moved || !matches!(status.as_u16(), 301 | 302 | 307 | 400) {
                break (status, body);
            }
            if named.is_none() && request.is_head() {
                named = self.discover_region(&route).await;
            }
            match named.map(|region| Route::in_region(&self.config, region)) {
                Some(new) if new != route => route = new,
                _ => break (status, body),
            }
            has_moved = true;
            self.switch_bucket_region(&route);
        };
        // A 400 without a body, as for HEAD, may mean that the session token has expired, so reload the credentials.
        if status == StatusCode::BAD_REQUEST && body.is_empty() {
            self.auth.discard_credentials();
        }
        Err(parse_s3_error_xml(status, &body)
            .unwrap_or_else(|| http_client::error_for_status(status, None)))
    }

    async fn sign_and_send(&self, route: &Route, request: &Request) -> Result<Response> {
        let mut head = request.build_http_request_head(&route.base)?;
        self.auth.sign(&mut head, &route.region).await?;
        // Add the trace context after signing, so that a proxy in front of the server may replace it.
        glimpse_base::trace::inject(&mut head.headers);
        self.http_client.send(head, request).await
    }

    /// Returns the region that an error response names, if any, and the response's body.
    async fn read_error_response(&self, response: Response) -> (Option<String>, Vec<u8>) {
        let header = http_client::header(&response, "x-amz-bucket-region").map(str::to_owned);
        let body = self.http_client.read_limited_body(response).await;
        let body = body.unwrap_or_default();
        (region::region_from_response(header, &body), body)
    }

    /// Finds the bucket's region by requesting an empty listing, because a HEAD response has no body that could name
    /// it.
    async fn discover_region(&self, route: &Route) -> Option<String> {
        let listing = Request::new(Method::GET, []).query("max-keys", "0");
        let response = self.sign_and_send(route, &listing).await.ok()?;
        self.read_error_response(response).await.0
    }

    /// Sends all later requests by `route`, and logs a warning if that is a change.
    fn switch_bucket_region(&self, route: &Route) {
        let before = std::mem::replace(&mut *self.route.lock(), route.clone());
        if before != *route {
            tracing::warn!(
                bucket = self.config.bucket,
                region = route.region,
                "S3 reported a different region for a bucket, and requests now go there; check s3.region and \
                 s3.endpoint"
            );
        }
    }

    /// Reads a whole response body and checks it for an error document, which S3 can send after a success status.
    pub(super) async fn read_body_checking_s3_error(&self, response: Response) -> Result<Vec<u8>> {
        let body = self.http_client.read_limited_body(response).await?;
        parse_s3_error_xml(StatusCode::OK, &body).map_or(Ok(body), Err)
    }

    /// Sends a request and parses its XML response.
    pub(super) async fn request_xml<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let body = self
            .read_body_checking_s3_error(self.send(request).await?)
            .await?;
        quick_xml::de::from_reader(body.as_slice())
            .map_err(|_| http_client::malformed_response_error())
    }
}

/// Converts an S3 error document to a store error. Returns `None` if `body` is not one.
fn parse_s3_error_xml(status: StatusCode, body: &[u8]) -> Option<StoreError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct ErrorDocument {
        code: String,
    }
    let ErrorDocument { code } = quick_xml::de::from_reader(body).ok()?;
    let reason = REPORTED_ERROR_CODES
        .into_iter()
        .find(|known| *known == code);
    Some(match code.as_str() {
        "QuotaExceeded" | "EntityTooLarge" | "XMinioAdminBucketQuotaExceeded" => StoreError::Full,
        "BucketAlreadyOwnedByYou" => StoreError::Exists,
        "ExpiredToken" => http_client::error_for_status(StatusCode::FORBIDDEN, reason),
        // CompleteMultipartUpload can send 200 and then a `SlowDown` body. Treat that as a 503, so that it is retried.
        "SlowDown" if status.is_success() => {
            http_client::error_for_status(StatusCode::SERVICE_UNAVAILABLE, reason)
        }
        _ => http_client::error_for_status(status, reason),
    })
}
