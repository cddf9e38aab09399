//! Gets one chunk from the other edges or from the upstream. `failover` chooses the requests, and this module makes
//! them. `peer_service` describes what the other edges answer.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::ChunkName;
use glimpse_protocol::{
    batch,
    sharing::{BOOT_WAITING, Referral},
};
use glimpse_sharing::{
    AHEAD_OF, RELAY,
    failover::{self, Failover, Fault, STALL_TIMES, Source, Timing, Transport},
    relay::{Availability, Sink},
    tracker::MAX_REFERRALS,
};
use http::{HeaderValue, Method, Request, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{REFER, TICKET};
use crate::{
    data::{
        FetchMethod, Reader, batches,
        fill::FetchedChunk,
        origin::{self, Fetched},
        site::{self, Site},
    },
    error::EdgeError,
    upstream::{Endpoint, LinkPermit, PoolKind, Priority, SHORT_BODY, UpstreamBody},
};

/// Maximum size in bytes of an owner's list of referrals.
const MAX_REFERRAL_BYTES: usize = 256;

type Outcome = failover::Outcome<Peer, EdgeError>;

/// Another edge.
#[derive(Clone)]
struct Peer {
    endpoint: Arc<Endpoint>,
    /// The upstream's referral to it. An edge of the site needs none.
    referral: Option<Referral>,
}

impl Peer {
    fn in_site(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            referral: None,
        }
    }
}

/// Fetches the chunk at `index`, and passes it on to other edges meanwhile. Only a chunk from a peer is verified.
pub(in crate::data) async fn fetch_chunk(
    reader: &Reader,
    index: u32,
    permit: Option<LinkPermit>,
) -> Result<FetchedChunk, EdgeError> {
    let plane = &reader.plane;
    let is_urgent = reader.priority.is_urgent();
    let upstream_has_ranges = reader.image.fetch_method() != FetchMethod::Whole;
    let timing = Timing {
        check_interval: plane.sharing.history.check_interval(is_urgent),
        stall_time: rand::random_range(STALL_TIMES),
        // Only a boot's reads have permits of their own on the link of a chunk's owner.
        waits_for_link: plane.peers.is_site()
            && (reader.priority != Priority::Boot || !upstream_has_ranges),
        upstream_has_ranges,
        skips_to_upstream: true,
    };
    if is_urgent {
        plane.sharing.sender.delay_prefetches(timing.check_interval);
    }

    let is_own_prefetch = reader.priority == Priority::Prefetch && !reader.for_peer;
    let _prefetch = is_own_prefetch.then(|| plane.sharing.window.begin_prefetch());

    let origins = match plane.peers.site() {
        Some(site) => site_origins(site, reader, index),
        None => vec![Source::Upstream { may_refer: true }],
    };
    let requests = Requests {
        reader,
        index,
        permit: Mutex::new(permit),
        referred_at: Mutex::default(),
        is_from_peers_cache: AtomicBool::new(false),
        verified: Mutex::default(),
    };
    let relay = plane.sharing.open_relay(&reader.image, index);
    let fetched = Failover::new(&requests, relay, timing, origins).run().await;
    let (mut pieces, took) = fetched.map_err(|error| error.unwrap_or(EdgeError::Busy))?;

    // A site's own network is much faster than its link. If its times counted as usual, an owner that fetches a chunk
    // would seem slow, and the chunk would cross the link twice.
    let is_within_site = plane.peers.is_site() && requests.is_from_peers_cache.into_inner();
    if !is_within_site || took > timing.check_interval {
        plane.sharing.history.record_duration(is_urgent, took);
    }

    // The permit has limited this fetch too, so the limit must follow its duration.
    if let Some(began) = requests.referred_at.into_inner() {
        let link = &plane.upstream.link;
        link.adapt_concurrency_to_latency(began.elapsed());
    }

    if let Some((bytes, digest)) = requests.verified.into_inner() {
        let digest = Some(digest);
        return Ok(FetchedChunk { bytes, digest });
    }

    // Each request of this module returns the chunk in one piece.
    let bytes = pieces.pop().ok_or(crate::data::MISSING_CHUNK)?;
    Ok(FetchedChunk {
        bytes,
        digest: None,
    })
}

fn site_origins(site: &Site, reader: &Reader, index: u32) -> Vec<Source<Peer>> {
    // Fetches are only ever delegated to higher-ranked edges, and only once, so two edges never wait for each other.
    let mut owners = Vec::new();
    if !(reader.for_peer || reader.plane.upstream.is_offline()) {
        owners = site.higher_ranked_peers(&reader.image, index);
    }
    let owners = owners.into_iter().map(|endpoint| Source::Owner {
        peer: Peer::in_site(endpoint),
        may_refer: true,
    });
    // Any other edge may still have the chunk, if the image was uploaded through it or it was once the owner.
    let others = [Source::Search, Source::Upstream { may_refer: false }];
    owners.chain(others).collect()
}

