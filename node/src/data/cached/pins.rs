//! Images that stay in the cache whatever else is read.
//!
//! What stays are their chunks in the disk tier. Which those are is told to the cache whenever a pin comes or goes, an
//! image's manifest may have become known, or an image is gone.

use std::collections::HashSet;

use glimpse_cache::{CHUNK_SIZE, ChunkName};
use glimpse_registry::{View, image::ImageId};

use super::{
    Cached,
    contents::{manifest_in, with_data},
};
use crate::app::App;

impl Cached {
    /// Whether any image is pinned only because it was in a set.
    pub fn has_pins_of_sets(&self) -> bool {
        !self.state.lock().of_sets.is_empty()
    }

    /// Makes these the images that sets pin; what was pinned by hand stays. Those that were not pinned before.
    pub fn pin_sets(&self, members: &[ImageId]) -> Vec<ImageId> {
        let mut state = self.state.lock();
        let left = state.of_sets.iter().filter(|id| !members.contains(id));
        for id in Vec::from_iter(left.copied()) {
            state.unpin(id);
        }
        let room = self.bounds.0.saturating_sub(state.pins.len());
        let new = members.iter().filter(|id| !state.pins.contains(id));
        let new = Vec::from_iter(new.take(room).copied());
        state.pins.extend(&new);
        state.of_sets.extend(&new);
        state.changed |= !new.is_empty();
        new
    }
}

/// Has the cache keep the chunks of pinned images, and no others. Images that are gone are pinned no more, nor those that
/// do not fit beside the ones that were pinned before them. `known`: those that were pinned before there was this view;
/// it may lack others. Blocks.
pub fn apply_pins(
    app: &App,
    view: &View,
    known: &[ImageId],
) -> Result<(), glimpse_registry::Error> {
    let cached = &app.data.cached;
    let _one = cached.pinning.lock();
    let most = app.config.cache.most_pinned();
    let mut kept: HashSet<ChunkName> = HashSet::new();
    // Of images whose chunks are not known yet.
    let mut unknown = 0;
    for id in cached.pins() {
        let Some(image) = with_data(view, id)? else {
            if known.contains(&id) {
                cached.pin(id, false);
            }
            continue;
        };
        let manifest = manifest_in(app, &image);
        let (names, size) = match &manifest {
            Some(manifest) => (manifest.names(), 0),
            None => (&[][..], image.size.unwrap_or(0)),
        };
        let more = names.iter().filter(|name| !kept.contains(name));
        let more: HashSet<ChunkName> = more.copied().collect();
        let chunks = (kept.len() + more.len()) as u64;
        let bytes = chunks * u64::from(CHUNK_SIZE) + unknown + size;
        if bytes > most {
            let cause = format!(
                "Pinned images would take {bytes} bytes of the cache, which are more than {most}."
            );
            tracing::warn!(image.id = %id, cause, "an image is not pinned any more");
            cached.pin(id, false);
            cached.note_failed(id, cause, app.registry.clock());
            continue;
        }
        unknown += size;
        kept.extend(more);
    }
    app.cache.pin(kept);
    Ok(())
}
