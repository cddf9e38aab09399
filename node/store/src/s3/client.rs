//! Sends signed requests to one bucket and interprets S3's error responses.

use http::{Method, StatusCode};
use parking_lot::Mutex;
use reqwest::Response;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    Config,
    auth::Auth,
    region::{self, Route},
};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        http_client::{self, Request, Web},
    },
};

/// The error codes that may appear in our error messages. Any other text from a server may quote credentials.
const TOLD: [&str; 14] = [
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
    web: Web,
    auth: Auth,
    config: Config,
    /// Where requests go. It changes when the server names another region for the bucket.
    route: Mutex<Route>,
}

impl Client {
    pub(super) fn new(config: &Config, settings: &Settings) -> Result<Self> {
        Ok(Self {
            web: Web::new(settings)?,
            auth: Auth::new(config, settings.timeout)?,
            config: config.clone(),
            route: Mutex::new(Route::configured(config)),
        })
    }

    /// The region that requests are signed for.
    pub(super) fn region(&self) -> String {
        self.route.lock().region.clone()
    }

    /// Sends a request and returns the response if it is successful. If access is denied, reloads the credentials and
    /// tries once more.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        match self.send_once(request).await {
            Err(StoreError::Denied(_)) => self.auth.renew(),
            answer => return answer,
        }
        self.send_once(request).await
    }

    /// Sends the request, and repeats it once if the server names another region.
    async fn send_once(&self, request: &Request) -> Result<Response> {
        let mut route = self.route.lock().clone();
        let mut has_moved = false;
        let (status, body) = loop {
            let answer = self.send_by(&route, request).await?;
            let status = answer.status();
            if status.is_success() {
                return Ok(answer);
            }
            let (mut named, body) = self.read_refusal(answer).await;
            if has_moved || !matches!(status.as_u16(), 301 | 302 | 307 | 400) {
                break (status, body);
            }
            if named.is_none() && request.is_head() {
                named = self.ask_region(&route).await;
            }
            match named.map(|region| Route::in_region(&self.config, region)) {
                Some(new) if new != route => route = new,
                _ => break (status, body),
            }
            has_moved = true;
            self.follow(&route);
        };
        // An expired session gives a 400, and a HEAD response has no body to confirm that cause.
        if status == StatusCode::BAD_REQUEST && body.is_empty() {
            self.auth.renew();
        }
        Err(refusal(status, &body).unwrap_or_else(|| http_client::refusal(status, None)))
    }

    async fn send_by(&self, route: &Route, request: &Request) -> Result<Response> {
        let mut head = request.head(&route.base)?;
        self.auth.sign(&mut head, &route.region).await?;
        self.web.send(head, request).await
    }

    /// Returns the region that an error response names, if any, and the response's body.
    async fn read_refusal(&self, answer: Response) -> (Option<String>, Vec<u8>) {
        let header = http_client::header(&answer, "x-amz-bucket-region").map(str::to_owned);
        let body = self.web.document(answer).await.unwrap_or_default();
        (region::named(header, &body), body)
    }

    /// Finds the bucket's region by requesting an empty listing, because a HEAD response has no body that could name
    /// it.
    async fn ask_region(&self, route: &Route) -> Option<String> {
        let listing = Request::new(Method::GET, []).query("max-keys", "0");
        let answer = self.send_by(route, &listing).await.ok()?;
        self.read_refusal(answer).await.0
    }

    /// Uses this route for all later requests.
    fn follow(&self, route: &Route) {
        let before = std::mem::replace(&mut *self.route.lock(), route.clone());
        if before != *route {
            tracing::warn!(
                bucket = self.config.bucket,
                region = route.region,
                "S3 has named the region of a bucket, and requests go there now: check s3.region and s3.endpoint"
            );
        }
    }

    /// Reads a whole response body and checks it for an error document, which S3 can send after a success status.
    pub(super) async fn body(&self, answer: Response) -> Result<Vec<u8>> {
        let body = self.web.document(answer).await?;
        refusal(StatusCode::OK, &body).map_or(Ok(body), Err)
    }

    /// Sends a request and parses its XML response.
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let body = self.body(self.send(request).await?).await?;
        quick_xml::de::from_reader(body.as_slice()).map_err(|_| http_client::unreadable())
    }
}

/// Converts an S3 error document to a store error. Returns `None` if `body` is not one.
fn refusal(status: StatusCode, body: &[u8]) -> Option<StoreError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Refusal {
        code: String,
    }
    let Refusal { code } = quick_xml::de::from_reader(body).ok()?;
    let told = TOLD.into_iter().find(|told| *told == code);
    Some(match code.as_str() {
        "QuotaExceeded" | "EntityTooLarge" | "XMinioAdminBucketQuotaExceeded" => StoreError::Full,
        "BucketAlreadyOwnedByYou" => StoreError::Exists,
        "ExpiredToken" => http_client::refusal(StatusCode::FORBIDDEN, told),
        // CompleteMultipartUpload sends its status before it knows the result.
        "SlowDown" if status.is_success() => {
            http_client::refusal(StatusCode::SERVICE_UNAVAILABLE, told)
        }
        _ => http_client::refusal(status, told),
    })
}
