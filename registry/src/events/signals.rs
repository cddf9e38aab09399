//! Tells a node's other threads whether events are recorded and when the queue grows, without locking the tables.

use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::{Notify, futures::Notified};

use super::stored::Outbox;

/// The registry has settings for the event queue.
const STORED: u8 = 1;
/// This node's configuration asks for events, whether or not its settings are stored yet.
const REQUIRED: u8 = 2;

/// The signals of one node's event queue.
#[derive(Default)]
pub(crate) struct EventSignals {
    flags: AtomicU8,
    changed: Notify,
}

impl EventSignals {
    /// Returns false if no events are recorded. This is one atomic load, so downloads and writes can always afford it.
    pub(crate) fn is_active(&self) -> bool {
        self.flags.load(Ordering::Acquire) != 0
    }

    /// Marks events as recorded from now on, even before the settings are stored.
    pub(crate) fn mark_recording_required(&self) {
        self.flags.fetch_or(REQUIRED, Ordering::Release);
    }

    /// Returns a future that resolves at the next [`EventSignals::update`], even if it has not been polled by then.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Publishes the state of the queue after the tables have changed.
    pub(crate) fn update(&self, outbox: &Outbox) {
        if outbox.queue.is_some() {
            self.flags.fetch_or(STORED, Ordering::Release);
            self.changed.notify_waiters();
        } else if self.is_active() {
            self.flags.fetch_and(!STORED, Ordering::Release);
        }
    }
}
