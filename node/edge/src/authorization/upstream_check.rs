//! Checks with the upstream whether a client may download an image, by starting a download with the client's own token.
//! Only a download goes through all the checks that apply to downloads. Permission to see the record is a different
//! permission.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_client::header_text;
use glimpse_protocol::tickets::HEADER as TICKET;
use glimpse_registry::image::ImageId;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::Instant;

use super::{Grant, Right};
use crate::{
    Edge, Failure,
    caller::Caller,
    data::{self, Offer, Way},
    offline::OFFLINE,
};

/// Maximum length in bytes of an invalidation token (`Glimpse-Ticket`).
const TICKET_BYTES: usize = 128;

/// Asks the upstream and caches the result. An authorization is cached only if the image's change counter still equals
/// `changes`.
pub(super) async fn ask(
    edge: Arc<Edge>,
    caller: Arc<Caller>,
    id: ImageId,
    changes: u64,
) -> Result<Right, Failure> {
    edge.metrics.edge_right_questions.inc();
    let answer = hear(&edge, &caller, id).await;
    let mut table = edge.rights.table.lock();
    match answer {
        Ok((right, grant)) => {
            if table.changes(id) == changes
                && table.put(id, caller.key, grant, right.ticket.clone())
            {
                edge.rights.tickets.notify_one();
                edge.rights.ended.notify_one();
            }
            Ok(right)
        }
        Err(failure) => {
            // Also cache that an image is uncacheable. That does not change, and finding it out may cost the start of
            // a download.
            let lasts = failure.is_denial() || matches!(failure, Failure::Unfit(_));
            if lasts && table.refuse(id, caller.key, failure.clone()) {
                edge.rights.ended.notify_one();
            } else if failure == Failure::Refused(StatusCode::NO_CONTENT) {
                table.doubt_caller(id, &caller.key);
            }
            Err(failure)
        }
    }
}

async fn hear(
    edge: &Arc<Edge>,
    caller: &Arc<Caller>,
    id: ImageId,
) -> Result<(Right, Grant), Failure> {
    let began = Instant::now();
    // With local token verification, other clients are authorized from the record, so the record must be refetched
    // with every authorization.
    let before = edge.rights.table.lock().grant(id, &caller.key).cloned();
    let before = before.filter(|grant| !grant.doubted && edge.doorman.is_none());
    let before = before.and_then(|grant| Some((edge.images.get(id, &grant.tag)?, grant)));
    let (offer, record, image) = match before {
        Some((image, grant)) => match probe(edge, caller, id, image.way()).await? {
            offer if seen(&offer.headers) == grant.seen => (offer, grant.record, Some(image)),
            offer => (offer, record(edge, caller, id).await?, None),
        },
        None if edge.images.way(id) == Some(Way::Chunks) => {
            let (offer, record) = tokio::join!(
                probe(edge, caller, id, Way::Chunks),
                record(edge, caller, id)
            );
            (offer?, record?, None)
        }
        None => {
            // Fetch the record first, because Glance fails on a range request for an image that has no size.
            let record = record(edge, caller, id).await?;
            if serde_json::from_slice::<serde_json::Value>(&record)
                .is_ok_and(|record| record["size"].is_null())
            {
                return Err(Failure::Refused(StatusCode::NO_CONTENT));
            }
            (probe(edge, caller, id, Way::Ranges).await?, record, None)
        }
    };
    let image = match image {
        Some(image) => image,
        None => data::meet(edge, caller, id, &record, &offer).await?,
    };
    // One response that ignored a range must not disable ranges permanently.
    if offer.has_ranges && image.way() == Way::Whole {
        image.set_way(Way::Ranges);
    }
    // If the upstream is another edge, its authorization has already aged by `Age` seconds.
    let told = header_text(&offer.headers, "age").and_then(|age| age.parse().ok());
    let told = Duration::from_secs(told.unwrap_or(0));
    let asked = began
        .checked_sub(told)
        .filter(|_| told < edge.grace())
        .ok_or(Failure::CutOff)?;
    let grant = Grant {
        asked,
        tag: image.tag,
        seen: seen(&offer.headers),
        record,
        caller: Some(Arc::clone(caller)),
        doubted: false,
        renewing: false,
    };
    let ticket =
        header_text(&offer.headers, TICKET.as_str()).filter(|ticket| ticket.len() <= TICKET_BYTES);
    edge.documents.learn_schemas(edge, caller).await;
    Ok((
        Right {
            image,
            age: asked.elapsed(),
            away: header_text(&offer.headers, OFFLINE).and_then(|away| away.parse().ok()),
            ticket: ticket.map(Arc::from),
        },
        grant,
    ))
}

/// Returns a hash of the response headers that identify the image's data.
fn seen(headers: &HeaderMap) -> [u8; 32] {
    let said =
        ["etag", "content-md5", "last-modified", "glimpse-ticket"].map(|name| headers.get(name));
    blake3::hash(format!("{said:?}").as_bytes()).into()
}

async fn record(edge: &Edge, caller: &Caller, id: ImageId) -> Result<Bytes, Failure> {
    let path = format!("/v2/images/{id}");
    let most = edge.config.limits.page_bytes;
    edge.upstream
        .get(|| caller.request(Method::GET, &path), most)
        .await
}

/// Starts a download with the cheapest request that the upstream is likely to support: `HEAD`, a one-byte range, or a
/// full `GET`. `came` is how the image was fetched before.
async fn probe(edge: &Edge, caller: &Caller, id: ImageId, came: Way) -> Result<Offer, Failure> {
    let mut way = if came == Way::Chunks {
        came
    } else {
        Way::Ranges
    };
    let path = format!("/v2/images/{id}/file");
    loop {
        let make = || {
            let method = if way == Way::Chunks {
                Method::HEAD
            } else {
                Method::GET
            };
            let mut request = caller.request(method, &path);
            let headers = request.headers_mut();
            headers.insert(TICKET, HeaderValue::from_static("?1"));
            if way == Way::Ranges {
                headers.insert(header::RANGE, HeaderValue::from_static("bytes=0-0"));
            }
            request
        };
        let (head, body) = edge.upstream.ask(make).await?.into_parts();
        let is_part = head.status == StatusCode::PARTIAL_CONTENT;
        if head.status != StatusCode::OK {
            // Read the body to its end so that the connection can be reused.
            drop(body.whole(4 << 10).await);
        }
        match head.status {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => {
                let length = match is_part {
                    true => header_text(&head.headers, "content-range")
                        .and_then(|range| range.rsplit('/').next()),
                    false => header_text(&head.headers, "content-length"),
                };
                let length = length.and_then(|length| length.parse().ok());
                return Ok(Offer {
                    length,
                    has_ranges: is_part
                        || header_text(&head.headers, "accept-ranges") == Some("bytes"),
                    headers: head.headers,
                });
            }
            // Glance responds with 400 to a range request if the store does not support ranges.
            StatusCode::BAD_REQUEST if way == Way::Ranges => way = Way::Whole,
            other => return Err(Failure::Refused(other)),
        }
    }
}
