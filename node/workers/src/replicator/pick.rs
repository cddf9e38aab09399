//! Selects the images for the replicator to examine: those whose record has just changed, and all images in periodic
//! passes.

use std::sync::Arc;

use glimpse_base::Timestamp;
use glimpse_model::image::Image;
use glimpse_registry::{Error, View};
use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};

use crate::{
    Report,
    copies::storage_context::StorageContext,
    framework::{checkpoint::Checkpoint, pass_schedule::PassSchedule},
};

/// The number of image records read per step, once for recently changed images and once for the pass over all images.
const PAGE: usize = 32;

/// The position of the replicator's pass over all images, which is saved across restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PickerState {
    /// The registry row of the next image to examine, or `None` if no pass over all images is in progress.
    cursor: Option<u32>,
}

/// Yields the images that the replicator should examine next.
pub(super) struct ImagePicker {
    storage: Arc<StorageContext>,
    state: PickerState,
    checkpoint: Checkpoint<PickerState>,
    /// Images updated up to this time have already been returned, or will be by a pass over all images.
    seen_until: Timestamp,
    /// The registry's time when images were last picked.
    registry_time: Timestamp,
    /// When the next pass over all images starts, unless one is still in progress then.
    pub(super) schedule: PassSchedule,
    /// The number of passes over all images that have been started.
    passes_started: u64,
}

impl ImagePicker {
    /// Creates a picker. It first finishes any pass over all images that an earlier process began, and then makes a new
    /// pass to cover what has changed meanwhile.
    pub(super) fn new(storage: Arc<StorageContext>, worker: &str) -> Self {
        let registry = &storage.registry;
        let interval = storage.config.replicator.checkpoint_interval;
        let checkpoint = Checkpoint::load_for_this_node(registry, worker, interval);
        Self {
            seen_until: registry.time(),
            registry_time: registry.time(),
            schedule: PassSchedule::periodic_starting_now(storage.config.replicator.interval),
            storage,
            state: checkpoint.saved(),
            checkpoint,
            passes_started: 0,
        }
    }

    /// Returns the next images to examine. The list is empty if there are none for now.
    pub(super) fn next_images(&mut self, view: &View) -> Result<Vec<Arc<Image>>, Error> {
        if view.time() < self.registry_time {
            // The registry's time was set back, so changes can be dated before `seen_until`.
            self.seen_until = view.time();
            self.schedule.request_pass();
        }
        self.registry_time = view.time();

        let mut images = view.changed_after(self.seen_until, PAGE)?;
        if let Some(last) = images.last() {
            self.seen_until = last.updated_at;
        }
        if self.state.cursor.is_none() && self.schedule.is_interval_over() {
            (self.state.cursor, self.passes_started) = (Some(0), self.passes_started + 1);
            self.schedule.start_pass();
        }
        if let Some(cursor) = self.state.cursor {
            let page = view.images_from(cursor, PAGE)?;
            let last = if page.len() == PAGE {
                page.last()
            } else {
                None
            };
            self.state.cursor = last.map(|last| last.row.saturating_add(1));
            if self.state.cursor.is_none() {
                self.schedule.finish_pass(self.storage.registry.clock());
            }
            if !is_planted("only what has changed is placed") {
                images.extend(page);
            }
        }
        Ok(images)
    }

    /// Returns the number of the most recent pass over all images, and whether that pass has ended.
    pub(super) fn latest_pass(&self) -> (u64, bool) {
        (self.passes_started, self.state.cursor.is_none())
    }

    /// Saves the position of the pass over all images to the registry, if the checkpoint interval has passed.
    pub(super) async fn save_checkpoint(&mut self) -> Result<(), Error> {
        if self.checkpoint.is_save_due() {
            self.checkpoint.save(&self.state).await?;
        }
        Ok(())
    }

    pub(super) fn report(&self) -> Report {
        Report {
            cursor: self.state.cursor.map(|row| row.to_string()),
            ..self.schedule.report(self.storage.registry.clock())
        }
    }
}
