//! Builds the cache API's image lists for this node and merges them with those of its peers.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use glimpse_base::ImageId;
use glimpse_data::cached::{self, CachedImage, PrefetchFailure};
use glimpse_protocol::reports::cache::{CacheContents, Entry, FailedFetch};
use http::{Method, request::Parts};

use super::{fan_out::PeerResponses, run_cache_scan_with_permit};
use crate::{ApiResult, state::ApiState};

/// If the request has `everywhere=true`, adds each peer's cached and queued images to `contents`. Each peer is sent a
/// GET for the path `list` with the caller's credentials.
pub(super) async fn merge_peer_cache_contents(
    mut contents: CacheContents,
    app: &ApiState,
    request: &Parts,
    list: &str,
) -> (CacheContents, PeerResponses) {
    let peers = PeerResponses::relay_if_requested(app, request, &Method::GET, list).await;
    for body in &peers.bodies {
        match serde_json::from_slice(body) {
            Ok(other) => merge(&mut contents, other),
            Err(error) => {
                tracing::warn!(%error, "cannot parse the list of cached images from a node")
            }
        }
    }
    (contents, peers)
}

/// Lists only the images that are queued for caching on this node, which avoids the cost of scanning the cache.
pub(super) fn list_local_prefetch_queue(app: &ApiState) -> CacheContents {
    let queue = app.data.cached.queue();
    CacheContents {
        queued_images: queue.iter().map(ImageId::to_string).collect(),
        ..CacheContents::default()
    }
}

/// Lists this node's cached, partly cached and queued images, and its failed fetches.
pub(super) async fn list_local_cache_contents(app: &Arc<ApiState>) -> ApiResult<CacheContents> {
    // Read the queue before the cache, so that an image fetched in between is listed twice rather than not at all.
    let queued = list_local_prefetch_queue(app);
    let view = app.registry.read().await?;
    let local = cached::verified_local_images(app, &view).await?;
    let survey =
        run_cache_scan_with_permit(app, move |app| cached::survey(app, &view, &local)).await??;
    let node = &app.config.node.name;
    let entries = |images: Vec<CachedImage>| images.iter().map(|i| cache_entry(i, node)).collect();
    let failed = |failure: &PrefetchFailure| FailedFetch {
        image_id: failure.image.to_string(),
        message: failure.cause.clone(),
        failed_at: micros_to_fractional_seconds(failure.at.0),
        node: node.clone(),
    };
    Ok(CacheContents {
        cached_images: entries(survey.cached),
        partial_images: entries(survey.partial),
        failed_images: app.data.cached.failures().iter().map(failed).collect(),
        images_left_out: survey.left_out,
        ..queued
    })
}

/// Adds the cached, partly cached, queued and failed images that another node reported.
fn merge(own: &mut CacheContents, other: CacheContents) {
    merge_cache_entries_by_image(&mut own.cached_images, other.cached_images);
    merge_cache_entries_by_image(&mut own.partial_images, other.partial_images);
    let whole = own.cached_images.iter();
    let whole: HashSet<&str> = whole.map(|entry| entry.image_id.as_str()).collect();
    own.partial_images
        .retain(|entry| !whole.contains(entry.image_id.as_str()));
    let known: HashSet<String> = own.queued_images.iter().cloned().collect();
    let more = other.queued_images.into_iter();
    own.queued_images
        .extend(more.filter(|id| !known.contains(id)));
    own.failed_images.extend(other.failed_images);
    own.images_left_out = own.images_left_out.max(other.images_left_out);
}

fn cache_entry(cached: &CachedImage, node: &str) -> Entry {
    let CachedImage { account, image, .. } = cached;
    Entry {
        image_id: image.id.to_string(),
        hits: account.hits,
        last_accessed: micros_to_fractional_seconds(account.accessed),
        last_modified: micros_to_fractional_seconds(account.modified),
        size: image.size,
        checksum: image.checksum.clone(),
        chunks: Some(cached.chunks),
        chunks_cached: Some(cached.held),
        pinned: cached.pinned,
        nodes: vec![node.to_owned()],
    }
}

fn merge_cache_entries_by_image(merged: &mut Vec<Entry>, incoming: Vec<Entry>) {
    let ids = merged.iter().map(|entry| entry.image_id.clone());
    let indexes: HashMap<String, usize> = ids.zip(0..).collect();
    for entry in incoming {
        let Some(&index) = indexes.get(&entry.image_id) else {
            merged.push(entry);
            continue;
        };
        let known = &mut merged[index];
        known.hits = known.hits.saturating_add(entry.hits);
        known.last_accessed = known.last_accessed.max(entry.last_accessed);
        known.last_modified = known.last_modified.max(entry.last_modified);
        known.chunks_cached = known.chunks_cached.max(entry.chunks_cached);
        known.pinned |= entry.pinned;
        known.nodes.extend(entry.nodes);
    }
}

/// Converts microseconds since the Unix epoch to fractional seconds, the time format that clients of the cache API
/// expect.
pub(super) fn micros_to_fractional_seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node_contents(list: &str, id: &str, hits: u64, held: usize, node: &str) -> CacheContents {
        let entry = json!({"image_id": id, "hits": hits, "last_accessed": hits, "last_modified": 1.0,
            "size": 7, "checksum": null, "chunks": 4, "chunks_cached": held, "nodes": [node]});
        serde_json::from_value(json!({ list: [entry], "queued_images": ["q"] })).unwrap()
    }

    #[test]
    fn merged_contents_sum_hits_of_cached_image() {
        let mut all = node_contents("partial_images", "a", 1, 2, "n1");
        merge(&mut all, node_contents("cached_images", "a", 5, 4, "n2"));
        merge(&mut all, node_contents("cached_images", "a", 3, 4, "n3"));
        merge(&mut all, node_contents("partial_images", "b", 0, 1, "n3"));
        merge(&mut all, node_contents("partial_images", "b", 0, 3, "n2"));
        let all = serde_json::to_value(all).unwrap();
        let [cached, partial] = ["cached_images", "partial_images"].map(|list| {
            let rows = all[list].as_array().unwrap();
            assert_eq!(rows.len(), 1, "{list}");
            rows[0].clone()
        });
        let of = |row: &Value| {
            let keys = ["image_id", "hits", "chunks_cached", "nodes"];
            Value::from(keys.map(|key| row[key].clone()).to_vec())
        };
        assert_eq!(of(&cached), json!(["a", 8, 4, ["n2", "n3"]]));
        assert_eq!(of(&partial), json!(["b", 0, 3, ["n3", "n2"]]));
        assert_eq!(all["queued_images"], json!(["q"]));
    }
}
