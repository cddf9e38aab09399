//! Reports where each chunk of an image is on this node. Looking does not count as a read, so it does not change what
//! the cache evicts.

use glimpse_cache::{ChunkRef, Whereabouts};
use glimpse_model::image::Image;
use glimpse_protocol::reports::cache::ChunkRun;

use super::contents::load_local_manifest;
use crate::{plane::DataPlane, stores::locations::Locations};

/// Maximum number of runs that are listed for one image. The chunks after them are left out.
const MAX_RUNS: usize = 10_000;

/// Returns the states of an image's chunks (`memory`, `disk`, `store`, `zero`, `evicted` or `absent`), or `None` if
/// this node does not have its manifest. An uncached chunk has the state `store` if a local store is read directly, or
/// if `has_own_copy`. Blocks on disk I/O.
pub fn chunk_runs(plane: &DataPlane, image: &Image, has_own_copy: bool) -> Option<Vec<ChunkRun>> {
    let manifest = load_local_manifest(plane, image)?;
    let is_local = has_own_copy || Locations::of(image, &plane.stores, &[]).is_first_local();
    let mut runs: Vec<ChunkRun> = Vec::new();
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
            _ => runs.push(ChunkRun {
                first: index,
                count: 1,
                state: state.to_owned(),
                from: None,
            }),
        }
    }
    Some(runs)
}
