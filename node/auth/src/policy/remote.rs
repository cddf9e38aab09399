//! Remote policy checks (`http:` and `https:`), which hold only if the server responds with `True`.
//!
//! A rule is first evaluated without remote calls. If that leaves it undecided, it is evaluated again with them. Each
//! call blocks its thread for at most `auth.remote.timeout`, after Tokio has moved the thread's other tasks elsewhere.
//! A server that fails or times out leaves the check undecided, which denies access even under a `not`.

use std::{sync::OnceLock, time::Duration};

use anyhow::{anyhow, bail};
use glimpse_base::{
    http_client::{self, Proxies},
    tls::Trust,
};
use glimpse_config::{RemoteConfig, RemoteContent};
use moka::{policy::EvictionPolicy, sync::Cache};
use prometheus_client::metrics::counter::Counter;
use reqwest::{Client, Url, header::CONTENT_TYPE};
use serde_json::{Map, Value, json};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    time::timeout,
};

use super::check::{Attribute, EvalContext, image_attribute_text};
use crate::encoding::url_encode;

/// How long a policy server is not called after it timed out. Listing images makes one call per image, and would
/// otherwise wait for the timeout each time.
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum number of timed-out servers that are tracked.
const MAX_TIMED_OUT_SERVERS: u64 = 64;

/// Reading a response stops once it exceeds this many bytes; `True` needs only 4.
const MAX_RESPONSE_BYTES: usize = 64;

/// The HTTP client for remote policy checks.
#[derive(Debug)]
pub struct RemoteChecker {
    /// Built on first use, because it reads all of the system's CA certificates and few policies have remote checks.
    client: OnceLock<Result<Client, String>>,
    config: RemoteConfig,
    permits: Semaphore,
    /// The servers that are in backoff after a timeout, as `host:port`.
    timed_out: Cache<String, ()>,
    failures: Counter,
}

impl RemoteChecker {
    /// Creates the checker. Failed calls are counted in `failures`.
    ///
    /// # Errors
    /// Fails if a certificate or private key is unusable. The message names the configuration key.
    pub fn new(config: &RemoteConfig, failures: Counter) -> Result<Self, String> {
        glimpse_base::tls::install_provider();
        let checker = Self {
            client: OnceLock::new(),
            permits: Semaphore::new(config.concurrency.min(Semaphore::MAX_PERMITS)),
            config: config.clone(),
            timed_out: Cache::builder()
                .max_capacity(MAX_TIMED_OUT_SERVERS)
                .eviction_policy(EvictionPolicy::lru())
                .time_to_live(TIMEOUT_BACKOFF)
                .build(),
            failures,
        };

        // An unusable file must be reported at the start.
        if config.ssl_ca_crt_file.is_some() || config.ssl_client_crt_file.is_some() {
            checker.client().map_err(|error| error.to_string())?;
        }
        Ok(checker)
    }

    fn client(&self) -> anyhow::Result<&Client> {
        let build = || build_remote_policy_client(&self.config).map_err(|error| error.to_string());
        let built = self.client.get_or_init(build).as_ref();
        built.map_err(|error| anyhow!("{error}"))
    }

    /// Returns whether the server responds with `True`, or `None` if the call fails or times out.
    pub(super) fn evaluate(&self, url: &str, eval: &EvalContext<'_>) -> Option<bool> {
        let result = self.query_server(url, eval);
        if let Err(cause) = &result {
            self.failures.inc();
            tracing::warn!(
                rule = eval.rule,
                %cause,
                "a remote policy check failed; denying access"
            );
        }
        result.ok()
    }

    fn query_server(&self, url: &str, eval: &EvalContext<'_>) -> anyhow::Result<bool> {
        let url = Url::parse(url)?;
        let host = format!(
            "{}:{}",
            url.host_str().unwrap_or_default(),
            url.port_or_known_default().unwrap_or_default()
        );
        if self.timed_out.contains_key(&host) {
            bail!("{host} was skipped because it timed out recently");
        }
        let handle = Handle::try_current()?;
        if handle.runtime_flavor() == RuntimeFlavor::CurrentThread {
            bail!("remote checks need a multi-threaded runtime");
        }
        let exchange = timeout(self.config.timeout, self.post_request(url, eval));
        let Ok(text) = tokio::task::block_in_place(|| handle.block_on(exchange)) else {
            self.timed_out.insert(host.clone(), ());
            bail!("{host}: the request timed out (auth.remote.timeout)");
        };
        Ok(text?.trim_matches('"') == "True")
    }

    async fn post_request(&self, url: Url, eval: &EvalContext<'_>) -> anyhow::Result<String> {
        let describe = |error| anyhow!(http_client::format_request_error(error));
        // The wait for a permit counts towards the timeout.
        let _permit = self.permits.acquire().await?;
        let (kind, body) = self.request_body(eval);
        let request = self
            .client()?
            .post(url)
            .header(CONTENT_TYPE, kind)
            .body(body);
        let mut response = request.send().await.map_err(describe)?;
        if !response.status().is_success() {
            bail!("the server returned {}", response.status());
        }
        let mut received = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(describe)? {
            received.extend_from_slice(&chunk);
            if received.len() > MAX_RESPONSE_BYTES {
                // A response this long cannot be `True`.
                break;
            }
        }
        Ok(String::from_utf8_lossy(&received).into_owned())
    }

    /// Builds the content type and body of the request as Glance does: the rule, the target and the credentials, each
    /// as JSON, in a form or in a single object.
    fn request_body(&self, eval: &EvalContext<'_>) -> (&'static str, String) {
        let parts = [
            ("rule", Value::from(eval.rule)),
            ("target", policy_target_json(eval)),
            ("credentials", policy_credentials_json(eval)),
        ];
        match self.config.content_type {
            RemoteContent::Json => ("application/json", Value::from_iter(parts).to_string()),
            RemoteContent::Form => {
                let pairs =
                    parts.map(|(name, value)| format!("{name}={}", url_encode(&value.to_string())));
                ("application/x-www-form-urlencoded", pairs.join("&"))
            }
        }
    }
}

fn policy_credentials_json(eval: &EvalContext<'_>) -> Value {
    let context = eval.context;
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

fn policy_target_json(eval: &EvalContext<'_>) -> Value {
    let target = eval.target;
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
            all.entry(name)
                .or_insert(json!(image_attribute_text(image, name)));
        }
    }
    Value::Object(all)
}

fn build_remote_policy_client(config: &RemoteConfig) -> anyhow::Result<Client> {
    let insecure = !config.ssl_verify_server_crt;
    let trust = Trust::new(config.ssl_ca_crt_file.as_deref(), insecure);
    let certificate = config.ssl_client_crt_file.as_deref();
    let identity = certificate.zip(config.ssl_client_key_file.as_deref());
    let tls = glimpse_base::tls::client_config_or_plain(trust, identity).map_err(|cause| {
        let key = match cause {
            glimpse_base::tls::Error::Trust(_) => "ssl_ca_crt_file",
            glimpse_base::tls::Error::Certificate(_) => "ssl_client_crt_file",
            glimpse_base::tls::Error::Key(_) => "ssl_client_key_file",
        };
        anyhow!("auth.remote.{key}: {cause}")
    })?;
    // The caller's details must reach only the server that the rule names.
    http_client::builder(tls, Proxies::Explicit)
        .build()
        .map_err(|cause| anyhow!("auth.remote: {cause}"))
}
