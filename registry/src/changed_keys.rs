//! Collects the keys of the records that commands change during a migration, so that the migration can copy those
//! records again (see [`crate::moving`]).

use std::collections::BTreeSet;

use crate::record::Key;

/// The keys of the records that changed during a migration and that its `Follower` has not returned yet.
pub(crate) struct ChangedKeys {
    /// The changed keys, or `None` if tracking failed because too many accumulated or all tables were replaced.
    pub(crate) keys: Option<BTreeSet<Key>>,
    max_keys: usize,
}

impl ChangedKeys {
    pub(crate) const fn new(max_keys: usize) -> Self {
        let keys = Some(BTreeSet::new());
        Self { keys, max_keys }
    }

    pub(crate) fn record(&mut self, keys: impl Iterator<Item = Key>) {
        if let Some(all) = &mut self.keys {
            all.extend(keys);
        }
        self.keys.take_if(|all| all.len() > self.max_keys);
    }

    /// Removes and returns a batch of keys, and whether more remain. Returns `None` if tracking has failed.
    ///
    /// The batch has all keys of metadata definitions and up to `limit` other keys. The definitions are not split
    /// across batches, because a name can move from one namespace to another and both must be copied together.
    pub(crate) fn take(&mut self, limit: usize) -> Option<(BTreeSet<Key>, bool)> {
        let all = self.keys.as_mut()?;
        let mut batch = all.split_off(&Key::ResourceType(String::new()));
        batch.extend(std::iter::from_fn(|| all.pop_first()).take(limit));
        Some((batch, !all.is_empty()))
    }
}
