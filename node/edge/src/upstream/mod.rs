//! The edge's connection to its upstream. Each request goes to the first reachable address. If no address is reachable,
//! the edge is offline.

mod endpoint;
mod link;
mod response_body;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use glimpse_config::{EdgeConfig, trust};
use glimpse_host::metrics::Metrics;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tokio::{sync::watch, time::Instant};

use crate::Failure;

pub(crate) use self::link::Priority;
pub(crate) use self::{
    endpoint::{Endpoint, Lane, Progress},
    link::{Link, Turn},
    response_body::Answer,
};

/// Whether the upstream is reachable, and when that changed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Reach {
    /// When the upstream became unreachable, or `None` if it is reachable.
    pub(crate) cut: Option<Instant>,
    /// When the upstream last became reachable again.
    pub(crate) returned: Option<Instant>,
}

/// The upstream's addresses in order of preference, and the link that they share.
pub(crate) struct Upstream {
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    pub(crate) link: Arc<Link>,
    via: HeaderValue,
    reach: watch::Sender<Reach>,
}

impl Upstream {
    /// Creates the upstream without contacting it. Every address is initially assumed to be up.
    pub(crate) fn new(
        config: &EdgeConfig,
        pseudonym: &str,
        metrics: &Metrics,
    ) -> Result<Self, String> {
        let link = Link::new(&config.link, metrics.edge_link.clone());
        let tls = trust(config)?;
        let urls = std::iter::once(&config.upstream).chain(&config.fallbacks);
        let endpoints = urls.map(|url| Endpoint::upstream(url, tls.clone(), config, &link));
        Ok(Self {
            endpoints: endpoints.collect::<Result<_, _>>()?,
            link,
            via: HeaderValue::try_from(format!("1.1 {pseudonym}")).map_err(|e| e.to_string())?,
            reach: watch::Sender::default(),
        })
    }

    /// Returns the entry that this edge adds to `Via`.
    pub(crate) fn via(&self) -> HeaderValue {
        self.via.clone()
    }

    /// Returns the last known reachability of the upstream.
    pub(crate) fn reach(&self) -> Reach {
        *self.reach.borrow()
    }

    /// Returns true if the edge is offline, which means that no upstream address is reachable.
    pub(crate) fn is_cut(&self) -> bool {
        self.reach().cut.is_some()
    }

    /// Waits until at least one upstream address is reachable.
    pub(crate) async fn connected(&self) {
        drop(
            self.reach
                .subscribe()
                .wait_for(|now| now.cut.is_none())
                .await,
        );
    }

    /// Sends a request that the edge makes itself, as opposed to a proxied one.
    pub(crate) async fn ask(
        &self,
        make: impl Fn() -> Request<Body>,
    ) -> Result<Response<Answer>, Failure> {
        let response = self.send(make, Lane::Own).await?;
        // The response may come from a load balancer whose backends are all down.
        if endpoint::says_away(response.status()) {
            for endpoint in self.endpoints.iter().filter(|one| one.is_up()) {
                self.look(endpoint).await;
            }
            if self.is_cut() {
                return Err(Failure::CutOff);
            }
        }
        Ok(response)
    }

    /// Sends a request and returns the body of a 200 response, which may be at most `most` bytes long. Any other status
    /// is an error.
    pub(crate) async fn get(
        &self,
        make: impl Fn() -> Request<Body>,
        most: usize,
    ) -> Result<Bytes, Failure> {
        let response = self.ask(make).await?;
        match response.status() {
            StatusCode::OK => response.into_body().whole(most).await,
            other => Err(Failure::Refused(other)),
        }
    }

    /// Sends a request to the first reachable address. Retries, possibly at the next address, only if that cannot
    /// repeat a side effect (RFC 9110 9.2.2).
    pub(crate) async fn send(
        &self,
        make: impl Fn() -> Request<Body>,
        lane: Lane<'_>,
    ) -> Result<Response<Answer>, Failure> {
        let mut tries = 0..self.endpoints.len();
        loop {
            let mut up = self.endpoints.iter().filter(|endpoint| endpoint.is_up());
            let Some(endpoint) = up.next() else {
                self.take_stock();
                return Err(Failure::CutOff);
            };
            let mut request = make();
            request.headers_mut().append(header::VIA, self.via());
            let is_harmless =
                request.method().is_safe() && http_body::Body::is_end_stream(request.body());
            let failed = match endpoint.send(request, lane).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            self.look(endpoint).await;
            let may_repeat = failed.unsent || (is_harmless && failed.cause != Failure::Silent);
            if !may_repeat {
                return Err(failed.cause);
            }
            if tries.next().is_none() && !self.is_cut() {
                return Err(failed.cause);
            }
        }
    }

    /// Checks the health of one address and updates the edge's offline state. Returns the probe's response if this call
    /// sent a probe and it succeeded.
    pub(crate) async fn look(&self, endpoint: &Arc<Endpoint>) -> Option<Response<Bytes>> {
        let said = endpoint.look(Some(self.via())).await;
        self.take_stock();
        said
    }

    fn take_stock(&self) {
        self.reach.send_if_modified(|reach| {
            let is_cut = !self.endpoints.iter().any(|endpoint| endpoint.is_up());
            match (reach.cut, is_cut) {
                (None, true) => {
                    tracing::warn!("cut off from the upstream: only what is held is served");
                    reach.cut = Some(Instant::now());
                }
                (Some(since), false) => {
                    let seconds = since.elapsed().as_secs();
                    tracing::info!(seconds, "the upstream is back");
                    (reach.cut, reach.returned) = (None, Some(Instant::now()));
                    self.link.begin_anew();
                }
                (None, false) | (Some(_), true) => return false,
            }
            true
        });
    }
}

/// Sleeps for about `edge.health_interval`. The jitter keeps edges that lost the link together from reconnecting
/// together.
pub(crate) async fn pause(config: &EdgeConfig) {
    tokio::time::sleep(config.health_interval.mul_f64(rand::random_range(0.5..1.5))).await;
}
