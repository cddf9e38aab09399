//! Reusable buffers for uploads and direct reads. An upload's buffer is filled from the network, read by the hashers
//! and the store, and returns to its pool when the last of them drops it. Direct reads share one list of idle buffers.
//!
//! Buffers are aligned so that direct I/O needs no extra copy. They are reused because fresh memory is zeroed and costs
//! a page fault for every 4 KiB.

use bytes::{Buf, Bytes};
use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Required alignment, in bytes, of the addresses, lengths and offsets of direct I/O.
pub const DIRECT_ALIGNMENT: usize = 4096;

/// Bytes per write. At this size, direct writes cost a third as much as buffered writes.
pub const BLOCK: usize = 1 << 20;

/// Size of a transparent huge page. Buffers of a multiple of this size ask for such pages. A direct write from one is a
/// single segment for the device instead of 512, which virtual disks process much faster.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Maximum number of idle blocks for direct reads. It equals the default limit on a store's concurrent reads.
const MAX_IDLE_READ_BLOCKS: usize = 16;

/// The idle blocks for direct reads, all of size [`BLOCK`].
static IDLE_READ_BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());

/// The allocation of a [`Block`].
enum BlockMemory {
    Heap(Vec<u8>),
    HugePages(MmapMut),
}

impl BlockMemory {
    /// Allocates `size` bytes plus padding, and returns them with the offset of the first aligned byte.
    fn allocate(size: usize) -> (Self, usize) {
        if size.is_multiple_of(HUGE_PAGE_BYTES)
            && let Ok(map) = MmapMut::map_anon(size + HUGE_PAGE_BYTES)
        {
            // The padding is never touched, so it takes no memory.
            let start = map
                .as_ptr()
                .align_offset(HUGE_PAGE_BYTES)
                .min(HUGE_PAGE_BYTES);
            // Ignore a failure: a kernel without huge pages uses ordinary ones.
            let _ = map.advise_range(Advice::HugePage, start, size);
            return (Self::HugePages(map), start);
        }
        let heap = vec![0_u8; size + DIRECT_ALIGNMENT];
        let start = heap.as_ptr().align_offset(DIRECT_ALIGNMENT);
        (Self::Heap(heap), start.min(DIRECT_ALIGNMENT))
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Heap(heap) => heap,
            Self::HugePages(map) => map,
        }
    }

    fn as_mut_slice(&mut self) -> &mut [u8] {
        match self {
            Self::Heap(heap) => heap,
            Self::HugePages(map) => map,
        }
    }
}

/// A fixed-size buffer at an aligned address, filled from the front.
pub(crate) struct Block {
    /// The allocation, with one extra alignment unit of padding. It is never reallocated, so `start` stays aligned.
    memory: BlockMemory,
    start: usize,
    len: usize,
    size: usize,
}

impl Block {
    /// Creates a block of `size` bytes. Memory is allocated on the first fill.
    pub(crate) fn with_size(size: usize) -> Self {
        Self {
            memory: BlockMemory::Heap(Vec::new()),
            start: 0,
            len: 0,
            size,
        }
    }

    /// Returns an empty block of `size` bytes for a direct read, and reuses an idle one if possible.
    pub(crate) fn reuse_or_create_read_buffer(size: usize) -> Self {
        let idle = (size == BLOCK).then(|| IDLE_READ_BLOCKS.lock().pop());
        idle.flatten().unwrap_or_else(|| Self::with_size(size))
    }

    /// Returns the first `len` bytes, which a read must have overwritten. The block becomes idle when they are dropped.
    pub(crate) fn into_pooled_bytes(mut self, len: usize) -> Bytes {
        self.len = len.min(self.size);
        Bytes::from_owner(BorrowedBlock {
            block: self,
            pool: None,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len == self.size
    }

    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        let end = self.start + self.len;
        self.memory
            .as_slice()
            .get(self.start..end)
            .unwrap_or_default()
    }

    /// Returns the part of the block that is not filled yet. It may hold the data of an earlier use.
    pub(crate) fn unfilled_mut(&mut self) -> &mut [u8] {
        if self.memory.as_slice().is_empty() {
            (self.memory, self.start) = BlockMemory::allocate(self.size);
        }
        let from = self.start + self.len;
        let to = self.start + self.size;
        self.memory
            .as_mut_slice()
            .get_mut(from..to)
            .unwrap_or_default()
    }

    /// Moves as many bytes as fit from the front of `data` into the block.
    pub(crate) fn fill(&mut self, data: &mut Bytes) {
        let unfilled = self.unfilled_mut();
        let taken = unfilled.len().min(data.len());
        let (unfilled, _) = unfilled.split_at_mut(taken);
        data.copy_to_slice(unfilled);
        self.len += taken;
    }
}

/// A pool of buffers with a fixed total size. Each is lent to one user at a time.
pub struct Buffers {
    size: usize,
    /// Number of bytes that are left for new buffers.
    unallocated: usize,
    free: mpsc::UnboundedReceiver<Block>,
    pool: mpsc::UnboundedSender<Block>,
}

impl Buffers {
    /// Creates a pool of at most `count` buffers of `size` bytes, which are created on demand.
    pub fn new(count: usize, size: usize) -> Self {
        // An unbounded channel is safe here, because it never holds more messages than there are buffers.
        let (pool, free) = mpsc::unbounded_channel();
        Self {
            size: size.max(1),
            unallocated: count.max(1).saturating_mul(size.max(1)),
            free,
            pool,
        }
    }

    /// Changes the size of the buffers that are taken from now on. It must not exceed the pool's total size, which
    /// stays the same.
    pub fn set_buffer_size(&mut self, size: usize) {
        self.size = size.max(1);
    }