struct Requests<'a> {
    reader: &'a Reader,
    index: u32,
    /// The permit for the link, while no request to the upstream has it.
    permit: Mutex<Option<LinkPermit>>,
    /// When the request began that the upstream has answered with referrals, unless it has been asked again since.
    referred_at: Mutex<Option<Instant>>,
    /// True if the chunk has come from a peer that had all of it when it responded.
    is_from_peers_cache: AtomicBool,
    /// The chunk from a peer, and the digest that it has matched.
    verified: Mutex<Option<(Bytes, ChunkName)>>,
}

impl Transport for Requests<'_> {
    type Peer = Peer;
    type Error = EdgeError;

    fn request(
        &self,
        source: Source<Peer>,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> BoxFuture<'_, Outcome> {
        match source {
            Source::Holder(peer) => self.ask_holder(peer, ahead_of, sink).boxed(),
            Source::Owner { peer, may_refer } => self.ask_owner(peer, may_refer, sink).boxed(),
            Source::Search => self.search_site().boxed(),
            Source::Upstream { may_refer } => self.ask_upstream(may_refer, sink).boxed(),
        }
    }

    fn report_fault(&self, peer: &Peer, fault: Fault) {
        let (plane, url) = (&self.reader.plane, &peer.endpoint.url);
        if !plane.sharing.history.record_fault(url, fault) {
            return;
        }
        if plane.sharing.history.avoid(url) {
            match fault {
                Fault::WrongData => tracing::warn!(url, "a peer has sent wrong data"),
                Fault::Slow => tracing::info!(url, "a peer is slow; using other sources"),
                Fault::Unreachable => {
                    tracing::info!(url, "a peer does not respond; using other sources")
                }
            }
        }
        if let (Some(group), Some(referral)) = (plane.peers.group(), &peer.referral) {
            group.record_failure(&referral.host, fault == Fault::Unreachable);
        }
    }
}

