//! Merges the checkpointed rows of a table with the in-memory changes layered over them, so that they read as one
//! table.

use std::{iter::Peekable, ops::Deref, sync::Arc};

use glimpse_model::query::Direction;
use glimpse_replication::Fault;
use redb::OwnedAccessGuard;
use roaring::RoaringBitmap;

use crate::{
    changes::{BitmapDelta, Key},
    postings::decode_row_bitmap,
};

/// The bytes of a table key or value, either from the checkpoint on disk or from the changes in memory.
pub(crate) enum Value {
    /// Bytes read from the checkpointed tables. Until they are dropped, redb cannot reuse the pages of that checkpoint.
    Checkpointed(OwnedAccessGuard<&'static [u8]>),
    /// A changed value that has not been checkpointed yet.
    Changed(Arc<[u8]>),
    /// The key of a changed row or bitmap.
    Key(Key),
}

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Checkpointed(bytes) => bytes.value(),
            Self::Changed(bytes) => bytes,
            Self::Key(key) => key,
        }
    }
}

/// An iterator over one layer of a table (the checkpoint or a set of changes), sorted by key in either direction.
pub(crate) type Layer<'v, T> = Box<dyn Iterator<Item = Result<(Value, T), Fault>> + 'v>;

/// Merges sorted layers and yields each key once.
pub(crate) struct Layers<'v, T> {
    layers: Vec<Peekable<Layer<'v, T>>>,
    direction: Direction,
    /// Combines the entries that two layers have for one key. The first argument comes from the older layer.
    join: fn(T, T) -> T,
}

impl<'v, T> Layers<'v, T> {
    /// Merges `layers`, given oldest first. All must be sorted in `direction`.
    pub(crate) fn new(
        layers: impl IntoIterator<Item = Layer<'v, T>>,
        direction: Direction,
        join: fn(T, T) -> T,
    ) -> Self {
        let mut layers: Vec<_> = layers.into_iter().map(Iterator::peekable).collect();
        layers.retain_mut(|layer| layer.peek().is_some());
        Self {
            layers,
            direction,
            join,
        }
    }
}

impl<T> Iterator for Layers<'_, T> {
    type Item = Result<(Value, T), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        if let [only] = self.layers.as_mut_slice() {
            return only.next();
        }
        let heads: Vec<_> = self.layers.iter_mut().map(Peekable::peek).collect();
        let keys = heads
            .iter()
            .filter_map(|head| Some(&*head.as_ref()?.as_ref().ok()?.0));
        let next = match self.direction {
            Direction::Ascending => keys.min(),
            Direction::Descending => keys.max(),
        };
        // An error from any layer is returned immediately.
        let is_next = |head: &Option<&Result<(Value, T), Fault>>| match head {
            Some(Ok((key, _))) => Some(&**key) == next,
            Some(Err(_)) => true,
            None => false,
        };
        let is_next: Vec<bool> = heads.iter().map(is_next).collect();
        let mut found: Option<(Value, T)> = None;
        for (layer, is_next) in self.layers.iter_mut().zip(is_next) {
            if !is_next {
                continue;
            }
            let (key, newer) = match layer.next()? {
                Ok(entry) => entry,
                Err(fault) => return Some(Err(fault)),
            };
            let joined = match found {
                Some((_, older)) => (self.join)(older, newer),
                None => newer,
            };
            found = Some((key, joined));
        }
        found.map(Ok)
    }
}

/// One index bitmap: its checkpointed contents plus the changes since.
#[derive(Default)]
pub(crate) struct LayeredBitmap<'v> {
    pub(crate) checkpointed: Option<Value>,
    /// The changes since the checkpoint, older layer first.
    pub(crate) deltas: [Option<&'v BitmapDelta>; 2],
}

impl LayeredBitmap<'_> {
    /// Combines what two layers hold for the same bitmap.
    pub(crate) fn join(older: Self, newer: Self) -> Self {
        let [first, second] = older.deltas;
        let [third, fourth] = newer.deltas;
        Self {
            checkpointed: older.checkpointed.or(newer.checkpointed),
            deltas: [first.or(third), second.or(fourth)],
        }
    }

    /// Returns the bitmap's current rows, which may be empty.
    pub(crate) fn rows(&self) -> Result<RoaringBitmap, Fault> {
        let written = self.checkpointed.as_deref().map(decode_row_bitmap);
        let mut rows = written.transpose()?.unwrap_or_default();
        for delta in self.deltas.iter().flatten() {
            delta.apply(&mut rows);
        }
        Ok(rows)
    }
}
