//! Lets one node, the image's owner by rendezvous hashing, compute a missing manifest for the whole cluster. It reads
//! the image and streams the chunk digests to its peers as it computes them. The peers fetch the chunks by digest.

use std::{io, sync::Arc};

use anyhow::{Context as _, anyhow, ensure};
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use glimpse_base::ImageId;
use glimpse_cache::{ChunkName, ChunkRef, Manifest, ManifestName, chunk_len};
use glimpse_cluster::{Cluster, MessageReader, Peer, RequestPurpose, messages};
use glimpse_model::image::Image;
use tokio::sync::mpsc;

use super::{
    LoadedManifest,
    pass_progress::{ChunkDigests, PassProgress},
    rebuild::digests_for_full_download,
};
use crate::{peers::requests, plane::DataPlane};

/// A message from the node that computes a manifest: a tag byte and a digest. An all-zero chunk has no digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DigestMessage {
    Chunk(ChunkRef),
    /// The final message, with the digest of the manifest that was recorded.
    Complete(ManifestName),
}

/// Maximum size of an encoded message in bytes.
const MAX_MESSAGE_BYTES: usize = 33;
/// How many peers may fail to compute an image's manifest before this node reads the image itself.
const MAX_OWNERS_TRIED: usize = 2;
/// Maximum number of messages buffered for a slow peer.
const MAX_QUEUED_MESSAGES: usize = 256;

impl DigestMessage {
    fn encode(self) -> Bytes {
        let (kind, name) = match self {
            Self::Chunk(ChunkRef::Zero) => return Bytes::from_static(&[0]),
            Self::Chunk(ChunkRef::Data(name)) => (1, name.0),
            Self::Complete(name) => (2, name.0),
        };
        [&[kind], name.as_slice()].concat().into()
    }

    fn decode(message: &[u8]) -> Option<Self> {
        let (kind, name) = message.split_first()?;
        let name = || name.try_into().ok();
        Some(match kind {
            0 => Self::Chunk(ChunkRef::Zero),
            1 => Self::Chunk(ChunkRef::Data(ChunkName(name()?))),
            2 => Self::Complete(ManifestName(name()?)),
            _ => return None,
        })
    }
}

/// Asks the peer chosen for this image to compute its manifest, and forwards the chunk digests to `progress`. Returns
/// `None` if this node is the chosen one or no peer succeeds.
pub(crate) async fn fetch_manifest_from_owner(
    plane: &DataPlane,
    image: &Image,
    progress: &PassProgress,
) -> Option<Arc<LoadedManifest>> {
    let cluster = plane.cluster.as_ref()?;
    let mut tried = 0;
    for node in cluster.owners(&image.id.0) {
        let received = receive_chunk_digests_from_peer(cluster, &node, image.id, progress).await;
        cluster.record_response(&node, received.as_ref().err());
        let followed = match received {
            Ok(Some((found, name))) => verify_peer_manifest(plane, image.id, found, name).await,
            Ok(None) => Err(anyhow!("the peer could not read the image")),
            // The peer is unreachable, so ask the next one.
            Err(_) => continue,
        };
        let cause = match followed {
            Ok(known) => return Some(known),
            Err(cause) => cause.to_string(),
        };
        let id = image.id;
        let name = &node.name;
        tracing::info!(
            image.id = %id,
            peer.name = name,
            cause,
            "a peer could not compute the manifest; falling back to another node"
        );
        // The failure may be transient, so ask one more peer before reading the image on this node.
        tried += 1;
        if tried == MAX_OWNERS_TRIED {
            break;
        }
    }
    None
}

/// Receives chunk digests from `node` and publishes them to `progress`. Returns the complete manifest and its digest,
/// `None` if the node gives up, or an error if it does not respond.
async fn receive_chunk_digests_from_peer(
    cluster: &Arc<Cluster>,
    node: &Peer,
    image: ImageId,
    progress: &PassProgress,
) -> io::Result<Option<(Manifest, ManifestName)>> {
    let path = format!("/readings/{image}");
    let response = requests::get_from_peer(cluster, node, RequestPurpose::Reading, &path).await?;
    let mut messages = MessageReader::new(response.into_body(), cluster.peer_timeout());
    let mut found = Manifest::default();
    while let Some(message) = messages.next(MAX_MESSAGE_BYTES).await? {
        match DigestMessage::decode(&message.concat()).ok_or(io::ErrorKind::InvalidData)? {
            DigestMessage::Chunk(chunk) => {
                let len = chunk_len(progress.length(), found.chunk_count());
                progress.publish_chunk(found.chunk_count(), chunk, len);
                found.append(chunk, len).ok_or(io::ErrorKind::InvalidData)?;
            }
            DigestMessage::Complete(name) => {
                messages.end().await?;
                return Ok(Some((found, name)));
            }
        }
    }
    Ok(None)
}

/// Accepts a peer's manifest only if it matches the digest in the registry. A peer's claim alone is not trusted.
async fn verify_peer_manifest(
    plane: &DataPlane,
    id: ImageId,
    found: Manifest,
    name: ManifestName,
) -> anyhow::Result<Arc<LoadedManifest>> {
    let image = plane.registry.read().await?.image(id)?;
    let recorded = image.and_then(|image| Some(image.manifest?.name));
    let is_valid = recorded == Some(name.0) && found.encode().0 == name;
    ensure!(
        is_valid,
        "the peer's manifest does not match the image record"
    );
    Ok(plane.data.manifests.insert(name, found))
}

/// Returns a response body that streams an image's chunk digests to a peer's [`fetch_manifest_from_owner`]. The stream ends early if
/// this node cannot read the image.
pub(crate) fn chunk_digest_response_body(plane: &Arc<DataPlane>, id: ImageId) -> Body {
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let plane = Arc::clone(plane);
    glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
        if let Err(error) = send_chunk_digests_to_peer(&plane, id, &sender).await {
            let error = error.to_string();
            tracing::debug!(image.id = %id, error, "cannot send an image's chunk digests to a peer");
        }
    }));
    messages::body(stream::poll_fn(move |cx| receiver.poll_recv(cx)))
}

async fn send_chunk_digests_to_peer(
    plane: &Arc<DataPlane>,
    id: ImageId,
    to: &mpsc::Sender<Bytes>,
) -> anyhow::Result<()> {
    let image = plane.registry.read().await?.image(id)?;
    let image = image.context("there is no such image")?;
    let digests = digests_for_full_download(plane, &image).await?;
    let mut index = 0;
    while digests.chunk_len(index) > 0 {
        let message = DigestMessage::Chunk(digests.chunk(index).await?);
        to.send(message.encode()).await?;
        index += 1;
    }
    let loaded = match digests {
        ChunkDigests::Known(loaded) => loaded,
        ChunkDigests::Coming(progress) => progress.outcome().await?,
    };
    let message = DigestMessage::Complete(loaded.manifest.encode().0);
    Ok(to.send(message.encode()).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_messages_round_trip() {
        let name = [9; 32];
        for original in [
            DigestMessage::Chunk(ChunkRef::Zero),
            DigestMessage::Chunk(ChunkRef::Data(ChunkName(name))),
            DigestMessage::Complete(ManifestName(name)),
        ] {
            let message = original.encode();
            assert!(message.len() <= MAX_MESSAGE_BYTES);
            assert_eq!(DigestMessage::decode(&message), Some(original));
        }
        assert_eq!(DigestMessage::Chunk(ChunkRef::Zero).encode().len(), 1);
        for wrong in [&b""[..], b"\x01ab", b"\x03", &[2; 34]] {
            assert_eq!(DigestMessage::decode(wrong), None);
        }
    }
}
