//! Remote policy checks (`http:` and `https:`), which hold only if the server responds with `True`.
//!
//! A rule is first evaluated without remote calls. If that leaves it undecided, it is evaluated again with them. Each
//! call blocks for at most `auth.remote.timeout`, on a thread whose other tasks have been handed off. A server that
//! fails or times out leaves the check undecided, which denies access even under a `not`.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_config::{RemoteConfig, RemoteContent};
use glimpse_tls::Trust;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use reqwest::{Client, Url, header::CONTENT_TYPE};
use serde_json::{Map, Value, json};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    time::timeout,
};

use super::{
    check::{Attribute, EvalContext, image_value},
    url_encode,
};

/// How long a server is skipped after a timeout. A listing makes one call per image, and would otherwise wait for each.
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum number of timed-out servers that are tracked.
const MAX_TIMED_OUT_SERVERS: usize = 64;

/// Reading a response stops once it exceeds this many bytes; `True` needs only 4.
const MAX_RESPONSE_BYTES: usize = 64;

/// The HTTP client for remote policy checks.
#[derive(Debug)]
pub struct RemoteChecker {
    client: Client,
    config: RemoteConfig,
    permits: Semaphore,
    timed_out: Mutex<HashMap<String, Instant>>,
    failures: Counter,
}

impl RemoteChecker {
    /// Creates the client. Failed calls are counted in `failures`.
    ///
    /// # Errors
    /// Fails if a certificate or private key is unusable. The message names the configuration key.
    pub fn new(config: &RemoteConfig, failures: Counter) -> Result<Self, String> {
        glimpse_host::tls::use_ring();
        Ok(Self {
            client: build_client(config)?,
            permits: Semaphore::new(config.concurrency.min(Semaphore::MAX_PERMITS)),
            config: config.clone(),
            timed_out: Mutex::default(),
            failures,
        })
    }

    /// Returns whether the server responds with `True`, or `None` if the call fails or times out.
    pub(super) fn evaluate(&self, url: &str, question: &EvalContext<'_>) -> Option<bool> {
        let answer = self.attempt(url, question);
        if let Err(cause) = &answer {
            self.failures.inc();
            tracing::warn!(
                rule = question.rule,
                %cause,
                "a server that the policy asks gave no answer: refused"
            );
        }
        answer.ok()
    }

    fn attempt(&self, url: &str, question: &EvalContext<'_>) -> Result<bool, String> {
        let url = Url::parse(url).map_err(|cause| cause.to_string())?;
        let host = format!(
            "{}:{}",
            url.host_str().unwrap_or_default(),
            url.port_or_known_default().unwrap_or_default()
        );
        let now = Instant::now();
        if self
            .timed_out
            .lock()
            .get(&host)
            .is_some_and(|until| *until > now)
        {
            return Err(format!("{host} was late a moment ago"));
        }
        let handle = Handle::try_current().map_err(|cause| cause.to_string())?;
        if handle.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Err("there is no thread to wait on".to_owned());
        }
        let exchange = timeout(self.config.timeout, self.exchange(url, question));
        match tokio::task::block_in_place(|| handle.block_on(exchange)) {
            Ok(Ok(text)) => Ok(text.trim_matches('"') == "True"),
            Ok(Err(cause)) => Err(cause),
            Err(_) => {
                let mut late = self.timed_out.lock();
                late.retain(|_, until| *until > now);
                if late.len() < MAX_TIMED_OUT_SERVERS {
                    late.insert(host.clone(), Instant::now() + TIMEOUT_BACKOFF);
                }
                Err(format!("{host}: no answer in time (auth.remote.timeout)"))
            }
        }
    }

    async fn exchange(&self, url: Url, question: &EvalContext<'_>) -> Result<String, String> {
        let text = |cause: reqwest::Error| cause.without_url().to_string();
        // The wait for a permit counts towards the timeout.
        let turn = self.permits.acquire().await;
        let _turn = turn.map_err(|cause| cause.to_string())?;
        let (kind, body) = self.request_body(question);
        let request = self.client.post(url).header(CONTENT_TYPE, kind).body(body);
        let mut response = request.send().await.map_err(text)?;
        if !response.status().is_success() {
            return Err(format!("it answered {}", response.status()));
        }
        let mut answer = Vec::new();
        while let Some(piece) = response.chunk().await.map_err(text)? {
            answer.extend_from_slice(&piece);
            if answer.len() > MAX_RESPONSE_BYTES {
                // A response this long cannot be `True`.
                break;
            }
        }
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }

    /// Builds the content type and body of the request as Glance does: the rule, the target and the credentials, each
    /// as JSON, in a form or in a single object.
    fn request_body(&self, question: &EvalContext<'_>) -> (&'static str, String) {
        let parts = [
            ("rule", Value::from(question.rule)),
            ("target", target(question)),
            ("credentials", credentials(question)),
        ];
        match self.config.content_type {
            RemoteContent::Json => {
                let parts = parts.map(|(name, value)| (name.to_owned(), value));
                let object = Value::Object(Map::from_iter(parts));
                ("application/json", object.to_string())
            }
            RemoteContent::Form => {
                let pairs =
                    parts.map(|(name, value)| format!("{name}={}", url_encode(&value.to_string())));
                ("application/x-www-form-urlencoded", pairs.join("&"))
            }
        }
    }
}

fn credentials(question: &EvalContext<'_>) -> Value {
    let context = question.context;
    json!({
        "user_id": context.user_id,
        "user_domain_id": context.user_domain_id,
        "project_id": context.project_id,
        "project_domain_id": context.project_domain_id,
        "is_admin_project": !context.outside_admin_project,
        "roles": context.roles,
        "service_roles": context.service_roles,
        "is_admin": context.is_admin,
    })
}

fn target(question: &EvalContext<'_>) -> Value {
    let target = question.target;
    let id = target.id.map(|id| id.to_string());
    let mut all = Map::from_iter([
        ("project_id".to_owned(), json!(target.owner)),
        ("owner".to_owned(), json!(target.owner)),
        ("visibility".to_owned(), json!(target.visibility)),
        ("member_id".to_owned(), json!(target.member_id)),
        ("image_id".to_owned(), json!(id)),
    ]);
    if let Some(image) = target.image {
        let properties = image.attributes.properties.keys().map(String::as_str);
        for name in Attribute::IMAGE_ATTRIBUTES.into_iter().chain(properties) {
            all.entry(name).or_insert(json!(image_value(image, name)));
        }
    }
    Value::Object(all)
}

fn build_client(config: &RemoteConfig) -> Result<Client, String> {
    let insecure = !config.ssl_verify_server_crt;
    let trust = Trust::new(config.ssl_ca_crt_file.as_deref(), insecure);
    let certificate = config.ssl_client_crt_file.as_deref();
    let identity = certificate.zip(config.ssl_client_key_file.as_deref());
    let tls = glimpse_tls::client_config_or_plain(trust, identity).map_err(|cause| {
        let key = match cause {
            glimpse_tls::Error::Trust(_) => "ssl_ca_crt_file",
            glimpse_tls::Error::Certificate(_) => "ssl_client_crt_file",
            glimpse_tls::Error::Key(_) => "ssl_client_key_file",
        };
        format!("auth.remote.{key}: {cause}")
    })?;
    Client::builder()
        .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
        // The caller's details must reach only the server that the operator named.
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .tls_backend_preconfigured(tls)
        .build()
        .map_err(|cause| format!("auth.remote: {cause}"))
}
