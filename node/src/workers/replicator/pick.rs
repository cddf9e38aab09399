//! Which images the replicator looks at: those whose record has just changed, and all of them pass by pass.

use std::sync::Arc;

use glimpse_registry::{
    Error, View,
    image::{Image, Timestamp},
};
use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::workers::{Report, checkpoint::Checkpoint, holdings::Holdings};

/// Records that are read in one step, of either kind.
const PAGE: usize = 32;

/// What is kept across a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    /// The row at which the pass is; `None`: there is none.
    cursor: Option<u32>,
}

/// See the module.
pub(super) struct Picker {
    holdings: Arc<Holdings>,
    now: Note,
    checkpoint: Checkpoint<Note>,
    /// Changes up to this were seen, or will be by a pass.
    seen_until: Timestamp,
    /// When the next pass begins, if none is under way then.
    next_pass: Instant,
    /// How many have begun, and ended.
    begun: u64,
    passes: u64,
    last_pass: Option<Timestamp>,
}

impl Picker {
    /// It ends the pass that its last note speaks of, and then makes a whole one: for what has changed meanwhile.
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

    /// A pass begins, after the one that is under way.
    pub(super) fn hurry(&mut self) {
        self.next_pass = Instant::now();
    }

    /// The next ones; none: for now there are no more.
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

    /// The number of the last pass that has begun, and whether it has ended.
    pub(super) fn pass(&self) -> (u64, bool) {
        (self.begun, self.now.cursor.is_none())
    }

    /// Keeps how far a pass is that lasts long.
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
