//! Answers the other edges of the site.
//!
//! The configured addresses are only for discovery. An edge proves that it belongs to the site with its certificate,
//! and can then get cached chunks without a token.
//!
//! - `GET /` returns this edge's id for rendezvous hashing, and the digest of its member list in a header.
//! - `GET /v1/members` returns that list (see `data::membership`).
//! - `GET /v1/revocations` returns the revoked certificates that this edge knows. `POST` first adds those in the body.
//! - `GET /v1/chunks/{image}/{tag}/{index}/{digest or -}?{length}` returns the chunk, or 504. With
//!   `Cache-Control: only-if-cached`, the chunk is not fetched, and `HEAD` checks whether it is cached.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use glimpse_cache::{Cache, ChunkName, ChunkRef};
use glimpse_http::serve::{Client, Service};
use glimpse_trace::Span;
use http::{HeaderValue, Method, Request, StatusCode, header, request::Parts};

use crate::{
    Edge,
    data::{
        Reader,
        membership::{MEMBERS_DIGEST, MEMBERS_PATH},
        revocation_sync,
        site::{ONLY_IF_CACHED, REVOCATIONS_PATH},
    },
    upstream::Priority,
};

/// The HTTP service that answers the other edges of the site.
pub(crate) struct PeerService(pub(super) Arc<Edge>);

impl Service for PeerService {
    async fn answer(&self, request: Request<Body>) -> Response {
        let mut span = Span::peer_server(&request);
        let edge = &self.0;
        let (head, body) = request.into_parts();
        if let Some(site) = &edge.site {
            let revocations = site.tls.revocations();
            let opened = head.extensions.get::<Client>().map(Client::opened);
            // The peer's certificate may have been revoked since its handshake, so make it connect again.
            if revocations
                .last_added()
                .is_some_and(|added| opened <= Some(added))
            {
                let close = [(header::CONNECTION, "close")];
                return (StatusCode::MISDIRECTED_REQUEST, close).into_response();
            }
            match head.uri.path() {
                "/" => {
                    let digest = HeaderValue::from(site.member_list.load().digest);
                    return ([(MEMBERS_DIGEST, digest)], site.id.to_string()).into_response();
                }
                MEMBERS_PATH => return site.member_list.load().text.clone().into_response(),
                REVOCATIONS_PATH => {
                    let list =
                        revocation_sync::merge_peer_revocations(&edge.plane, site, body).await;
                    return list.into_response();
                }
                _ => {}
            }
        }
        let response = match span.scope(serve_peer_chunk(edge, &head)).await {
            Some(bytes) => {
                edge.metrics.edge_to_site.inc_by(bytes.len() as u64);
                Response::new(bytes.into())
            }
            None => StatusCode::GATEWAY_TIMEOUT.into_response(),
        };
        span.set_status_code(response.status().as_u16());
        response
    }
}

async fn serve_peer_chunk(edge: &Edge, head: &Parts) -> Option<Bytes> {
    let path = head.uri.path().strip_prefix("/v1/chunks/")?;
    let parts: Vec<_> = path.split('/').collect();
    let [id, tag, index, name] = parts[..] else {
        return None;
    };
    let digest = |text| <[u8; 32]>::try_from(hex::decode(text).ok()?).ok();
    let id = id.parse().ok()?;
    let tag = digest(tag)?;
    let index = index.parse().ok()?;
    let len: u32 = head.uri.query()?.parse().ok()?;
    let name = digest(name).map(ChunkName);

    let known = || {
        let image = edge.images.get(id, &tag);
        image
            .filter(|image| index < image.chunk_count())?
            .known_chunk_entry(index)
    };
    match name.map(ChunkRef::Data).or_else(known) {
        Some(ChunkRef::Zero) if head.method == Method::HEAD => return Some(Bytes::new()),
        Some(ChunkRef::Data(name)) if head.method == Method::HEAD => {
            return (edge.cache.count_held(&[name]) == 1).then(Bytes::new);
        }
        Some(ChunkRef::Zero) => return Some(Cache::zeros(len as usize)),
        Some(ChunkRef::Data(name)) => {
            if let Some(bytes) = edge.cached_chunk(name, len).await {
                return Some(bytes);
            }
        }
        None => {}
    }

    let cache_control = head.headers.get(header::CACHE_CONTROL);
    if cache_control.is_some_and(|value| value == ONLY_IF_CACHED) {
        return None;
    }
    let caller = edge.identify_caller(&head.headers, head.extensions.get::<Client>()?.address());
    let image = edge.authorizer.authorize(&caller, id).await.ok()?.image;
    if image.tag != tag || index >= image.chunk_count() {
        return None;
    }

    let priority = Priority::Boot.lower_if_requested(&head.headers);
    let mut reader = Reader::new(&edge.plane, &caller, image, priority);
    reader.for_peer = true;
    reader.read_chunk_once_with_digest(index, name).await.ok()
}
