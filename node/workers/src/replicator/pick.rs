//! Selects the images for the replicator to examine: those whose record has just changed, and all images in periodic
//! passes.

use std::sync::Arc;

use glimpse_registry::{
    Error, View,
    image::{Image, Timestamp},
};
use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{Report, copies::storage_context::Holdings, framework::checkpoint::Checkpoint};

/// The number of records read per step, both for recent changes and for the pass.
const PAGE: usize = 32;

/// The state that is saved across restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    /// The next row of the current pass, or `None` if no pass is in progress.
    cursor: Option<u32>,
}

/// Yields the images that the replicator should examine next.
pub(super) struct Picker {
    holdings: Arc<Holdings>,
    now: Note,
    checkpoint: Checkpoint<Note>,
    /// Changes up to this time have been seen, or will be covered by a pass.
    seen_until: Timestamp,
    /// When the next pass starts, unless one is still in progress then.
    next_pass: Instant,
    /// The number of passes started. The next field counts those completed.
    begun: u64,
    passes: u64,
    last_pass: Option<Timestamp>,
}

impl Picker {
    /// Creates a picker that first finishes the checkpointed pass, and then makes a full pass to cover what has changed
    /// meanwhile.
    pub(super) fn new(holdings: Arc<Holdings>, worker: &str) -> Self {
        let registry = &holdings.registry;
        let interval = holdings.config.replicator.checkpoint_interval;
        let checkpoint = Checkpoint::of_node(registry, worker, interval);
        Self {
            seen_until: registry.time(),
            holdings,
            now: checkpoint.kept(),
            checkpoint,
            next_pass: Instant::now(),
            begun: 0,
            passes: 0,
            last_pass: None,
        }
    }

    /// Starts a new pass as soon as the current one, if any, has ended.
    pub(super) fn hurry(&mut self) {
        self.next_pass = Instant::now();
    }

    /// Returns the next images to examine. The list is empty if there are none for now.
    pub(super) fn next(&mut self, view: &View) -> Result<Vec<Arc<Image>>, Error> {
        let mut images = view.changed_after(self.seen_until, PAGE)?;
        self.seen_until = images
            .last()
            .map_or(self.seen_until, |last| last.updated_at);
        if self.now.cursor.is_none() && self.next_pass <= Instant::now() {
            (self.now.cursor, self.begun) = (Some(0), self.begun + 1);
            self.next_pass = Instant::now() + self.holdings.config.replicator.interval;
        }
        if let Some(cursor) = self.now.cursor {
            let page = view.images_from(cursor, PAGE)?;
            let last = page.last().filter(|_| page.len() == PAGE);
            self.now.cursor = last.map(|last| last.row.saturating_add(1));
            if self.now.cursor.is_none() {
                (self.passes, self.last_pass) =
                    (self.passes + 1, Some(self.holdings.registry.clock()));
            }
            images.extend(
                page.into_iter()
                    .filter(|_| !is_planted("only what has changed is placed")),
            );
        }
        Ok(images)
    }

    /// Returns the number of the most recent pass, and whether it has ended.
    pub(super) fn pass(&self) -> (u64, bool) {
        (self.begun, self.now.cursor.is_none())
    }

    /// Saves the position of a long pass, if a checkpoint is due.
    pub(super) async fn save(&mut self) -> Result<(), Error> {
        if self.checkpoint.is_due() {
            self.checkpoint.keep(&self.now).await?;
        }
        Ok(())
    }

    pub(super) fn report(&self) -> Report {
        let left = self.next_pass.saturating_duration_since(Instant::now());
        Report {
            passes: self.passes,
            last_pass: self.last_pass,
            next_pass: Some(self.holdings.registry.clock().plus(left)),
            cursor: self.now.cursor.map(|row| row.to_string()),
            ..Report::default()
        }
    }
}
