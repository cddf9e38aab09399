//! Remembers for which projects the node has just sent a chunk that a boot waits for.
//!
//! The node cannot put such a chunk first on its link, because the data of other responses is already in the kernel. It
//! tells the project's other hosts instead, and they pause their prefetches.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long after its last request a boot is taken to be still running.
const MEMORY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct RecentBoots(Mutex<HashMap<String, Instant>>);

impl RecentBoots {
    pub(super) fn record(&self, project: &str) {
        let mut projects = self.0.lock();
        if projects
            .insert(project.to_owned(), Instant::now())
            .is_none()
        {
            projects.retain(|_, sent_at| sent_at.elapsed() < MEMORY);
        }
    }

    pub(super) fn contains(&self, project: &str) -> bool {
        let sent_at = self.0.lock().get(project).copied();
        sent_at.is_some_and(|sent_at| sent_at.elapsed() < MEMORY)
    }
}
