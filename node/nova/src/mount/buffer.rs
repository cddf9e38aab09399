//! Buffers for reads that need not wait.
//!
//! Each is aligned for direct I/O. As one huge page, it also costs the kernel less to read into and to copy from.

use std::cell::RefCell;

use memmap2::{Advice, MmapMut};

const HUGE_PAGE_BYTES: usize = 2 << 20;

thread_local! {
    static BUFFER: RefCell<Buffer> = RefCell::default();
}

/// Memory that is allocated at its first use.
#[derive(Default)]
pub(crate) struct Buffer(Option<MmapMut>);

impl Buffer {
    /// Returns the first `length` bytes, or `None` if there is not enough memory.
    pub(crate) fn first_bytes(&mut self, length: usize) -> Option<&mut [u8]> {
        if self.0.is_none() {
            self.0 = allocate();
        }
        let bytes = self.0.as_deref_mut()?;
        let start = bytes.as_ptr().align_offset(HUGE_PAGE_BYTES);
        bytes.get_mut(start..)?.get_mut(..length)
    }
}

fn allocate() -> Option<MmapMut> {
    let memory = MmapMut::map_anon(2 * HUGE_PAGE_BYTES).ok()?;
    // A kernel without huge pages is only slower.
    let _ = memory.advise(Advice::HugePage);
    Some(memory)
}

/// Calls `read` with `length` bytes of this thread's buffer, which may hold the data of an earlier read.
pub(crate) fn with_buffer<T>(length: usize, read: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| match buffer.first_bytes(length) {
        Some(bytes) => read(bytes),
        None => read(&mut vec![0; length]),
    })
}
