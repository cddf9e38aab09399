//! The edge's connection to its upstream. Each request goes to the first reachable address. If no address is reachable,
//! the edge is offline.

mod endpoint;
mod failures;
mod link;
mod pause;
mod rate_meter;
mod response_body;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use glimpse_config::{EdgeConfig, upstream_tls_config};
use http::{HeaderValue, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use self::failures::{Failures, ImageRead};
use crate::{error::EdgeError, metrics::EdgeMetrics};

pub use self::link::{Link, Priority};
pub(crate) use self::{
    endpoint::{Endpoint, PoolKind, UploadProgress},
    link::LinkPermit,
    response_body::{SHORT_BODY, UpstreamBody},
};

/// The number of requests from which the round-trip time is estimated. It must exceed the number that one boot begins
/// with, which all keep the upstream busy.
const TIMED_REQUESTS: usize = 64;

/// Whether the upstream is reachable, and when that changed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reachability {
    /// When the upstream became unreachable, or `None` if it is reachable.
    pub(crate) offline_since: Option<Instant>,
    /// When the upstream last became reachable again.
    pub recovered_at: Option<Instant>,
}

/// The upstream's addresses in order of preference, and the link that they share.
pub struct Upstream {
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    /// What all fetches from the upstream share.
    pub link: Arc<Link>,
    /// The entry that this edge adds to `Via`.
    pub(crate) via: HeaderValue,
    reachability: watch::Sender<Reachability>,
    pub(crate) failures: Failures,
    /// How long the edge's latest own requests waited for the start of their responses, newest first.
    response_times: Mutex<VecDeque<Duration>>,
}

impl Upstream {
    /// Creates the upstream without contacting it. Every address is initially assumed to be up.
    pub(crate) fn new(
        config: &EdgeConfig,
        pseudonym: &str,
        metrics: &EdgeMetrics,
    ) -> anyhow::Result<Self> {
        let link = Link::new(&config.link, metrics.edge_link.clone());
        let tls = upstream_tls_config(config).map_err(anyhow::Error::msg)?;
        let urls = std::iter::once(&config.upstream).chain(&config.fallbacks);
        let endpoints = urls.map(|url| Endpoint::for_upstream(url, tls.clone(), config, &link));
        Ok(Self {
            endpoints: endpoints.collect::<Result<_, _>>()?,
            link,
            via: HeaderValue::try_from(format!("1.1 {pseudonym}"))?,
            reachability: watch::Sender::default(),
            failures: Failures::default(),
            response_times: Mutex::default(),
        })
    }

    /// Returns the last known reachability of the upstream.
    pub fn reachability(&self) -> Reachability {
        *self.reachability.borrow()
    }

    /// Returns a receiver that is notified when the edge goes offline or online.
    pub fn watch_reachability(&self) -> watch::Receiver<Reachability> {
        self.reachability.subscribe()
    }

    /// Returns true if the edge is offline, which means that no upstream address is reachable.
    pub fn is_offline(&self) -> bool {
        self.reachability().offline_since.is_some()
    }

    /// Estimates the round-trip time by the quickest of the latest responses.
    pub fn round_trip_time(&self) -> Option<Duration> {
        self.response_times.lock().iter().min().copied()
    }

    fn record_response_time(&self, time: Duration) {
        let mut times = self.response_times.lock();
        times.truncate(TIMED_REQUESTS - 1);
        times.push_front(time);
    }

    /// Waits until at least one upstream address is reachable.
    pub async fn wait_until_online(&self) {
        let mut changes = self.reachability.subscribe();
        drop(changes.wait_for(|now| now.offline_since.is_none()).await);
    }

    /// Waits for a new response from a healthy address. Unlike [`Self::wait_until_online`], this also waits if the link
    /// has only just failed.
    pub async fn confirm_online(&self) {
        loop {
            for endpoint in self.endpoints.iter().filter(|endpoint| endpoint.is_up()) {
                let began = Instant::now();
                self.check_health(endpoint).await;
                if endpoint.is_up() && endpoint.has_responded_since(began) {
                    return;
                }
            }
            self.update_reachability();
            self.wait_until_online().await;
        }
    }