    /// Returns an empty buffer, waiting until one is free.
    pub async fn take(&mut self) -> Buffer {
        let block = loop {
            let returned = match self.free.try_recv() {
                Ok(block) => Some(block),
                Err(_) if self.unallocated >= self.size => {
                    self.unallocated -= self.size;
                    None
                }
                Err(_) => self.free.recv().await,
            };
            match returned {
                Some(block) if block.size == self.size => break block,
                Some(outdated) => self.unallocated += outdated.size,
                None => break Block::with_size(self.size),
            }
        };
        let pool = self.pool.clone();
        Buffer { block, pool }
    }
}

/// A buffer that is being filled. It returns to its [`Buffers`] only through [`Buffer::freeze`]. Dropping it removes it
/// from the pool for good.
pub struct Buffer {
    block: Block,
    pool: mpsc::UnboundedSender<Block>,
}

impl Buffer {
    /// Moves as many bytes as fit from the front of `data` into the buffer.
    pub fn fill(&mut self, data: &mut Bytes) {
        self.block.fill(data);
    }

    /// Returns true if the buffer has no room left.
    pub fn is_full(&self) -> bool {
        self.block.is_full()
    }

    /// Converts the buffer's contents into `Bytes`. The buffer returns to its pool when the last clone is dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(BorrowedBlock {
            block: self.block,
            pool: Some(self.pool),
        })
    }
}

/// A block that is on loan and returns to its pool when dropped.
struct BorrowedBlock {
    block: Block,
    /// The pool of an upload, or `None` for the block of a direct read.
    pool: Option<mpsc::UnboundedSender<Block>>,
}

impl AsRef<[u8]> for BorrowedBlock {
    fn as_ref(&self) -> &[u8] {
        self.block.as_slice()
    }
}

impl Drop for BorrowedBlock {
    fn drop(&mut self) {
        let mut block = std::mem::replace(&mut self.block, Block::with_size(0));
        block.clear();
        if let Some(pool) = &self.pool {
            // Ignore a failure, which only means that the upload has ended and dropped its pool.
            let _ = pool.send(block);
        } else if block.size == BLOCK {
            let mut idle = IDLE_READ_BLOCKS.lock();
            if idle.len() < MAX_IDLE_READ_BLOCKS {
                idle.push(block);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn aligned_block_fills_only_to_capacity() {
        let mut block = Block::with_size(BLOCK);
        let mut data = Bytes::from(vec![7; BLOCK + 5]);
        block.fill(&mut data);
        assert_eq!(data.len(), 5);
        assert!(block.is_full());
        assert_eq!(block.as_slice().as_ptr().addr() % DIRECT_ALIGNMENT, 0);
        block.clear();
        block.fill(&mut data);
        assert_eq!(block.as_slice(), [7; 5]);
    }

    #[test]
    fn read_block_yields_only_bytes_read() {
        for (byte, filled) in [(1, BLOCK), (2, 10), (3, 0), (4, BLOCK)] {
            let mut block = Block::reuse_or_create_read_buffer(BLOCK);
            let room = block.unfilled_mut();
            assert_eq!(room.len(), BLOCK);
            assert_eq!(room.as_ptr().addr() % DIRECT_ALIGNMENT, 0);
            room[..filled].fill(byte);
            assert!(block.into_pooled_bytes(filled) == vec![byte; filled]);
        }
    }

    #[test]
    fn large_buffer_starts_on_huge_page() {
        let mut buffer = Buffers::new(1, HUGE_PAGE_BYTES)
            .take()
            .now_or_never()
            .unwrap();
        buffer.fill(&mut Bytes::from(vec![7; HUGE_PAGE_BYTES + 5]));
        let data = buffer.freeze();
        assert_eq!(data.as_ptr().addr() % HUGE_PAGE_BYTES, 0);
        assert!(data == vec![7; HUGE_PAGE_BYTES]);
    }

    #[test]
    fn larger_buffers_stay_within_pool_memory_limit() {
        let fill = |buffers: &mut Buffers| {
            let mut buffer = buffers.take().now_or_never()?;
            buffer.fill(&mut Bytes::from(vec![1; 100]));
            Some(buffer.freeze())
        };
        let mut buffers = Buffers::new(4, 8);
        let small = fill(&mut buffers).unwrap();
        buffers.set_buffer_size(16);
        let first = fill(&mut buffers).unwrap();
        assert!(fill(&mut buffers).is_none());
        drop(small);
        let second = fill(&mut buffers).unwrap();
        assert_eq!([first.len(), second.len()], [16, 16]);
        assert!(fill(&mut buffers).is_none());
    }

    #[test]
    fn last_reader_returns_buffer_to_pool() {
        let mut buffers = Buffers::new(2, 8);
        let fill = |buffers: &mut Buffers, byte: u8| {
            let mut buffer = buffers.take().now_or_never()?;
            buffer.fill(&mut Bytes::from(vec![byte; 3]));
            Some(buffer.freeze())
        };
        let first = fill(&mut buffers, 1).unwrap();
        let second = fill(&mut buffers, 2).unwrap();
        assert_eq!((&first[..], &second[..]), (&[1; 3][..], &[2; 3][..]));
        let reader = first.clone();
        let place = first.as_ptr();
        drop(first);
        assert!(fill(&mut buffers, 3).is_none());
        drop(reader);
        let third = fill(&mut buffers, 3).unwrap();
        assert_eq!(third.as_ptr(), place);
        assert_eq!((&third[..], &second[..]), (&[3; 3][..], &[2; 3][..]));
    }
}
