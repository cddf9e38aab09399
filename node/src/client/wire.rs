//! HTTP as a cloud wants it: whom to trust, and answers of bounded size within a bounded time.

use std::{path::PathBuf, time::Duration};

use glimpse_tls::Trust;
use http::{HeaderMap, StatusCode};
use reqwest::{Method, RequestBuilder};

use super::cloud::Cloud;
use crate::outbound::chain;

/// For a connection, and for a whole answer that is no image data.
const CONNECT: Duration = Duration::from_secs(20);
const ANSWER: Duration = Duration::from_secs(60);

/// Bytes of such an answer at most.
const ANSWER_BYTES: usize = 64 << 20;

/// What a server answered.
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

/// The value of a header, if it is there and is text.
pub(crate) fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// What becomes of a connection whose server takes nothing of what is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stalls {
    /// It is cut after a minute.
    Cut,
    /// The caller knows how long that may take, and watches it.
    Watched,
}

pub(super) struct Wire(reqwest::Client);

impl Wire {
    /// For requests to the server of this URL.
    pub(super) fn new(cloud: &Cloud, url: &str, stalls: Stalls) -> Result<Self, String> {
        let file = |key: &str| cloud.text(&[key]).map(expand_home);
        let (ca_file, certificate, key) = (file("cacert"), file("cert"), file("key"));
        let insecure = cloud.says("insecure", true) || cloud.says("verify", false);
        let trust = match url.starts_with("https://") {
            true => Trust::new(ca_file.as_deref(), insecure),
            false => Trust::Nothing,
        };
        // Without `key`, the certificate's file holds the key too.
        let identity = certificate.as_deref();
        let identity = identity.map(|path| (path, key.as_deref().unwrap_or(path)));
        let tls = glimpse_tls::client_config(trust, identity).map_err(|cause| cause.to_string())?;
        let builder = reqwest::Client::builder()
            .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
            // A redirect would take the token elsewhere.
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT)
            .tls_backend_preconfigured(tls)
            // A peer that is gone without a word.
            .tcp_user_timeout((stalls == Stalls::Cut).then_some(ANSWER));
        builder.build().map(Self).map_err(chain)
    }

    pub(super) fn request(&self, method: Method, url: &str) -> RequestBuilder {
        self.0
            .request(method, url)
            .header("accept", "application/json")
    }

    /// Sends what brings a short answer, and reads it.
    pub(super) async fn send(&self, request: RequestBuilder) -> Result<Answer, String> {
        let response = Self::short(request).send().await.map_err(failed)?;
        read_answer(response).await
    }

    /// Bounds the time of a request whose answer is short.
    pub(super) fn short(request: RequestBuilder) -> RequestBuilder {
        request.timeout(ANSWER)
    }
}

/// Reads the answer to its end.
pub(crate) async fn read_answer(mut response: reqwest::Response) -> Result<Answer, String> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(failed)? {
        if body.len() + piece.len() > ANSWER_BYTES {
            return Err(format!("an answer is larger than {ANSWER_BYTES} bytes"));
        }
        body.extend_from_slice(&piece);
    }
    Ok(Answer {
        status: response.status(),
        headers: std::mem::take(response.headers_mut()),
        body,
    })
}

/// Which server, and all causes; nothing else of the URL, which may have secrets.
pub(crate) fn failed(error: reqwest::Error) -> String {
    let server = error.url().map(|url| url.origin().ascii_serialization());
    match server {
        Some(server) => format!("{server}: {}", chain(error)),
        None => chain(error),
    }
}

fn expand_home(path: &str) -> PathBuf {
    match path.strip_prefix("~/") {
        Some(rest) => std::env::home_dir().unwrap_or_default().join(rest),
        None => PathBuf::from(path),
    }
}
