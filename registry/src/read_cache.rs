//! Caches decoded image records and row numbers, so that repeated access to an image needs neither a table lookup nor
//! decoding.
//!
//! The cache is direct-mapped: each key has one slot, and a colliding key evicts it. Only readers of the latest
//! checkpoint may read or fill the slots, because the contents may be too new for an older one. To guarantee this, the
//! log index of the reader's checkpoint is compared with the cache's under the slot's lock. A new checkpoint first
//! advances the cache's log index, then clears the slots of the rows it wrote, and only then becomes visible to
//! readers.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use glimpse_replication::{Fault, LogIndex};
use parking_lot::Mutex;

use crate::image::{Image, ImageId};

/// The record cache and the row number cache each get one slot per this many bytes of the tables' memory budget.
/// Together they use at most a quarter of that budget, and usually far less.
const MEMORY_PER_RECORD: usize = 64 << 10;
const MEMORY_PER_ROW: usize = 512;
/// Maximum encoded size of a cached record, in bytes. A decoded record takes about three times as much.
pub(crate) const MAX_RECORD_BYTES: usize = 4 << 10;

/// Fixed-size caches of decoded image records and of the row number for each image id.
pub(crate) struct ReadCache {
    /// The applied index of the checkpoint that the cached entries belong to.
    checkpoint_index: AtomicU64,
    records: Slots<u32, Arc<Image>>,
    /// Records changed since the checkpoint, each with the bytes it was decoded from.
    changed: Slots<u32, (Arc<[u8]>, Arc<Image>)>,
    rows: Slots<ImageId, u32>,
}

impl ReadCache {
    /// Creates a cache sized for tables with a budget of `memory` bytes.
    pub(crate) fn for_memory_budget(memory: usize) -> Self {
        Self {
            checkpoint_index: AtomicU64::new(0),
            records: Slots::new(memory / MEMORY_PER_RECORD),
            changed: Slots::new(memory / MEMORY_PER_RECORD / 4),
            rows: Slots::new(memory / MEMORY_PER_ROW),
        }
    }

    /// Returns the cached record of a row, if it is valid for the checkpoint at `index`.
    pub(crate) fn record(&self, index: LogIndex, row: u32) -> Option<Arc<Image>> {
        self.records.get(&row, || self.is_latest_checkpoint(index))
    }

    /// Caches a record read from the checkpoint at `index`, if that is still the latest.
    pub(crate) fn insert_record(&self, index: LogIndex, image: &Arc<Image>) {
        let image = Arc::clone(image);
        self.records
            .put(image.row, image, || self.is_latest_checkpoint(index));
    }

    /// Decodes `bytes`, an image record that has not been checkpointed yet. A later call with the same `Arc` gets the
    /// cached result, unless another row has taken its slot.
    pub(crate) fn get_or_decode_changed_record(
        &self,
        row: u32,
        bytes: &Arc<[u8]>,
        decode: impl FnOnce() -> Result<Arc<Image>, Fault>,
    ) -> Result<Arc<Image>, Fault> {
        let cached = self.changed.get(&row, || true);
        if let Some((_, image)) = cached.filter(|(source, _)| Arc::ptr_eq(source, bytes)) {
            return Ok(image);
        }
        let image = decode()?;
        if bytes.len() <= MAX_RECORD_BYTES {
            let value = (Arc::clone(bytes), Arc::clone(&image));
            self.changed.put(row, value, || true);
        }
        Ok(image)
    }

    /// Returns the cached row number of an image, if it is valid for the checkpoint at `index`.
    pub(crate) fn cached_row_number(&self, index: LogIndex, id: ImageId) -> Option<u32> {
        self.rows.get(&id, || self.is_latest_checkpoint(index))
    }

    /// Caches a row number read from the checkpoint at `index`, if that is still the latest.
    pub(crate) fn insert_row_number(&self, index: LogIndex, id: ImageId, row: u32) {
        self.rows.put(id, row, || self.is_latest_checkpoint(index));
    }

    /// Advances to the checkpoint at `index`, and invalidates the records and ids that it changed. Must be called
    /// before any reader can see that checkpoint.
    pub(crate) fn advance_to_checkpoint(
        &self,
        index: LogIndex,
        records: impl IntoIterator<Item = u32>,
        ids: impl IntoIterator<Item = ImageId>,
    ) {
        self.checkpoint_index.store(index, Ordering::Release);
        for row in records {
            self.records.invalidate(&row);
            self.changed.invalidate(&row);
        }
        for id in ids {
            self.rows.invalidate(&id);
        }
    }

    /// Empties the cache after the tables were opened or replaced. `index` is the log index of their checkpoint.
    pub(crate) fn clear(&self, index: LogIndex) {
        self.checkpoint_index.store(index, Ordering::Release);
        self.records.clear();
        self.changed.clear();
        self.rows.clear();
    }

    fn is_latest_checkpoint(&self, index: LogIndex) -> bool {
        self.checkpoint_index.load(Ordering::Acquire) == index
    }
}

/// A cache key that can be mapped to a slot.
trait SlotKey: Eq {
    /// Returns an evenly distributed number that selects the slot.
    fn slot_hash(&self) -> usize;
}

impl SlotKey for u32 {
    fn slot_hash(&self) -> usize {
        *self as usize
    }
}

impl SlotKey for ImageId {
    fn slot_hash(&self) -> usize {
        // The last bits of an id are random.
        let last = self.0.last_chunk().copied();
        usize::from_be_bytes(last.unwrap_or_default())
    }
}

type Slot<K, V> = Mutex<Option<(K, V)>>;

/// A direct-mapped cache. It always has at least one slot.
struct Slots<K, V>(Box<[Slot<K, V>]>);

impl<K: SlotKey, V: Clone> Slots<K, V> {
    fn new(count: usize) -> Self {
        Self((0..count.max(1)).map(|_| Mutex::new(None)).collect())
    }

    /// Returns the cached value if `is_valid` returns true. As in [`Slots::put`], it is called under the slot's lock.
    fn get(&self, key: &K, is_valid: impl Fn() -> bool) -> Option<V> {
        let slot = self.slot(key).lock();
        let (cached, value) = slot.as_ref()?;
        (cached == key && is_valid()).then(|| value.clone())
    }

    fn put(&self, key: K, value: V, is_valid: impl Fn() -> bool) {
        let mut slot = self.slot(&key).lock();
        if is_valid() {
            *slot = Some((key, value));
        }
    }

    fn invalidate(&self, key: &K) {
        *self.slot(key).lock() = None;
    }

    fn clear(&self) {
        for slot in &self.0 {
            *slot.lock() = None;
        }
    }

    fn slot(&self, key: &K) -> &Slot<K, V> {
        &self.0[key.slot_hash() % self.0.len()]
    }
}