impl Requests<'_> {
    async fn ask_upstream(&self, may_refer: bool, sink: Sink) -> Outcome {
        let mut reader = self.reader.clone();
        reader.sink = Some(sink);
        reader.takes_referrals = may_refer;
        let mut permit = self.permit.lock().take();
        self.referred_at.lock().take();

        let began = Instant::now();
        match origin::fetch_chunk_or_referrals(&reader, self.index, &mut permit).await {
            Ok(Fetched::Chunk(chunk)) => Outcome::Chunk(vec![chunk]),
            Ok(Fetched::Referrals(referrals)) => {
                // Keep the permit, because the chunk will arrive over the same link.
                *self.permit.lock() = permit;
                *self.referred_at.lock() = Some(began);

                // A prefetch is patient with its peers, so a guest must be able to overtake it.
                if reader.priority == Priority::Prefetch {
                    let requested = &reader.image.requested_from_peers;
                    requested.lock().insert(self.index, Priority::Prefetch);
                }
                self.usable_peers(referrals.into_iter().filter_map(|referral| {
                    Some(Peer {
                        endpoint: reader.plane.peers.group()?.endpoint(&referral.host)?,
                        referral: Some(referral),
                    })
                }))
            }
            Err(error) => Outcome::UpstreamFailed(error),
        }
    }

    fn usable_peers(&self, peers: impl Iterator<Item = Peer>) -> Outcome {
        let history = &self.reader.plane.sharing.history;
        let peers = peers.take(MAX_REFERRALS);
        let usable = peers.filter(|peer| !history.is_avoided(&peer.endpoint.url));
        Outcome::Referrals(usable.collect())
    }

    async fn search_site(&self) -> Outcome {
        match site::find_peer_with_chunk(self.reader, self.index).await {
            Some(endpoint) => Outcome::Referrals(vec![Peer::in_site(endpoint)]),
            None => Outcome::Missing,
        }
    }

    async fn ask_holder(&self, peer: Peer, ahead_of: Option<usize>, sink: Sink) -> Outcome {
        // This request has no token, because a holder does not fetch for this edge.
        let mut request = site::build_chunk_request(Method::GET, self.reader, self.index, true);
        let headers = request.headers_mut();
        headers.extend(ahead_of.map(|bytes| (AHEAD_OF, HeaderValue::from(bytes))));
        if let Some(referral) = &peer.referral
            && let Ok(ticket) = HeaderValue::try_from(&referral.ticket)
        {
            headers.insert(TICKET, ticket);
        }
        let result = self.exchange(&peer, request, &sink).await;
        self.outcome_of(&peer, result, &sink)
    }

    async fn ask_owner(&self, peer: Peer, may_refer: bool, sink: Sink) -> Outcome {
        // It may have been found to be down while this fetch waited for another edge.
        let Some(site) = self.reader.plane.peers.site() else {
            return Outcome::Missing;
        };
        if !peer.endpoint.is_up() {
            return Outcome::Missing;
        }
        loop {
            let mut request =
                site::build_chunk_request(Method::GET, self.reader, self.index, false);
            if may_refer {
                request.headers_mut().insert(REFER, site.id.into());
            }
            match self.exchange(&peer, request, &sink).await {
                // Ask the same edge again. Its full download of the image may not have reached this chunk yet, and a
                // new download by another edge would be no faster.
                Err(EdgeError::Timeout)
                    if self.reader.image.fetch_method() == FetchMethod::Whole
                        && sink.progress().received == 0 => {}
                result => return self.outcome_of(&peer, result, &sink),
            }
        }
    }

    fn outcome_of(&self, peer: &Peer, result: Result<Outcome, EdgeError>, sink: &Sink) -> Outcome {
        let progress = sink.progress();
        let error = match result {
            Ok(outcome) => return outcome,
            Err(error) if error == SHORT_BODY && progress.received > 0 => return Outcome::Restart,
            Err(error) if error == SHORT_BODY => return Outcome::Missing,
            Err(EdgeError::InvalidResponse(_)) => return Outcome::PeerFailed(Fault::WrongData),
            Err(error) => error,
        };
        tracing::debug!(url = peer.endpoint.url, %error, "cannot get a chunk from a peer");

        // An edge of the site that is down must stop being an owner.
        if peer.referral.is_none() {
            let endpoint = Arc::clone(&peer.endpoint);
            glimpse_base::concurrency::spawn(async move { endpoint.check_health(None).await });
        }
        Outcome::PeerFailed(match progress.response {
            Some(_) => Fault::Slow,
            None => Fault::Unreachable,
        })
    }

    async fn exchange(
        &self,
        peer: &Peer,
        mut request: Request<Body>,
        sink: &Sink,
    ) -> Result<Outcome, EdgeError> {
        let headers = request.headers_mut();
        headers.insert(RELAY, HeaderValue::from_static("?1"));
        headers.insert("priority", self.reader.priority.header_value());
        headers.extend(self.reader.plane.upstream.link.group_compression_header());

        // Some fetches wait for a site's owner for as long as it is up, so something must notice when it is not.
        let exchange = self.send_and_receive(peer, request, sink);
        if peer.referral.is_some() {
            return exchange.await;
        }
        let interval = self.reader.plane.config.edge.health_interval;
        peer.endpoint
            .await_with_health_checks(interval, exchange)
            .await
    }

    async fn send_and_receive(
        &self,
        peer: &Peer,
        request: Request<Body>,
        sink: &Sink,
    ) -> Result<Outcome, EdgeError> {
        let response = peer.endpoint.send(request, PoolKind::Own).await;
        let (head, mut body) = response.map_err(|failed| failed.cause)?.into_parts();
        if let Some(group) = self.reader.plane.peers.group() {
            group.record_response();
            body.rate_meter = Some(Arc::clone(&self.reader.plane.upstream.link.group_meter));
        }

        if head.headers.contains_key(BOOT_WAITING) {
            self.reader.plane.upstream.link.note_boot_from_site();
        }

        match (head.status, Availability::from_headers(&head.headers)) {
            (StatusCode::OK, Some(availability)) => {
                sink.record_response(availability);
                let chunk = self.receive_chunk(body, sink).await?;
                let is_stored = availability == Availability::Stored;
                self.is_from_peers_cache.store(is_stored, Ordering::Relaxed);
                let history = &self.reader.plane.sharing.history;
                history.record_completed_transfer(&peer.endpoint.url);
                Ok(Outcome::Chunk(vec![chunk]))
            }
            (StatusCode::MULTIPLE_CHOICES, _) if peer.referral.is_none() => {
                let ids = body.read_all(MAX_REFERRAL_BYTES).await?;
                let ids = String::from_utf8_lossy(&ids);
                let site = self.reader.plane.peers.site();
                let endpoints = ids
                    .split(' ')
                    .filter_map(|id| site?.find_peer(id.parse().ok()?));
                Ok(self.usable_peers(endpoints.map(Peer::in_site)))
            }
            (StatusCode::NO_CONTENT, _) => Ok(Outcome::NotAhead),
            _ => Ok(Outcome::Missing),
        }
    }

    /// Reads a chunk's frame, and verifies the chunk.
    async fn receive_chunk(&self, mut body: UpstreamBody, sink: &Sink) -> Result<Bytes, EdgeError> {
        let (image, index) = (&self.reader.image, self.index);
        let len = image.chunk_len(index);

        // Count each piece, because Nova's lookups wait only while the counter grows.
        let received = &self.reader.plane.metrics.edge_from_site;
        let frame = batches::read_frame(self.reader, &mut body, index, Some(sink), |bytes| {
            received.inc_by(bytes as u64);
        });
        let frame = frame.await?;
        body.expect_end().await?;

        let digest = image.chunk_digest(index);
        let verified = spawn_blocking(move || {
            let chunk = batch::decode(&frame, index, len).ok()?;
            let is_right = digest.is_none_or(|digest| ChunkName::of([&chunk]) == digest);
            is_right.then_some(chunk)
        });
        let verified = verified.await.or(Err(EdgeError::Busy))?;
        let chunk = verified.ok_or(crate::data::WRONG_CHUNK)?;
        *self.verified.lock() = digest.map(|digest| (chunk.clone(), digest));
        Ok(chunk)
    }
}
