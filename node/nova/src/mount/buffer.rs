//! Buffers for reads that need not wait for another process.
//!
//! Each is aligned for direct I/O. A large one is a huge page, which costs the kernel less to read into and to copy from.
//! The buffers belong to no thread, so their number follows the reads in flight, and the next read gets the buffer that
//! is most likely to be in the CPU's cache.

use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;

/// The most memory that the unused buffers of each size keep.
const MAX_UNUSED_BYTES: usize = 64 << 20;

static POOLS: [Pool; 2] = [Pool::new(128 << 10), Pool::new(2 << 20)];

/// The unused buffers of one size.
struct Pool {
    buffer_bytes: usize,
    unused: Mutex<Vec<MmapMut>>,
}

impl Pool {
    const fn new(buffer_bytes: usize) -> Self {
        Self {
            buffer_bytes,
            unused: Mutex::new(Vec::new()),
        }
    }

    /// Maps twice a buffer's size, so that a part of it is aligned to that size.
    fn allocate(&self) -> Option<MmapMut> {
        let memory = MmapMut::map_anon(2 * self.buffer_bytes).ok()?;
        // A kernel without huge pages is only slower.
        let _ = memory.advise(Advice::HugePage);
        Some(memory)
    }
}

/// Memory that returns to its pool when it is dropped.
pub(crate) struct Buffer {
    pool: &'static Pool,
    /// `None` only while the buffer is dropped.
    memory: Option<MmapMut>,
    start: usize,
    length: usize,
}

impl Buffer {
    /// Returns `length` bytes, which may hold the data of an earlier read, or `None` if there is not enough memory.
    pub(crate) fn new(length: usize) -> Option<Self> {
        let pool = POOLS.iter().find(|pool| length <= pool.buffer_bytes)?;
        let unused = pool.unused.lock().pop();
        let memory = unused.or_else(|| pool.allocate())?;
        Some(Self {
            pool,
            start: memory.as_ptr().align_offset(pool.buffer_bytes),
            memory: Some(memory),
            length,
        })
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory.as_deref().unwrap_or_default()[self.start..][..self.length]
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.memory.as_deref_mut().unwrap_or_default()[self.start..][..self.length]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut unused = self.pool.unused.lock();
        if unused.len() < MAX_UNUSED_BYTES / self.pool.buffer_bytes {
            unused.extend(self.memory.take());
        }
    }
}