    /// Sends a request that the edge makes itself, as opposed to a proxied one.
    pub async fn request(
        &self,
        make: impl Fn() -> Request<Body>,
    ) -> Result<Response<UpstreamBody>, EdgeError> {
        let began = Instant::now();
        let response = self.send_with_failover(make, PoolKind::Own).await?;
        self.record_response_time(began.elapsed());

        // The status may come from a load balancer whose backends are all down, so check whether the edge is now
        // offline.
        if endpoint::is_down_status(response.status()) {
            for endpoint in self.endpoints.iter().filter(|endpoint| endpoint.is_up()) {
                self.check_health(endpoint).await;
            }
            if self.is_offline() {
                return Err(EdgeError::Offline);
            }
        }
        Ok(response)
    }

    /// Sends a request that the edge makes itself rather than proxies, and fails unless the status is 200.
    pub async fn request_ok(
        &self,
        make: impl Fn() -> Request<Body>,
    ) -> Result<Response<UpstreamBody>, EdgeError> {
        let response = self.request(make).await?;
        match response.status() {
            StatusCode::OK => Ok(response),
            other => Err(EdgeError::UpstreamStatus(other)),
        }
    }

    /// Sends a request and returns the body of a 200 response, which may be at most `max_bytes` long.
    pub async fn get(
        &self,
        make: impl Fn() -> Request<Body>,
        max_bytes: usize,
    ) -> Result<Bytes, EdgeError> {
        let body = self.request_ok(make).await?.into_body();
        body.read_all(max_bytes).await
    }

    /// Sends a request to the first reachable address. Retries, possibly at the next address, only if that cannot
    /// repeat a side effect (RFC 9110 9.2.2).
    pub(crate) async fn send_with_failover(
        &self,
        make: impl Fn() -> Request<Body>,
        pool: PoolKind<'_>,
    ) -> Result<Response<UpstreamBody>, EdgeError> {
        let mut tries = 0..self.endpoints.len();
        loop {
            let Some(endpoint) = self.endpoints.iter().find(|endpoint| endpoint.is_up()) else {
                self.update_reachability();
                return Err(EdgeError::Offline);
            };
            let mut request = make();
            request.headers_mut().append(header::VIA, self.via.clone());
            let is_harmless =
                request.method().is_safe() && http_body::Body::is_end_stream(request.body());
            let read = ImageRead::of(&request);
            let failed = match endpoint.send(request, pool).await {
                Ok(response) => {
                    if let Some(read) = read {
                        self.failures.record_response(read, &response);
                    }
                    return Ok(response);
                }
                Err(failed) => failed,
            };

            self.check_health(endpoint).await;
            let may_repeat = failed.unsent || (is_harmless && failed.cause != EdgeError::Timeout);
            if !may_repeat || (tries.next().is_none() && !self.is_offline()) {
                if let Some(read) = read {
                    self.failures.record_failure(read, failed.cause.clone());
                }
                return Err(failed.cause);
            }
        }
    }

    /// Checks the health of one address and updates the edge's offline state. Returns the probe's response if this call
    /// sent a probe and it succeeded.
    pub(crate) async fn check_health(&self, endpoint: &Arc<Endpoint>) -> Option<Response<Bytes>> {
        let response = endpoint.check_health(Some(self.via.clone())).await;
        let in_use = self.endpoints.iter().find(|endpoint| endpoint.is_up());
        if let Some(response) = &response
            && in_use.is_some_and(|in_use| Arc::ptr_eq(in_use, endpoint))
        {
            self.failures.record_health_check(response);
        }
        self.update_reachability();
        response
    }

    fn update_reachability(&self) {
        self.reachability.send_if_modified(|reach| {
            let is_offline = !self.endpoints.iter().any(|endpoint| endpoint.is_up());
            match (reach.offline_since, is_offline) {
                (None, true) => {
                    tracing::warn!("the upstream is unreachable; serving only from the cache");
                    reach.offline_since = Some(Instant::now());
                }
                (Some(since), false) => {
                    let seconds = since.elapsed().as_secs();
                    tracing::info!(seconds, "the upstream is reachable again");
                    (reach.offline_since, reach.recovered_at) = (None, Some(Instant::now()));
                    self.link.reset_concurrency();
                    self.failures.forget_reads();
                }
                (None, false) | (Some(_), true) => return false,
            }
            true
        });
    }
}

/// Sleeps for about `edge.health_interval`. The jitter keeps edges that lost the link together from reconnecting
/// together.
pub(crate) async fn sleep_health_interval(config: &EdgeConfig) {
    tokio::time::sleep(config.health_interval.mul_f64(rand::random_range(0.5..1.5))).await;
}
