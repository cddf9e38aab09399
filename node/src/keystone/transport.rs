//! One call to a service of the cloud: in its turn, tried again where that can do no harm, with an
//! answer of bounded size. The caller bounds its time.

use std::{path::PathBuf, time::Duration};

use bytes::{Bytes, BytesMut};
use glimpse_tls::Trust;
use http::{HeaderMap, StatusCode};
use reqwest::{Method, RequestBuilder};
use tokio::sync::Semaphore;

use super::{Error, SetupError};
use crate::outbound::chain;

/// Before the second attempt; doubled for each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Where a service is, and how it is called.
pub(crate) struct Reach<'a> {
    /// The section of the configuration that says so.
    pub(crate) section: &'static str,
    /// What every path is put behind.
    pub(crate) base: String,
    /// Whether it speaks plain HTTP: then what the system trusts is neither needed nor read.
    pub(crate) plain: bool,
    /// Who signs the service's certificate, PEM; `None`: whom the system trusts.
    pub(crate) cafile: Option<&'a PathBuf>,
    /// This node's certificate for it and its key, PEM.
    pub(crate) identity: Option<(&'a PathBuf, &'a PathBuf)>,
    /// Take any certificate.
    pub(crate) insecure: bool,
    /// How long a connection may take to come about.
    pub(crate) connect_timeout: Duration,
    /// Attempts after the first.
    pub(crate) retries: u32,
    /// Calls at once.
    pub(crate) concurrent_calls: usize,
    /// Bytes of an answer at most.
    pub(crate) answer_size: usize,
}

/// What the service answered.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Unreachable(String),
    #[error("with more than {0} bytes")]
    TooLong(usize),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unreachable(cause) => Self::Unreachable(cause),
            Failure::TooLong(_) => Self::Answer(failure.to_string()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Transport {
    http: reqwest::Client,
    base: String,
    turns: Semaphore,
    retries: u32,
    answer_bytes: usize,
}

impl Transport {
    pub(crate) fn new(reach: Reach<'_>) -> Result<Self, SetupError> {
        let failed = |key, cause| SetupError {
            section: reach.section,
            key,
            cause,
        };
        let trust = match reach.cafile {
            None if reach.plain => Trust::Nothing,
            cafile => Trust::new(cafile.map(PathBuf::as_path), reach.insecure),
        };
        let identity = reach
            .identity
            .map(|(cert, key)| (cert.as_path(), key.as_path()));
        let tls = glimpse_tls::client_config(trust, identity).map_err(|error| match error {
            glimpse_tls::Error::Trust(cause) => failed("cafile", cause),
            glimpse_tls::Error::Certificate(cause) => failed("certfile", cause),
            glimpse_tls::Error::Key(cause) => failed("keyfile", cause),
        })?;
        let http = reqwest::Client::builder()
            .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
            // A redirect would take tokens elsewhere.
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .connect_timeout(reach.connect_timeout)
            .tls_backend_preconfigured(tls)
            .build();
        Ok(Self {
            http: http.map_err(|error| failed("cafile", error.to_string()))?,
            turns: Semaphore::new(reach.concurrent_calls.min(Semaphore::MAX_PERMITS)),
            retries: reach.retries,
            answer_bytes: reach.answer_size,
            base: reach.base,
        })
    }

    /// The beginning of a request to `path`, which begins with a slash.
    pub(crate) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Sends what `make` makes, again after a failure that is likely to pass.
    ///
    /// Every call that this node makes may be made twice.
    pub(crate) async fn call(&self, make: impl Fn() -> RequestBuilder) -> Result<Answer, Failure> {
        let turn = self.turns.acquire().await;
        let _turn = turn.map_err(|error| Failure::Unreachable(error.to_string()))?;
        let mut pause = FIRST_PAUSE;
        for _ in 0..self.retries {
            match self.attempt(make()).await {
                Err(Failure::Unreachable(_)) => {}
                Ok(answer) if passes(answer.status) => {}
                done => return done,
            }
            tokio::time::sleep(pause).await;
            pause = pause.saturating_mul(2);
        }
        self.attempt(make()).await
    }

    async fn attempt(&self, request: RequestBuilder) -> Result<Answer, Failure> {
        let mut response = request.send().await.map_err(failed)?;
        let mut body = BytesMut::new();
        while let Some(piece) = response.chunk().await.map_err(failed)? {
            if body.len() + piece.len() > self.answer_bytes {
                return Err(Failure::TooLong(self.answer_bytes));
            }
            body.extend_from_slice(&piece);
        }
        Ok(Answer {
            status: response.status(),
            headers: std::mem::take(response.headers_mut()),
            body: body.freeze(),
        })
    }
}

/// Whether what answers so may do better in a moment.
fn passes(status: StatusCode) -> bool {
    matches!(status.as_u16(), 502..=504)
}

/// Without the URL, which the configuration has.
fn failed(error: reqwest::Error) -> Failure {
    Failure::Unreachable(chain(error))
}
