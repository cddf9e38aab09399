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

    /// Takes up to `most` keys, and returns whether more remain. The keys of metadata definitions are all taken in
    /// addition, because a name can move from one namespace to another and both must then be in the same batch.
    pub(crate) fn take(&mut self, most: usize) -> Option<(BTreeSet<Key>, bool)> {
        let all = self.keys.as_mut()?;
        let mut some = all.split_off(&Key::ResourceType(String::new()));
        some.extend(std::iter::from_fn(|| all.pop_first()).take(most));
        Some((some, !all.is_empty()))
    }
}
