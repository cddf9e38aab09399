//! The HTTP client for the service under test. It spreads requests over the endpoints round-robin, and fails over to
//! the next endpoint when one is unavailable.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use reqwest::{
    Body, Client, Method, RequestBuilder, Response, StatusCode, Url,
    header::{CONTENT_TYPE, HeaderValue, RANGE},
};
use serde_json::Value;

use super::{
    login::Connection,
    request::{Failure, Image, NewImage, RequestTimings, Traffic, Verifier},
};

/// Maximum size of a JSON response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Formats a URL for display, without any user name or password.
pub(crate) fn redact_url(url: &str) -> String {
    let Ok(mut url) = Url::parse(url) else {
        return "no URL".to_owned();
    };
    // Setting a URL's username or password fails only if the URL cannot contain credentials.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    url.as_str().trim_end_matches('/').to_owned()
}

/// A client for the service under test, with its traffic counters.
pub(crate) struct Target {
    client: Client,
    pub(crate) connection: Connection,
    endpoints: Vec<String>,
    next_endpoint: AtomicUsize,
    pub(crate) traffic: Traffic,
}

impl Target {
    /// Creates the client without opening any connection.
    pub(crate) fn new(connection: Connection) -> Result<Self> {
        let client = connection.client(&connection.endpoints)?;
        let mut endpoints = Vec::new();
        for (number, text) in connection.endpoints.iter().enumerate() {
            Url::parse(text).with_context(|| format!("endpoint {}", number + 1))?;
            let root = text.trim_end_matches('/');
            endpoints.push(root.strip_suffix("/v2").unwrap_or(root).to_owned());
        }
        Ok(Self {
            client: client.build()?,
            connection,
            endpoints,
            next_endpoint: AtomicUsize::new(0),
            traffic: Traffic::default(),
        })
    }

    /// Returns the endpoints for display, without any user name or password.
    pub(crate) fn describe_endpoints(&self) -> String {
        let endpoints = self.connection.endpoints.iter();
        Vec::from_iter(endpoints.map(|url| redact_url(url))).join(" ")
    }

    /// Starts a request with the current token.
    fn request(&self, method: Method, url: String) -> RequestBuilder {
        let request = self.client.request(method, url);
        match self.connection.token() {
            Some(token) => request.header("x-auth-token", token),
            None => request,
        }
    }

    /// Returns the number of endpoints.
    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns whether the given endpoint responds to an image list request with status 200.
    pub(crate) async fn is_responding(&self, endpoint: usize) -> bool {
        let url = format!("{}/v2/images?limit=1", self.endpoints[endpoint]);
        let answer = self
            .request(Method::GET, url)
            .timeout(Duration::from_secs(5));
        answer
            .send()
            .await
            .is_ok_and(|answer| answer.status() == 200)
    }

