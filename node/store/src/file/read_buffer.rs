//! Aligned buffers for direct reads.
//!
//! Buffers for a whole block are reused. A new one would be zeroed by the allocator and again by the kernel, only to be
//! overwritten by the read.

use std::mem;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::buffer::{BLOCK, DIRECT_ALIGNMENT};

/// Maximum number of idle buffers that the process keeps. It equals the default limit on a store's concurrent reads.
const MAX_IDLE_BUFFERS: usize = 16;

static IDLE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A buffer at an aligned address. Until it is overwritten, it may hold the data of an earlier read.
pub(super) struct ReadBuffer {
    /// The allocation, with one alignment unit of padding.
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl ReadBuffer {
    /// Returns a buffer of `len` bytes.
    pub(super) fn new(len: usize) -> Self {
        let idle = (len == BLOCK).then(|| IDLE.lock().pop()).flatten();
        let memory = idle.unwrap_or_else(|| vec![0; len + DIRECT_ALIGNMENT]);
        let start = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
        let start = start.min(DIRECT_ALIGNMENT);
        Self { memory, start, len }
    }

    /// Returns the whole buffer, to read into.
    pub(super) fn room(&mut self) -> &mut [u8] {
        let range = self.start..self.start + self.len;
        self.memory.get_mut(range).unwrap_or_default()
    }

    /// Returns the first `filled` bytes, which the caller must have overwritten.
    pub(super) fn into_bytes(mut self, filled: usize) -> Bytes {
        self.len = self.len.min(filled);
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        let range = self.start..self.start + self.len;
        self.memory.get(range).unwrap_or_default()
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        if self.memory.len() == BLOCK + DIRECT_ALIGNMENT {
            let mut idle = IDLE.lock();
            if idle.len() < MAX_IDLE_BUFFERS {
                idle.push(mem::take(&mut self.memory));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_aligned_and_yields_only_what_was_read_into_it() {
        for (byte, filled) in [(1, BLOCK), (2, 10), (3, 0), (4, BLOCK)] {
            let mut buffer = ReadBuffer::new(BLOCK);
            let room = buffer.room();
            assert_eq!(
                (room.len(), room.as_ptr().addr() % DIRECT_ALIGNMENT),
                (BLOCK, 0)
            );
            room[..filled].fill(byte);
            assert!(buffer.into_bytes(filled) == vec![byte; filled]);
        }
    }
}
