//! Computes the `Cache-Status` header (RFC 9211) of a download, which says whether the requested data was available on
//! this node, in the cache or in a local store.

use std::ops::Range;

use glimpse_cache::CHUNK_SIZE;
use glimpse_data::{manifests::pass_progress::ChunkDigests, stores::locations::Locations};
use http::HeaderValue;

use crate::state::ApiState;

/// Maximum number of chunks to look up in the cache for `Cache-Status`. Longer downloads get no such header.
const MAX_CHUNKS: u64 = 4096;

/// The value for a range whose chunks are all on this node.
const HIT: &str = "glimpse; hit";

/// Returns the `Cache-Status` value for a byte range of an image.
pub(crate) fn cache_status_header(
    app: &ApiState,
    names: &ChunkDigests,
    bytes: &Range<u64>,
    locations: &Locations,
) -> Option<HeaderValue> {
    if locations.trusted().is_some() {
        return Some(HeaderValue::from_static("glimpse; fwd=bypass"));
    }
    let size = u64::from(CHUNK_SIZE);
    let first = bytes.start / size;
    let end = bytes.end.div_ceil(size);
    if end - first > MAX_CHUNKS {
        return None;
    }
    let wanted = match names {
        ChunkDigests::Known(_) if locations.is_first_local() => {
            return Some(const { HeaderValue::from_static(HIT) });
        }
        ChunkDigests::Known(known) => {
            let chunks = (first..end).filter_map(|index| u32::try_from(index).ok());
            Vec::from_iter(chunks.filter_map(|index| known.manifest.chunk(index).name()))
        }
        ChunkDigests::Coming(_) => return Some(HeaderValue::from_static("glimpse; fwd=miss")),
    };
    let held = app.cache.count_held(&wanted);
    Some(HeaderValue::from_static(match held {
        all if all == wanted.len() => HIT,
        0 => "glimpse; fwd=miss",
        _ => "glimpse; fwd=partial",
    }))
}
