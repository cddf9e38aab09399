//! Caches decoded image records and row numbers, so that repeated access to an image needs neither a table lookup nor
//! decoding.
//!
//! The cache is direct-mapped: each key has one slot, and a colliding key evicts it. Only readers of the latest
//! checkpoint may read or fill the slots, because the contents may be too new for an older one. To guarantee this, the
//! log index of the reader's checkpoint is compared with the cache's under the slot's lock. A new checkpoint first
//! advances the cache's log index, then clears the slots of the rows it wrote, and only then becomes visible to
//! readers.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use glimpse_base::ImageId;
use glimpse_model::image::Image;
use glimpse_replication::{Fault, LogIndex};
use parking_lot::RwLock;

/// The record cache and the row number cache each get one slot per this many bytes of the tables' memory budget.
/// Together they use at most a quarter of that budget, and usually far less.
const MEMORY_PER_RECORD: usize = 64 << 10;
const MEMORY_PER_ROW: usize = 512;
/// The memory for decoded records, in bytes for each slot. A large record uses what smaller ones and empty slots leave.
const BYTES_PER_SLOT: usize = 12 << 10;
/// Slots are allocated this many at a time when one of them is first used, so a small registry needs few of them.
const SLOTS_PER_PAGE: usize = 256;

/// Estimates the memory of a decoded record, in bytes. Each property and tag has allocations of its own.
fn decoded_size(image: &Image, encoded: &[u8]) -> usize {
    let items = image.attributes.properties.len() + image.attributes.tags.len();
    size_of::<Image>() + encoded.len() + 96 * items
}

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
    pub(crate) fn insert_record(&self, index: LogIndex, image: &Arc<Image>, encoded: &[u8]) {
        let size = decoded_size(image, encoded);
        self.records.put(image.row, Arc::clone(image), size, || {
            self.is_latest_checkpoint(index)
        });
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
        let value = (Arc::clone(bytes), Arc::clone(&image));
        self.changed
            .put(row, value, decoded_size(&image, bytes), || true);
        Ok(image)
    }

    /// Returns the cached row number of an image, if it is valid for the checkpoint at `index`.
    pub(crate) fn cached_row_number(&self, index: LogIndex, id: ImageId) -> Option<u32> {
        self.rows.get(&id, || self.is_latest_checkpoint(index))
    }

    /// Caches a row number read from the checkpoint at `index`, if that is still the latest.
    pub(crate) fn insert_row_number(&self, index: LogIndex, id: ImageId, row: u32) {
        self.rows
            .put(id, row, 0, || self.is_latest_checkpoint(index));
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

    /// Empties the cache after the tables were replaced. `index` is the log index of their checkpoint.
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

struct Entry<K, V> {
    key: K,
    value: V,
    /// The memory that the value owns outside its slot, in bytes.
    bytes: u32,
}

type Slot<K, V> = RwLock<Option<Entry<K, V>>>;
type Page<K, V> = OnceLock<Box<[Slot<K, V>]>>;

/// A direct-mapped cache with a limit on the total size of its values. It always has at least one slot.
struct Slots<K, V> {
    count: usize,
    pages: Box<[Page<K, V>]>,
    free_bytes: AtomicUsize,
    next_eviction: AtomicUsize,
}

impl<K: SlotKey, V: Clone> Slots<K, V> {
    fn new(count: usize) -> Self {
        let count = count.max(1);
        Self {
            count,
            pages: (0..count.div_ceil(SLOTS_PER_PAGE))
                .map(|_| OnceLock::new())
                .collect(),
            free_bytes: AtomicUsize::new(count.saturating_mul(BYTES_PER_SLOT)),
            next_eviction: AtomicUsize::new(0),
        }
    }

    /// Returns the cached value if `is_valid` returns true. As in [`Slots::put`], it is called under the slot's lock.
    fn get(&self, key: &K, is_valid: impl Fn() -> bool) -> Option<V> {
        let slot = self.slot(key.slot_hash()).read();
        let entry = slot.as_ref()?;
        (entry.key == *key && is_valid()).then(|| entry.value.clone())
    }

    /// Caches a value of `size` bytes if there is room. Otherwise it empties one slot, each in turn, so that unused
    /// values give way over time but a scan does not replace them all.
    fn put(&self, key: K, value: V, size: usize, is_valid: impl Fn() -> bool) {
        let mut slot = self.slot(key.slot_hash()).write();
        if !is_valid() {
            return;
        }
        self.release(&mut slot);

        if let Ok(bytes) = u32::try_from(size)
            && self.reserve(size)
        {
            *slot = Some(Entry { key, value, bytes });
        } else {
            drop(slot);
            let victim = self.next_eviction.fetch_add(1, Ordering::Relaxed);
            self.release(&mut self.slot(victim).write());
        }
    }

    fn invalidate(&self, key: &K) {
        self.release(&mut self.slot(key.slot_hash()).write());
    }

    fn clear(&self) {
        // Lock even the slots that were never used, because a reader may be about to fill one.
        for index in 0..self.count {
            self.release(&mut self.slot(index).write());
        }
    }

    fn reserve(&self, size: usize) -> bool {
        self.free_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |free| {
                free.checked_sub(size)
            })
            .is_ok()
    }

    fn release(&self, slot: &mut Option<Entry<K, V>>) {
        if let Some(entry) = slot.take() {
            self.free_bytes
                .fetch_add(entry.bytes as usize, Ordering::Relaxed);
        }
    }

    fn slot(&self, hash: usize) -> &Slot<K, V> {
        let index = hash % self.count;
        let new_page = || (0..SLOTS_PER_PAGE).map(|_| RwLock::new(None)).collect();
        &self.pages[index / SLOTS_PER_PAGE].get_or_init(new_page)[index % SLOTS_PER_PAGE]
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_PER_SLOT, Slots};

    fn cached_keys(slots: &Slots<u32, ()>) -> Vec<u32> {
        (0..8)
            .filter(|key| slots.get(key, || true).is_some())
            .collect()
    }

    #[test]
    fn large_values_share_the_memory_of_all_slots() {
        let slots = Slots::new(8);
        let put = |key| slots.put(key, (), 4 * BYTES_PER_SLOT, || true);
        for key in [0, 1, 1] {
            put(key);
        }
        assert_eq!(cached_keys(&slots), [0, 1]);

        // The first attempt only makes room.
        put(5);
        put(5);
        assert_eq!(cached_keys(&slots), [1, 5]);

        slots.invalidate(&1);
        put(6);
        assert_eq!(cached_keys(&slots), [5, 6]);

        slots.clear();
        put(2);
        put(3);
        assert_eq!(cached_keys(&slots), [2, 3]);
    }
}
