//! Answers the other edges of the site, or the other hosts of the sharing group.
//!
//! An edge proves that it belongs to a site with its certificate, and can then get cached chunks without a token. The
//! configured addresses are only for discovery.
//!
//! - `GET /` returns this edge's id for rendezvous hashing, and the digest of its member list in a header.
//! - `GET /v1/padding` returns a large response (see `data::sharing::stall_check`).
//! - `GET /v1/members` returns that list (see `data::membership`).
//! - `GET /v1/revocations` returns the revoked certificates that this edge knows. `POST` first adds those in the body.
//! - `GET /v1/chunks/{image}/{tag}/{index}/{digest or -}?{length}` returns the chunk, or 504. With
//!   `Cache-Control: only-if-cached`, the chunk is not fetched, and `HEAD` checks whether it is cached. With
//!   `Glimpse-Refer`, the response may be 300, with the ids of edges that can send the chunk. `data::sharing` has the
//!   further headers.
//!
//! A host of a group may present any TLS key. It gets an empty response to `GET /`, the padding, and a chunk only with
//! a ticket for that key and that chunk. No chunk is fetched for it.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_base::trace::Span;
use glimpse_cache::ChunkRef;
use glimpse_client::header_text;
use glimpse_http::serve::{Client, Service};
use glimpse_protocol::{sharing::BOOT_WAITING, tickets::boolean_header_value};
use glimpse_sharing::RELAY;
use http::{HeaderValue, Method, Request, StatusCode, header, request::Parts};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Edge,
    data::{
        Peers, Reader,
        membership::{MEMBERS_DIGEST, MEMBERS_PATH},
        revocation_sync,
        sharing::{
            Group, REFER, TICKET,
            send::{self, ChunkRequest},
            stall_check::{PADDING, PADDING_PATH},
        },
        site::{ONLY_IF_CACHED, REVOCATIONS_PATH, Site},
    },
};

/// The HTTP service that answers other edges.
pub(crate) struct PeerService(pub(super) Arc<Edge>);

impl Service for PeerService {
    async fn answer(&self, request: Request<Body>) -> Response {
        let mut span = Span::peer_server(&request);
        let edge = &self.0;
        edge.port_check.record_request();

        let (head, body) = request.into_parts();
        if head.uri.path() == PADDING_PATH {
            return PADDING.as_slice().into_response();
        }

        let response = match &edge.peers {
            Peers::Site(site) => {
                if let Some(response) = answer_about_site(edge, site, &head, body).await {
                    return response;
                }
                let mut response = span.scope(send_chunk_to_site(edge, site, &head)).await;
                if let Some(response) = &mut response
                    && edge.plane.upstream.link.is_boot_waiting()
                {
                    let headers = response.headers_mut();
                    headers.insert(BOOT_WAITING, boolean_header_value(true));
                }
                response
            }
            Peers::Group(_) if head.uri.path() == "/" => return StatusCode::OK.into_response(),
            Peers::Group(group) => span.scope(send_chunk_to_group(edge, group, &head)).await,
            Peers::None => None,
        };
        let response = response.unwrap_or_else(|| StatusCode::GATEWAY_TIMEOUT.into_response());
        span.set_status_code(response.status().as_u16());
        response
    }
}

/// Answers a request of the site unless it is for a chunk.
async fn answer_about_site(edge: &Edge, site: &Site, head: &Parts, body: Body) -> Option<Response> {
    // The peer's certificate may have been revoked since its handshake, so make it connect again.
    let opened = head.extensions.get::<Client>().map(Client::opened);
    let revoked_at = site.tls.revocations().last_added();
    if revoked_at.is_some_and(|added| opened <= Some(added)) {
        let close = [(header::CONNECTION, "close")];
        return Some((StatusCode::MISDIRECTED_REQUEST, close).into_response());
    }

    match head.uri.path() {
        "/" => {
            let digest = HeaderValue::from(site.member_list.load().digest);
            Some(([(MEMBERS_DIGEST, digest)], site.id.to_string()).into_response())
        }
        MEMBERS_PATH => Some(site.member_list.load().text.clone().into_response()),
        REVOCATIONS_PATH => {
            let list = revocation_sync::merge_peer_revocations(&edge.plane, site, body).await;
            Some(list.into_response())
        }
        _ => None,
    }
}

async fn send_chunk_to_group(edge: &Edge, group: &Group, head: &Parts) -> Option<Response> {
    let permitted = ChunkRequest::parse(head).filter(|request| {
        let ticket = header_text(&head.headers, TICKET.as_str());
        let key = head
            .extensions
            .get::<Client>()
            .and_then(Client::certificate);
        let parts = ticket.zip(key).zip(request.digest);
        parts.is_some_and(|((ticket, key), digest)| group.accepts_ticket(ticket, key, digest))
    });
    match permitted {
        Some(request) => send::send_if_present(&edge.plane, &request).await,
        None => Some(StatusCode::FORBIDDEN.into_response()),
    }
}

async fn send_chunk_to_site(edge: &Edge, site: &Site, head: &Parts) -> Option<Response> {
    let plane = &edge.plane;
    let request = ChunkRequest::parse(head)?;
    let is_cached = request.chunk(plane).is_some_and(|chunk| match chunk {
        ChunkRef::Zero => true,
        ChunkRef::Data(name) => plane.has_chunk(name),
    });
    if head.method == Method::HEAD {
        return is_cached.then(|| StatusCode::OK.into_response());
    }

    let cache_control = head.headers.get(header::CACHE_CONTROL);
    let may_fetch = cache_control.is_none_or(|value| value != ONLY_IF_CACHED);
    if !head.headers.contains_key(RELAY) {
        // The caller would take a frame for the chunk itself.
        return None;
    }
    if !may_fetch {
        return send::send_if_present(plane, &request).await;
    }

    // This edge is the chunk's owner. It serves the first caller, and refers each later one to those before it.
    if let Some(caller) = header_text(&head.headers, REFER.as_str())
        && let Some(ids) = site.refer(&request, caller.parse().ok()?, is_cached)
    {
        return Some((StatusCode::MULTIPLE_CHOICES, ids).into_response());
    }
    if let Some(chunk) = request.read_cached(plane).await {
        return Some(send::send_stored(plane, &request, chunk, ()).await);
    }

    // Respond before the fetch has its turn on the link, so that the caller can tell a busy owner from a dead one.
    let reader = authorize_fetch(edge, head, &request).await?;
    if request.priority.is_urgent() {
        plane.upstream.link.note_boot_on_other_host();
    }
    let relay = plane.sharing.open_relay(&reader.image, request.index);
    let follower = relay.follow();
    let (index, digest) = (request.index, request.digest);
    let fetch = glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
        if let Ok(chunk) = reader.read_chunk_once_with_digest(index, digest).await {
            relay.complete(&[chunk]);
        }
    }));
    let fetch = AbortOnDropHandle::new(fetch);
    Some(send::send_arriving(plane, &request, follower, fetch))
}

/// Returns a reader that fetches with the token in the other edge's request.
async fn authorize_fetch(edge: &Edge, head: &Parts, request: &ChunkRequest) -> Option<Reader> {
    let caller = edge.identify_caller(&head.headers, head.extensions.get::<Client>()?.address());
    let image = edge
        .authorizer
        .authorize(&caller, request.id)
        .await
        .ok()?
        .image;
    if image.tag != request.tag || request.index >= image.chunk_count() {
        return None;
    }
    let mut reader = Reader::new(&edge.plane, &caller, image, request.priority);
    reader.for_peer = true;
    Some(reader)
}
