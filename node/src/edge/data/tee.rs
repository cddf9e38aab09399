//! An upload that passes through is kept, so that it need not come back over the link. It becomes the image's data only
//! if its hash is the one that the upstream has recorded.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use glimpse_cache::{CHUNK_SIZE, Keep, Manifest};
use glimpse_registry::image::ImageId;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::Proof;
use crate::{
    data::hashes::{Algorithm, Pair},
    edge::{Edge, caller::Caller},
};

/// Pieces that wait for it at most.
const QUEUE: usize = 16;

/// See the module.
pub(in crate::edge) struct Tee {
    input: mpsc::Sender<Bytes>,
    task: AbortOnDropHandle<Option<Taken>>,
}

struct Taken {
    manifest: Manifest,
    hashes: [(Algorithm, Vec<u8>); 2],
}

impl Tee {
    /// None: too many uploads pass already (`limits.concurrent_uploads`).
    pub(in crate::edge) fn new(edge: &Arc<Edge>) -> Option<Self> {
        let place = Arc::clone(&edge.images.tees).try_acquire_owned().ok()?;
        let (edge, (input, pieces)) = (Arc::clone(edge), mpsc::channel(QUEUE));
        let task = tokio::spawn(async move {
            let _place = place;
            take(&edge, pieces).await
        });
        Some(Self {
            input,
            task: AbortOnDropHandle::new(task),
        })
    }

    /// Where the upload's bytes go.
    pub(in crate::edge) fn input(&self) -> mpsc::Sender<Bytes> {
        self.input.clone()
    }

    /// The upstream has taken the upload. What is only staged has no hash yet; a manifest will find its chunks by their names.
    pub(in crate::edge) async fn adopt(self, edge: &Arc<Edge>, caller: &Arc<Caller>, id: ImageId) {
        drop(self.input);
        let taken = tokio::time::timeout(edge.config.edge.health_timeout, self.task);
        let (Ok(Ok(Some(taken))), Ok(right)) = tokio::join!(taken, edge.right(caller, id)) else {
            return;
        };
        let Some((algorithm, wanted)) = right.image.facts.hash() else {
            return;
        };
        let mut hashes = taken.hashes.iter();
        if hashes.any(|(made, hash)| {
            *made == algorithm && hex::encode(hash).eq_ignore_ascii_case(wanted)
        }) && taken.manifest.length() == right.image.size()
        {
            right.image.prove(taken.manifest, Proof::by(algorithm));
        }
    }
}

async fn take(edge: &Edge, mut pieces: mpsc::Receiver<Bytes>) -> Option<Taken> {
    // Which one the upstream makes shows only afterwards.
    let algorithm = edge.config.api.hashing_algorithm;
    let (mut manifest, mut rest) = (Manifest::default(), pieces.recv().await?);
    let hashes = Pair::start(algorithm).ok()?;
    let size = CHUNK_SIZE as usize;
    loop {
        let mut chunk = BytesMut::with_capacity(size);
        while chunk.len() < size {
            if rest.is_empty() {
                let Some(piece) = pieces.recv().await else {
                    break;
                };
                rest = piece;
            }
            chunk.extend_from_slice(&rest.split_to(rest.len().min(size - chunk.len())));
        }
        if chunk.is_empty() {
            break;
        }
        let (len, chunk) = (chunk.len() as u32, chunk.freeze());
        hashes.update(&chunk).await.ok()?;
        manifest.append(edge.cache.keep(vec![chunk], Keep::Both).await.ok()?, len)?;
    }
    let (md5, hash) = hashes.finish().await.ok()?;
    Some(Taken {
        manifest,
        hashes: [(Algorithm::Md5, md5), (algorithm, hash)],
    })
}