    /// Returns the endpoints to try for one request, starting with the next one in round-robin order.
    fn rotation(&self) -> EndpointRotation<'_> {
        EndpointRotation {
            target: self,
            next: self.next_endpoint.fetch_add(1, Relaxed),
            remaining: self.endpoints.len(),
            first_token: self.connection.token(),
        }
    }

    /// Sends a request and returns its JSON response, or null if the body is empty.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let mut turns = self.rotation();
        loop {
            let url = format!("{}{path}", turns.endpoint());
            let done = self.call_at(method.clone(), url, body).await;
            if !turns.should_retry(done.as_ref().err()).await {
                return done;
            }
        }
    }

    async fn call_at(
        &self,
        method: Method,
        url: String,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let kind = if method == Method::PATCH {
            "application/openstack-images-v2.1-json-patch"
        } else {
            "application/json"
        };
        let mut request = self.request(method, url);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, kind).body(body.to_string());
        }
        let mut answer = send(request).await?;
        let mut text = Vec::new();
        while let Some(piece) = answer.chunk().await? {
            text.extend_from_slice(&piece);
            if text.len() > MAX_RESPONSE_BYTES {
                return Err(Failure::new("endless answer"));
            }
        }
        if text.is_empty() {
            Ok(Value::Null)
        } else {
            serde_json::from_slice(&text).map_err(|_| Failure::new("no JSON"))
        }
    }

    /// Uploads an image's content.
    pub(crate) async fn upload(&self, image: &NewImage) -> Result<(), Failure> {
        let mut turns = self.rotation();
        loop {
            let url = format!("{}/v2/images/{}/file", turns.endpoint(), image.id);
            let sent = Arc::clone(&self.traffic.sent);
            let body = image.data.body(0..image.size, sent);
            let request = self.request(Method::PUT, url).body(Body::wrap(body));
            let request = request.header(CONTENT_TYPE, "application/octet-stream");
            let done = send(request).await;
            if !turns.should_retry(done.as_ref().err()).await {
                return done.map(drop);
            }
        }
    }

    /// Starts the download of a whole image, and leaves its verification to the caller.
    pub(crate) async fn open_download(&self, id: &str) -> Result<Response, Failure> {
        let url = format!("{}/v2/images/{id}/file", self.rotation().endpoint());
        send(self.request(Method::GET, url)).await
    }

    /// Reads an image and verifies every byte. `part` is the offset and length of a range; without it, the whole image
    /// is requested with no `Range` header.
    pub(crate) async fn read(
        &self,
        image: &Image,
        part: Option<(u64, u64)>,
        watch: &mut RequestTimings,
    ) -> Result<(), Failure> {
        let mut turns = self.rotation();
        loop {
            let url = format!("{}/v2/images/{}/file", turns.endpoint(), image.id);
            let done = self.read_at(url, image, part, watch).await;
            if !turns.should_retry(done.as_ref().err()).await {
                return done;
            }
        }
    }

    async fn read_at(
        &self,
        url: String,
        image: &Image,
        part: Option<(u64, u64)>,
        watch: &mut RequestTimings,
    ) -> Result<(), Failure> {
        let (offset, length) = part.unwrap_or((0, image.size));
        let mut request = self.request(Method::GET, url);
        if part.is_some() {
            request = request.header(RANGE, format!("bytes={offset}-{}", offset + length - 1));
        }
        let mut answer = send(request).await?;
        if part.is_some() && answer.status() != StatusCode::PARTIAL_CONTENT {
            return Err(Failure::new("range ignored"));
        }
        let mut verifier = Verifier::new(image, offset);
        let mut got = 0;
        let mut wrong = 0;
        while let Some(piece) = answer.chunk().await? {
            wrong += verifier.count_mismatches(&piece);
            got += piece.len() as u64;
            watch.record_progress(got);
            self.traffic.received.fetch_add(piece.len() as u64, Relaxed);
            // Surplus bytes also count as wrong.
            if got > length {
                wrong += got - length;
                break;
            }
        }
        self.traffic.corrupt_bytes.fetch_add(wrong, Relaxed);
        match (wrong, got < length) {
            (0, false) => Ok(()),
            (0, true) => Err(Failure::retryable("short answer")),
            _ => Err(Failure::new("wrong bytes")),
        }
    }

    /// Checks that every endpoint serves the Image API, so that a bad address is reported before the run starts.
    pub(crate) async fn check_endpoints(&self) -> Result<()> {
        for (number, endpoint) in self.endpoints.iter().enumerate() {
            let answer = self.request(Method::GET, format!("{endpoint}/v2/images?limit=1"));
            let answer = answer.timeout(Duration::from_secs(20)).send().await;
            let status = answer
                .with_context(|| format!("endpoint {}", number + 1))?
                .status();
            if status != StatusCode::OK {
                bail!("{}/v2/images returned {status}", redact_url(endpoint));
            }
        }
        Ok(())
    }
}

/// The endpoints that one request has not tried yet. Created by [`Target::rotation`].
struct EndpointRotation<'a> {
    target: &'a Target,
    next: usize,
    remaining: usize,
    /// The token with which the request began, until it has been refused.
    first_token: Option<HeaderValue>,
}

impl<'a> EndpointRotation<'a> {
    fn endpoint(&mut self) -> &'a str {
        let endpoints = &self.target.endpoints;
        let endpoint = &endpoints[self.next % endpoints.len()];
        self.next = self.next.wrapping_add(1);
        self.remaining -= 1;
        endpoint
    }

    /// Returns whether the request should be sent again: once with a new token, or to an endpoint that it has not
    /// tried. Counts the retries of the second kind.
    async fn should_retry(&mut self, failure: Option<&Failure>) -> bool {
        let Some(failure) = failure else {
            return false;
        };
        if failure.kind == "status 401"
            && let Some(refused) = self.first_token.take()
        {
            self.remaining += 1;
            return self.target.connection.replace_token(&refused).await;
        }

        let again = self.remaining > 0 && failure.is_retryable;
        if again {
            self.target.traffic.retries.fetch_add(1, Relaxed);
        }
        again
    }
}

/// Sends a request and treats any status other than 2xx as a failure.
async fn send(request: RequestBuilder) -> Result<Response, Failure> {
    let answer = request.send().await?;
    let status = answer.status();
    match status.as_u16() {
        200..=299 => Ok(answer),
        502..=504 => Err(Failure::retryable(format!("status {}", status.as_u16()))),
        code => Err(Failure::new(format!("status {code}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_passwords_are_redacted() {
        for (url, expected) in [
            ("http://image:9292", "http://image:9292"),
            ("https://operator:secret@image/v2/", "https://image/v2"),
            ("http://operator:secret@image:many", "no URL"),
        ] {
            assert_eq!(redact_url(url), expected);
        }
        let wrong = Target::new(Connection::anonymous(
            "http://operator:secret@image:many".to_owned(),
        ));
        let error = format!("{:#}", wrong.err().unwrap());
        assert_eq!(error, "endpoint 1: invalid port number");
    }
}
