//! The edges of a site are one cache. Each chunk has an owner among them, which all know without asking (rendezvous
//! hashing, as in a cluster); only that one fetches it over the link, with the token of the caller who needs it.
//!
//! Addresses only say where to look. An edge is one of the site by its certificate, and then gets what is held without
//! a token:
//!
//! ```text
//! GET /                                             the number that this edge draws with
//! GET /v1/chunks/{image}/{tag}/{index}/{name or -}?{length}   the bytes, or 504; `Cache-Control: only-if-cached` is honoured
//! HEAD of the same, with that field                 whether it is held
//! ```

use std::{cmp::Reverse, collections::HashMap, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use glimpse_cache::{Cache, ChunkName, ChunkRef, Source};
use http::{HeaderValue, Method, Request, StatusCode, header};
use rustls::ClientConfig;

use super::{
    Edge, Failure,
    caller::{self, Caller},
    data::{Image, Reader, Way},
    upstream::{self, Endpoint, Lane, Priority},
};
use crate::{
    cluster::owners::draw,
    serve::{Client, Service},
};

const ONLY_HELD: &str = "only-if-cached";

/// See the module.
pub(super) struct Site {
    /// What this edge draws with; it stays with the data directory, and so with the chunks.
    number: u64,
    tls: Arc<ClientConfig>,
    peers: ArcSwap<Vec<Peer>>,
}

#[derive(Clone)]
pub(super) struct Peer {
    /// None: it has never answered.
    number: Option<u64>,
    pub(super) endpoint: Arc<Endpoint>,
}

impl Site {
    pub(super) fn new(number: u64, tls: Arc<ClientConfig>) -> Self {
        Self {
            number,
            tls,
            peers: ArcSwap::default(),
        }
    }

    /// All but this edge, and whether each is there.
    pub(super) fn others(&self) -> Vec<(Peer, bool)> {
        let peers = self.peers.load();
        let others = peers.iter().filter(|peer| peer.number != Some(self.number));
        others
            .map(|peer| (peer.clone(), peer.number.is_some() && peer.endpoint.is_up()))
            .collect()
    }

    /// Those who come before this edge for a chunk, and those who come after it, in their order.
    fn line(&self, image: &Image, index: u32) -> (Vec<Peer>, Vec<Peer>) {
        let thing = match (image.way(), image.name(index)) {
            (Way::Whole, _) => image.tag,
            // As fills are shared: else two edges could each join the one that waits for the other.
            (Way::Chunks | Way::Ranges, Some(name)) => name.0,
            (Way::Chunks | Way::Ranges, None) => {
                blake3::keyed_hash(&image.tag, &index.to_le_bytes()).into()
            }
        };
        let drawn = |peer: &Peer| draw(&thing, peer.number.unwrap_or(0));
        let mut line: Vec<_> = self
            .others()
            .into_iter()
            .filter_map(|(peer, is_up)| is_up.then_some(peer))
            .collect();
        line.sort_by_key(|peer| Reverse(drawn(peer)));
        line.into_iter()
            .partition(|peer| drawn(peer) > draw(&thing, self.number))
    }

    /// Whether this edge owns a chunk.
    pub(super) fn is_ours(&self, image: &Image, index: u32) -> bool {
        self.line(image, index).0.is_empty()
    }

    /// A chunk from another edge; none: it is for this one to use the link.
    pub(super) async fn fetch(&self, reader: &Reader, index: u32) -> Option<Bytes> {
        let (before, after) = self.line(&reader.image, index);
        let (is_cut, mut came) = (reader.edge.upstream.is_cut(), None);
        // Work only ever goes up the line, so no two edges wait for each other.
        for owner in before.iter().filter(|_| !(reader.for_peer || is_cut)) {
            came = get(&owner.endpoint, reader, index, false).await;
            if came.is_some() {
                break;
            }
        }
        // It may have been uploaded at another, or fetched by an owner that is gone.
        if came.is_none()
            && let Some(holder) = holder(before.iter().chain(&after), reader, index).await
        {
            came = get(holder, reader, index, true).await;
        }
        came.inspect(|bytes| {
            reader
                .edge
                .metrics
                .edge_from_site
                .inc_by(bytes.len() as u64);
        })
    }
}

fn request(method: Method, reader: &Reader, index: u32, only_held: bool) -> Request<Body> {
    let image = &reader.image;
    let name = image
        .name(index)
        .map_or("-".to_owned(), |name| hex::encode(name.0));
    let path = format!(
        "/v1/chunks/{}/{}/{index}/{name}?{}",
        image.id,
        hex::encode(image.tag),
        image.len(index)
    );
    let (mut request, field) = match only_held {
        true => (
            caller::anonymous(method, &path),
            ("cache-control", HeaderValue::from_static(ONLY_HELD)),
        ),
        false => (
            reader.caller.request(method, &path),
            ("priority", reader.priority.field()),
        ),
    };
    request.headers_mut().insert(field.0, field.1);
    request
}

/// The first of these to say that it holds a chunk, within `cache.peer_timeout`.
async fn holder<'p>(
    peers: impl Iterator<Item = &'p Peer>,
    reader: &Reader,
    index: u32,
) -> Option<&'p Arc<Endpoint>> {
    let mut asked = FuturesUnordered::new();
    for Peer { endpoint, .. } in peers {
        asked.push(async move {
            let answer = endpoint
                .send(request(Method::HEAD, reader, index, true), Lane::Own)
                .await;
            answer
                .is_ok_and(|answer| answer.status() == StatusCode::OK)
                .then_some(endpoint)
        });
    }
    let first = async {
        loop {
            if let Some(holder) = asked.next().await? {
                return Some(holder);
            }
        }
    };
    tokio::time::timeout(reader.edge.config.cache.peer_timeout, first)
        .await
        .ok()?
}

