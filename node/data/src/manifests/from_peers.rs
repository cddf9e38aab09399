//! Fetches a missing manifest from a peer, which avoids reading the whole image to rebuild it.

use std::{sync::Arc, time::Duration};

use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{Manifest, ManifestName};
use glimpse_model::image::{Image, Location, ManifestRef};
use tokio::time::timeout;

use crate::{peers::requests::get_body_from_peer, plane::DataPlane};

/// A peer gets one more second for each of this many bytes that the manifest may have.
const MIN_BYTES_PER_SECOND: usize = 4 << 20;

/// Asks the peers for a manifest, starting with the node that stores the image's data. The result is verified against
/// its digest and saved locally.
pub(crate) async fn fetch_manifest_from_peers(
    plane: &DataPlane,
    image: &Image,
    reference: ManifestRef,
) -> Option<Manifest> {
    let cluster = plane.cluster.as_ref()?;
    let holder = image.locations.iter().find_map(Location::holder);
    let max_bytes = Manifest::max_body_bytes(reference.length);
    let transfer_time = Duration::from_secs((max_bytes / MIN_BYTES_PER_SECOND) as u64);
    let time_limit = cluster.request_timeout() * 2 + transfer_time;

    let mut peers = cluster.others(holder);
    // Ask the peers that are least likely to answer last, because each may cost a timeout.
    peers.sort_by_cached_key(|peer| {
        (
            cluster.has_failed_probe(peer),
            cluster.has_left_service(peer),
        )
    });

    for node in peers {
        let uri = format!("/manifests/{}", hex::encode(reference.name));
        let request = get_body_from_peer(cluster, &node, &uri, max_bytes);
        let Ok(Some(body)) = timeout(time_limit, request).await else {
            continue;
        };

        let decode = move || Manifest::decode(ManifestName(reference.name), body.into());
        let Ok(Ok(manifest)) = spawn_blocking(decode).await else {
            continue;
        };
        if manifest.length() != reference.length {
            continue;
        }

        let files = Arc::clone(&plane.manifests);
        let saved = manifest.clone();
        let saved = spawn_blocking(move || files.put(&saved)).await;
        if !matches!(saved, Ok(Ok(_))) {
            tracing::warn!(image.id = %image.id, "cannot save a manifest received from a peer");
        }
        return Some(manifest);
    }

    None
}
