//! What is known of the few objects that were read last: images are read range by range.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Objects at most. No key: one more costs a request more, now and then.
const MOST: usize = 64;

/// Values by name, each for a time.
pub(crate) struct Recent<V> {
    /// The oldest first.
    known: Mutex<VecDeque<(String, Instant, Arc<V>)>>,
    lasts: Duration,
}

impl<V: Default> Recent<V> {
    pub(crate) fn new(lasts: Duration) -> Self {
        let known = Mutex::default();
        Self { known, lasts }
    }

    /// The value of that name, or a new one.
    pub(crate) fn of(&self, name: &str) -> Arc<V> {
        let mut known = self.known.lock();
        known.retain(|(_, since, _)| since.elapsed() < self.lasts);
        if let Some((.., value)) = known.iter().find(|(of, ..)| of == name) {
            return Arc::clone(value);
        }
        if known.len() == MOST {
            known.pop_front();
        }
        let value = Arc::default();
        known.push_back((name.to_owned(), Instant::now(), Arc::clone(&value)));
        value
    }

    pub(crate) fn forget(&self, name: &str) {
        self.known.lock().retain(|(of, ..)| of != name);
    }
}