async fn get(peer: &Arc<Endpoint>, reader: &Reader, index: u32, only_held: bool) -> Option<Bytes> {
    let len = reader.image.len(index) as usize;
    let came = loop {
        match peer
            .send(request(Method::GET, reader, index, only_held), Lane::Own)
            .await
        {
            Ok(response) if response.status() == StatusCode::OK => {
                break response.into_body().whole(len).await;
            }
            Ok(_) => return None,
            // Its one download may be far from there yet, and another edge's would be no nearer.
            Err(failed) if failed.cause == Failure::Silent && reader.image.way() == Way::Whole => {}
            Err(failed) => break Err(failed.cause),
        }
    };
    if came.is_err() {
        peer.look(None).await;
    }
    came.ok().filter(|bytes| bytes.len() == len)
}

/// Keeps knowing who is there, for as long as the edge runs.
pub(super) async fn watch(edge: Arc<Edge>) {
    let (Some(site), config) = (&edge.site, &edge.config.edge) else {
        return;
    };
    let mut addresses: HashMap<&str, Vec<SocketAddr>> = HashMap::new();
    loop {
        for name in &config.site.peers {
            // While names cannot be resolved, as when the link is cut, the last addresses hold.
            let found =
                tokio::time::timeout(config.health_timeout, tokio::net::lookup_host(name)).await;
            if let Ok(Ok(found)) = found {
                addresses.insert(name, found.collect());
            }
        }
        let mut urls: Vec<_> = addresses
            .values()
            .flatten()
            .map(|address| format!("https://{address}"))
            .collect();
        urls.sort();
        urls.dedup();
        let known = site.peers.load_full();
        let peers = urls.iter().filter_map(|url| {
            match known.iter().find(|peer| peer.endpoint.url == *url) {
                Some(peer) => Some(peer.clone()),
                None => {
                    let endpoint =
                        Endpoint::peer(url, ClientConfig::clone(&site.tls), config).ok()?;
                    Some(Peer {
                        number: None,
                        endpoint,
                    })
                }
            }
        });
        site.peers.store(Arc::new(peers.collect()));
        let peers = site.peers.load_full();
        // Each counts as soon as it answers: one that is away takes its time.
        join_all(peers.iter().enumerate().map(|(at, peer)| async move {
            let said = peer.endpoint.look(None).await;
            let number = said.and_then(|said| std::str::from_utf8(said.body()).ok()?.parse().ok());
            if number.is_some() && number != peer.number {
                let mut peers = Vec::clone(&site.peers.load());
                peers[at].number = number;
                site.peers.store(Arc::new(peers));
            }
        }))
        .await;
        upstream::pause(config).await;
    }
}

