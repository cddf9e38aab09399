//! The HTTP client for the service under test. It spreads requests over the endpoints round-robin, and fails over to
//! the next endpoint when one is unavailable.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use reqwest::{
    Body, Client, ClientBuilder, Method, RequestBuilder, Response, StatusCode, Url,
    header::{CONTENT_TYPE, HeaderMap, HeaderValue, RANGE},
};
use serde_json::Value;

use super::request::{Failure, Image, RequestTimings, Traffic};

/// Maximum size of a JSON response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The endpoints of the service, and the credentials for it.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Address {
    /// Image API URL. If repeated, the endpoints are used in turn, as by a load balancer
    #[arg(long = "endpoint", value_name = "URL", required = true)]
    pub(crate) endpoints: Vec<String>,
    /// Token to send as X-Auth-Token [default: OS_TOKEN, if set]
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// PEM file of CA certificates for the endpoints and metrics URLs [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_cert: Option<PathBuf>,
}

impl Address {
    /// Returns the address of a single endpoint that needs no token.
    pub(crate) fn from_endpoint(endpoint: String) -> Self {
        Self {
            endpoints: vec![endpoint],
            token: Some(String::new()),
            ca_cert: None,
        }
    }

    /// Returns an HTTP client builder configured for the servers at `urls`.
    pub(crate) fn client(&self, urls: &[String]) -> Result<ClientBuilder> {
        glimpse_host::tls::use_ring();
        let builder = Client::builder()
            .user_agent(concat!("glimpse-bench/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .http1_only()
            // Close idle connections before the server does. Otherwise its close could race with a new request.
            .pool_idle_timeout(Duration::from_secs(5))
            .connect_timeout(Duration::from_secs(5));
        Ok(if let Some(path) = &self.ca_cert {
            let text = glimpse_text::read_pem(path).with_context(|| path.display().to_string())?;
            builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(text.as_bytes())?)
        } else if urls.iter().all(|url| url.starts_with("http:")) {
            // Plain HTTP needs no certificates, so skip loading the system's.
            builder.tls_certs_only([])
        } else {
            builder
        })
    }
}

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
    endpoints: Vec<String>,
    next_endpoint: AtomicUsize,
    pub(crate) traffic: Traffic,
}

impl Target {
    /// Creates the client without opening any connection.
    pub(crate) fn new(address: &Address) -> Result<Self> {
        let mut headers = HeaderMap::new();
        let token = address.token.clone();
        let token = token.or_else(|| std::env::var("OS_TOKEN").ok());
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            let mut token = HeaderValue::from_str(&token).context("invalid token")?;
            token.set_sensitive(true);
            headers.insert("x-auth-token", token);
        }
        let client = address.client(&address.endpoints)?.default_headers(headers);
        let mut endpoints = Vec::new();
        for (number, text) in address.endpoints.iter().enumerate() {
            Url::parse(text).with_context(|| format!("endpoint {}", number + 1))?;
            let root = text.trim_end_matches('/');
            endpoints.push(root.strip_suffix("/v2").unwrap_or(root).to_owned());
        }
        Ok(Self {
            client: client.build()?,
            endpoints,
            next_endpoint: AtomicUsize::new(0),
            traffic: Traffic::default(),
        })
    }

    /// Returns the number of endpoints.
    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns whether the given endpoint responds to an image list request with status 200.
    pub(crate) async fn is_responding(&self, endpoint: usize) -> bool {
        let url = format!("{}/v2/images?limit=1", self.endpoints[endpoint]);
        let answer = self.client.get(url).timeout(Duration::from_secs(5));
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
            if !turns.should_retry(&done) {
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
        let mut request = self.client.request(method, url);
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
    pub(crate) async fn upload(&self, image: &Image) -> Result<(), Failure> {
        let mut turns = self.rotation();
        loop {
            let url = format!("{}/v2/images/{}/file", turns.endpoint(), image.id);
            let sent = Arc::clone(&self.traffic.sent);
            let body = image.content.body(0..image.size, sent);
            let request = self.client.put(url).body(Body::wrap(body));
            let request = request.header(CONTENT_TYPE, "application/octet-stream");
            let done = send(request).await;
            if !turns.should_retry(&done) {
                return done.map(drop);
            }
        }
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
            if !turns.should_retry(&done) {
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
        let mut request = self.client.get(url);
        if part.is_some() {
            request = request.header(RANGE, format!("bytes={offset}-{}", offset + length - 1));
        }
        let mut answer = send(request).await?;
        if part.is_some() && answer.status() != StatusCode::PARTIAL_CONTENT {
            return Err(Failure::new("range ignored"));
        }
        let mut got = 0;
        let mut wrong = 0;
        while let Some(piece) = answer.chunk().await? {
            wrong += image.content.count_mismatches(offset + got, &piece);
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
            let answer = self.client.get(format!("{endpoint}/v2/images?limit=1"));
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
}

impl<'a> EndpointRotation<'a> {
    fn endpoint(&mut self) -> &'a str {
        let endpoints = &self.target.endpoints;
        let endpoint = &endpoints[self.next % endpoints.len()];
        self.next = self.next.wrapping_add(1);
        self.remaining -= 1;
        endpoint
    }

    /// Returns whether the request should be retried at the next endpoint, and counts the retry if so.
    fn should_retry<T>(&self, done: &Result<T, Failure>) -> bool {
        let again = self.remaining > 0 && done.as_ref().is_err_and(|failure| failure.is_retryable);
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
        let wrong = Target::new(&Address::from_endpoint(
            "http://operator:secret@image:many".to_owned(),
        ));
        let error = format!("{:#}", wrong.err().unwrap());
        assert_eq!(error, "endpoint 1: invalid port number");
    }
}
