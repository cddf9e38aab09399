//! An image service as its clients see it: one or several endpoints, of which the next is asked where one does not answer.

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

use super::request::{Failure, Image, Traffic, Watch};

/// Bytes of a short answer at most.
const ANSWER: usize = 64 << 20;

/// Where the service is, and who asks it.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Address {
    /// An endpoint of the Image API; several are asked by turns, as by a balancer
    #[arg(long = "endpoint", value_name = "URL", required = true)]
    pub(crate) endpoints: Vec<String>,
    /// Sent as X-Auth-Token; else that of the variable OS_TOKEN, else none
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// Authority of the certificates of endpoints and metrics, in PEM form; else those of the system
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_cert: Option<PathBuf>,
}

impl Address {
    /// One endpoint that wants no token.
    pub(crate) fn of(endpoint: String) -> Self {
        Self {
            endpoints: vec![endpoint],
            token: Some(String::new()),
            ca_cert: None,
        }
    }

    /// What speaks to servers at these URLs.
    pub(crate) fn client(&self, urls: &[String]) -> Result<ClientBuilder> {
        glimpse_node::tls::use_ring();
        let builder = Client::builder()
            .user_agent(concat!("glimpse-bench/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .http1_only()
            // Sooner than servers do it, whose end might meet a request that is on its way.
            .pool_idle_timeout(Duration::from_secs(5))
            .connect_timeout(Duration::from_secs(5));
        Ok(if let Some(path) = &self.ca_cert {
            let text = glimpse_text::read_pem(path).with_context(|| path.display().to_string())?;
            builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(text.as_bytes())?)
        } else if urls.iter().all(|url| url.starts_with("http:")) {
            // The system's are neither needed nor read.
            builder.tls_certs_only([])
        } else {
            builder
        })
    }
}

/// A URL for people to read: without the user and password that may be in it.
pub(crate) fn shown(url: &str) -> String {
    let Ok(mut url) = Url::parse(url) else {
        return "no URL".to_owned();
    };
    // An error says that such a URL has neither.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    url.as_str().trim_end_matches('/').to_owned()
}

/// The service.
pub(crate) struct Target {
    client: Client,
    endpoints: Vec<String>,
    turn: AtomicUsize,
    pub(crate) traffic: Traffic,
}

impl Target {
    /// Connects to nobody yet.
    pub(crate) fn new(address: &Address) -> Result<Self> {
        let mut headers = HeaderMap::new();
        let token = address.token.clone();
        let token = token.or_else(|| std::env::var("OS_TOKEN").ok());
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            let mut token = HeaderValue::from_str(&token).context("the token")?;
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
            turn: AtomicUsize::new(0),
            traffic: Traffic::default(),
        })
    }

    /// How many endpoints there are.
    pub(crate) fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    /// Whether this endpoint answers the Image API.
    pub(crate) async fn answers(&self, endpoint: usize) -> bool {
        let url = format!("{}/v2/images?limit=1", self.endpoints[endpoint]);
        let answer = self.client.get(url).timeout(Duration::from_secs(5));
        answer
            .send()
            .await
            .is_ok_and(|answer| answer.status() == 200)
    }

    /// Endpoints for one request, from the next one on.
    fn turns(&self) -> Turns<'_> {
        Turns {
            target: self,
            next: self.turn.fetch_add(1, Relaxed),
            left: self.endpoints.len(),
        }
    }

    /// A call with a short answer; without one it is null.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let mut turns = self.turns();
        loop {
            let url = format!("{}{path}", turns.endpoint());
            let done = self.call_at(method.clone(), url, body).await;
            if !turns.go_on(&done) {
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
        let kind = match method == Method::PATCH {
            true => "application/openstack-images-v2.1-json-patch",
            false => "application/json",
        };
        let mut request = self.client.request(method, url);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, kind).body(body.to_string());
        }
        let mut answer = send(request).await?;
        let mut text = Vec::new();
        while let Some(piece) = answer.chunk().await? {
            text.extend_from_slice(&piece);
            if text.len() > ANSWER {
                return Err(Failure::new("endless answer"));
            }
        }
        match text.is_empty() {
            true => Ok(Value::Null),
            false => serde_json::from_slice(&text).map_err(|_| Failure::new("no JSON")),
        }
    }

    /// Uploads an image's content.
    pub(crate) async fn upload(&self, image: &Image) -> Result<(), Failure> {
        let mut turns = self.turns();
        loop {
            let url = format!("{}/v2/images/{}/file", turns.endpoint(), image.id);
            let sent = Arc::clone(&self.traffic.sent);
            let body = image.content.body(0..image.size, sent);
            let request = self.client.put(url).body(Body::wrap(body));
            let request = request.header(CONTENT_TYPE, "application/octet-stream");
            let done = send(request).await;
            if !turns.go_on(&done) {
                return done.map(drop);
            }
        }
    }

    /// Reads a part of an image (offset and length), or all of it as a request without a range does, and checks each byte.
    pub(crate) async fn read(
        &self,
        image: &Image,
        part: Option<(u64, u64)>,
        watch: &mut Watch,
    ) -> Result<(), Failure> {
        let mut turns = self.turns();
        loop {
            let url = format!("{}/v2/images/{}/file", turns.endpoint(), image.id);
            let done = self.read_at(url, image, part, watch).await;
            if !turns.go_on(&done) {
                return done;
            }
        }
    }

    async fn read_at(
        &self,
        url: String,
        image: &Image,
        part: Option<(u64, u64)>,
        watch: &mut Watch,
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
        let (mut got, mut wrong) = (0, 0);
        while let Some(piece) = answer.chunk().await? {
            wrong += image.content.wrong(offset + got, &piece);
            got += piece.len() as u64;
            watch.saw(got);
            self.traffic.received.fetch_add(piece.len() as u64, Relaxed);
            // What is too much is wrong, too.
            if got > length {
                wrong += got - length;
                break;
            }
        }
        self.traffic.wrong.fetch_add(wrong, Relaxed);
        match (wrong, got < length) {
            (0, false) => Ok(()),
            (0, true) => Err(Failure::elsewhere("short answer")),
            _ => Err(Failure::new("wrong bytes")),
        }
    }

    /// Says what is wrong with the address before anything else is tried.
    pub(crate) async fn greet(&self) -> Result<()> {
        for (number, endpoint) in self.endpoints.iter().enumerate() {
            let answer = self.client.get(format!("{endpoint}/v2/images?limit=1"));
            let answer = answer.timeout(Duration::from_secs(20)).send().await;
            let status = answer
                .with_context(|| format!("endpoint {}", number + 1))?
                .status();
            if status != StatusCode::OK {
                bail!("{}/v2/images answers {status}", shown(endpoint));
            }
        }
        Ok(())
    }
}

