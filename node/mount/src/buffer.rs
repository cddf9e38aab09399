//! Each FUSE thread's buffer for reads that need not wait.
//!
//! It is aligned for direct I/O. As one huge page, it also costs the kernel less to read into and to copy from.

use std::cell::RefCell;

use memmap2::{Advice, MmapMut};

const HUGE_PAGE_BYTES: usize = 2 << 20;

thread_local! {
    static MEMORY: RefCell<Option<MmapMut>> = RefCell::new(allocate());
}

fn allocate() -> Option<MmapMut> {
    let memory = MmapMut::map_anon(2 * HUGE_PAGE_BYTES).ok()?;
    // A kernel without huge pages is only slower.
    let _ = memory.advise(Advice::HugePage);
    Some(memory)
}

/// Calls `read` with a buffer of `length` bytes, which may hold the data of an earlier read.
pub(crate) fn with_buffer(length: usize, read: impl FnOnce(&mut [u8])) {
    MEMORY.with_borrow_mut(|memory| {
        let aligned = memory.as_deref_mut().and_then(|bytes| {
            let start = bytes.as_ptr().align_offset(HUGE_PAGE_BYTES);
            bytes.get_mut(start..)?.get_mut(..length)
        });
        match aligned {
            Some(buffer) => read(buffer),
            None => read(&mut vec![0; length]),
        }
    });
}
