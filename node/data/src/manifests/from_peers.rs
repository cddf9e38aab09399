//! Fetches a missing manifest from a peer, which avoids reading the whole image to rebuild it.

use std::sync::Arc;

use glimpse_cache::{Manifest, ManifestName};
use glimpse_model::image::{Image, Location, ManifestRef};
use tokio::time::timeout;

use crate::{peers::requests::get_body_from_peer, plane::DataPlane};

/// Allowance in bytes for the part of an encoded manifest that is not chunk digests.
const OVERHEAD: u64 = 64 << 10;

/// Asks the peers for a manifest, starting with the node that stores the image's data. The result is verified against
/// its digest and saved locally.
pub(crate) async fn fetch_manifest_from_peers(
    plane: &DataPlane,
    image: &Image,
    reference: ManifestRef,
) -> Option<Manifest> {
    let cluster = plane.cluster.as_ref()?;
    let holder = image.locations.iter().find_map(Location::holder);
    let chunks = reference
        .length
        .div_ceil(u64::from(reference.chunk_size.max(1)));
    let max_bytes = usize::try_from(OVERHEAD + chunks * 40).ok()?;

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
        let Ok(Some(body)) = timeout(cluster.request_timeout() * 2, request).await else {
            continue;
        };

        let Ok(manifest) = Manifest::decode(ManifestName(reference.name), &body) else {
            continue;
        };
        if manifest.length() != reference.length {
            continue;
        }

        let files = Arc::clone(&plane.manifests);
        let saved = manifest.clone();
        let saved = glimpse_base::concurrency::spawn_blocking(move || files.put(&saved)).await;
        if !matches!(saved, Ok(Ok(_))) {
            tracing::warn!(image.id = %image.id, "cannot save a manifest received from a peer");
        }
        return Some(manifest);
    }

    None
}