/// See [`Target::turns`].
struct Turns<'a> {
    target: &'a Target,
    next: usize,
    left: usize,
}

impl<'a> Turns<'a> {
    fn endpoint(&mut self) -> &'a str {
        let endpoints = &self.target.endpoints;
        let endpoint = &endpoints[self.next % endpoints.len()];
        self.next = self.next.wrapping_add(1);
        self.left -= 1;
        endpoint
    }

    /// Whether the next endpoint is to be asked after that.
    fn go_on<T>(&self, done: &Result<T, Failure>) -> bool {
        let again = self.left > 0 && done.as_ref().is_err_and(|failure| failure.elsewhere);
        if again {
            self.target.traffic.retries.fetch_add(1, Relaxed);
        }
        again
    }
}

/// Sends it; only an answer that is a success is one.
async fn send(request: RequestBuilder) -> Result<Response, Failure> {
    let answer = request.send().await?;
    let status = answer.status();
    match status.as_u16() {
        200..=299 => Ok(answer),
        502..=504 => Err(Failure::elsewhere(format!("status {}", status.as_u16()))),
        code => Err(Failure::new(format!("status {code}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_of_a_url_is_shown() {
        for (url, expected) in [
            ("http://image:9292", "http://image:9292"),
            ("https://operator:secret@image/v2/", "https://image/v2"),
            ("http://operator:secret@image:many", "no URL"),
        ] {
            assert_eq!(shown(url), expected);
        }
        let wrong = Target::new(&Address::of("http://operator:secret@image:many".to_owned()));
        let error = format!("{:#}", wrong.err().unwrap());
        assert_eq!(error, "endpoint 1: invalid port number");
    }
}
