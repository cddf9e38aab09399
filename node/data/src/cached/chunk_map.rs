//! Reports where each chunk of an image is on this node. Looking does not count as a read, so it does not change what
//! the cache evicts.

use glimpse_cache::{ChunkRef, Whereabouts};
use glimpse_model::image::Image;
use serde::{Deserialize, Serialize};

use super::contents::load_local_manifest;
use crate::{plane::DataPlane, stores::locations::Locations};

/// Maximum number of runs that are listed for one image. The chunks after them are left out.
const MAX_RUNS: usize = 10_000;

/// A run of consecutive chunks with the same state.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChunkStateRun {
    /// The index of the first chunk.
    pub first: u32,
    /// The number of chunks.
    pub count: u32,
    /// For an image: `memory`, `disk`, `store` (a local store), `zero`, `evicted` or `absent`. For a download: where
    /// the hit was (`memory`, `disk`, `zero`), the miss reason as it appears in the log, or `trusted`.
    pub state: String,
    /// The store or peer that supplied the chunks of a download.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

/// Returns the states of an image's chunks, or `None` if this node does not have its manifest. Blocks on disk I/O.
pub fn chunk_runs(plane: &DataPlane, image: &Image) -> Option<Vec<ChunkStateRun>> {
    list_chunk_state_runs(plane, image, false)
}

/// Like [`chunk_runs`]. If `has_own_copy`, uncached chunks have the state `store` even if that store is not read
/// directly.
pub(crate) fn list_chunk_state_runs(
    plane: &DataPlane,
    image: &Image,
    has_own_copy: bool,
) -> Option<Vec<ChunkStateRun>> {
    let manifest = load_local_manifest(plane, image)?;
    let is_local = has_own_copy || Locations::of(image, &plane.stores, &[]).is_first_local();
    let mut runs: Vec<ChunkStateRun> = Vec::new();
    for index in 0..manifest.chunk_count() {
        let state = match manifest.chunk(index) {
            ChunkRef::Zero => "zero",
            ChunkRef::Data(name) => match plane.cache.whereabouts(name) {
                Whereabouts::Memory => "memory",
                Whereabouts::Disk => "disk",
                Whereabouts::Evicted | Whereabouts::Absent if is_local => "store",
                Whereabouts::Evicted => "evicted",
                Whereabouts::Absent => "absent",
            },
        };
        let known = runs.len();
        match runs.last_mut() {
            Some(last) if last.state == state => last.count += 1,
            _ if known == MAX_RUNS => break,
            _ => runs.push(ChunkStateRun {
                first: index,
                count: 1,
                state: state.to_owned(),
                from: None,
            }),
        }
    }
    Some(runs)
}