/// What the other edges are answered by.
pub(super) struct Peers(pub(super) Arc<Edge>);

impl Service for Peers {
    async fn answer(&self, request: Request<Body>) -> Response {
        let (edge, (head, _)) = (&self.0, request.into_parts());
        if let ("/", Some(site)) = (head.uri.path(), &edge.site) {
            return site.number.to_string().into_response();
        }
        match give(edge, &head).await {
            Some(bytes) => {
                edge.metrics.edge_to_site.inc_by(bytes.len() as u64);
                Response::new(bytes.into())
            }
            None => StatusCode::GATEWAY_TIMEOUT.into_response(),
        }
    }
}

async fn give(edge: &Arc<Edge>, head: &http::request::Parts) -> Option<Bytes> {
    let parts: Vec<_> = head
        .uri
        .path()
        .strip_prefix("/v1/chunks/")?
        .split('/')
        .collect();
    let [id, tag, index, name] = parts[..] else {
        return None;
    };
    let digest = |text| <[u8; 32]>::try_from(hex::decode(text).ok()?).ok();
    let (id, tag, index) = (id.parse().ok()?, digest(tag)?, index.parse().ok()?);
    let len: u32 = head.uri.query()?.parse().ok()?;
    let known = || {
        edge.images
            .get(id, &tag)
            .filter(|image| index < image.count())?
            .chunk(index)
    };
    match digest(name)
        .map(|name| ChunkRef::Data(ChunkName(name)))
        .or_else(known)
    {
        Some(ChunkRef::Zero) if head.method == Method::HEAD => return Some(Bytes::new()),
        Some(ChunkRef::Data(name)) if head.method == Method::HEAD => {
            return (edge.cache.count_held(&[name]) == 1).then(Bytes::new);
        }
        Some(ChunkRef::Zero) => return Some(Cache::zeros(len as usize)),
        Some(ChunkRef::Data(name)) if edge.cache.count_held(&[name]) == 1 => {
            let found = edge
                .cache
                .chunk(name, len, Arc::new(Nowhere), glimpse_cache::Turn::Due)
                .await;
            if let Ok(found) = found {
                return Some(found.bytes);
            }
        }
        Some(ChunkRef::Data(_)) | None => {}
    }
    if head
        .headers
        .get(header::CACHE_CONTROL)
        .is_some_and(|said| said == ONLY_HELD)
    {
        return None;
    }
    let caller = Caller::of(
        edge,
        &head.headers,
        head.extensions.get::<Client>()?.address(),
    );
    let image = edge.right(&caller, id).await.ok()?.image;
    if image.tag != tag || index >= image.count() {
        return None;
    }
    let reader = Reader::new(
        Arc::clone(edge),
        caller,
        image,
        Priority::Boot.lowered(&head.headers),
    );
    Reader {
        for_peer: true,
        ..reader
    }
    .try_as(index, digest(name).map(ChunkName))
    .await
    .ok()
}

/// For a chunk that is to be verified where it lies, and not fetched.
struct Nowhere;

impl Source for Nowhere {
    async fn read(&self, _: u32) -> Result<Vec<Bytes>, String> {
        Err("it is not held".to_owned())
    }
}
