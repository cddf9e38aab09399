//! A small cache with a TTL, for state such as open RBD images or Swift segment lists that successive range reads
//! reuse.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Maximum number of cached objects. Exceeding it only costs an occasional extra request.
const MAX_ENTRIES: usize = 64;

/// A cache of values by name, each with a TTL.
pub(crate) struct TtlCache<V> {
    /// The entries, oldest first.
    entries: Mutex<VecDeque<(String, Instant, Arc<V>)>>,
    ttl: Duration,
}

impl<V: Default> TtlCache<V> {
    pub(crate) fn new(ttl: Duration) -> Self {
        let entries = Mutex::default();
        Self { entries, ttl }
    }

    /// Returns the value for `name`, inserting a default value if there is none.
    pub(crate) fn get_or_default(&self, name: &str) -> Arc<V> {
        let mut entries = self.entries.lock();
        entries.retain(|(_, since, _)| since.elapsed() < self.ttl);
        if let Some((.., value)) = entries.iter().find(|(key, ..)| key == name) {
            return Arc::clone(value);
        }
        if entries.len() == MAX_ENTRIES {
            entries.pop_front();
        }
        let value = Arc::default();
        entries.push_back((name.to_owned(), Instant::now(), Arc::clone(&value)));
        value
    }

    pub(crate) fn remove(&self, name: &str) {
        self.entries.lock().retain(|(key, ..)| key != name);
    }
}
