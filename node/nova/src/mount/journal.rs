//! The requests that a mount has read and not yet answered, in a memory file that outlives its process.
//!
//! The kernel passes each request to the mount only once. Linux 6.9 can resend requests, but most hosts are older, and
//! an error is no substitute for the answer: QEMU repeats neither an open nor a read with `io=native` after `EINTR`.
//!
//! Each thread therefore has the kernel write its request straight into the journal, so that no kill can come between
//! reading and recording it. A request that must wait is copied to an entry before its thread reads the next one.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
};

use glimpse_cache::CHUNK_SIZE;
use memmap2::{MmapMut, MmapOptions};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::mount::request::Request;

/// The file has a buffer for each of this many threads, and then the entries.
pub(crate) const MAX_THREADS: usize = 1024;
/// The kernel requires room for the largest write and its headers. Only the pages that are used take memory.
const BUFFER_BYTES: u64 = CHUNK_SIZE as u64 + (64 << 10);
const ENTRIES_AT: u64 = MAX_THREADS as u64 * BUFFER_BYTES;
/// Enough for a read, an open, or the lookup of an image.
const ENTRY_BYTES: u64 = 256;
/// Each request begins with its length, which is zero once it has been answered.
const NO_REQUEST: [u8; 4] = [0; 4];

pub(crate) struct Journal {
    file: File,
    entries: Mutex<Entries>,
}

/// The offsets of the entries that are free, and of the end of the file.
struct Entries {
    free: Vec<u64>,
    end: u64,
}

/// The place of a waiting request. It stays in the journal if this is dropped, because it has not been answered.
pub(crate) struct Entry(u64);

/// One thread's part of the journal.
pub(crate) struct RequestBuffer(MmapMut);

impl Journal {
    /// Creates an empty journal, and the buffers for `threads` threads.
    pub(crate) fn new(threads: usize) -> io::Result<(Self, Vec<RequestBuffer>)> {
        let file = File::from(memfd_create("glimpse-requests", MemfdFlags::CLOEXEC)?);
        file.set_len(ENTRIES_AT)?;

        let mut buffers = Vec::new();
        for offset in buffer_offsets().take(threads) {
            let mut options = MmapOptions::new();
            options.offset(offset).len(BUFFER_BYTES as usize);
            #[allow(unsafe_code)]
            // SAFETY: The file has no name and never shrinks. Nothing but this map writes to the range, and other
            // processes read it only after this one has exited.
            buffers.push(RequestBuffer(unsafe { options.map_mut(&file) }?));
        }

        let entries = Mutex::new(Entries {
            free: Vec::new(),
            end: ENTRIES_AT,
        });
        Ok((Self { file, entries }, buffers))
    }

    /// Returns the file, which [`read_unanswered`] reads in another process.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Records a request that must wait.
    pub(crate) fn add(&self, request: &Request<'_>) -> io::Result<Entry> {
        if request.message.len() as u64 > ENTRY_BYTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let offset = {
            let mut entries = self.entries.lock();
            if let Some(offset) = entries.free.pop() {
                offset
            } else {
                entries.end += ENTRY_BYTES;
                entries.end - ENTRY_BYTES
            }
        };
        self.file.write_all_at(request.message, offset)?;
        Ok(Entry(offset))
    }

    /// Removes a request that has been answered.
    pub(crate) fn remove(&self, Entry(offset): Entry) {
        // If it stays, the next process answers it again, which the kernel ignores.
        let _ = self.file.write_all_at(&NO_REQUEST, offset);
        self.entries.lock().free.push(offset);
    }
}

impl RequestBuffer {
    /// Waits for the next request. The previous one must have been answered or added to the journal's entries.
    pub(crate) fn receive(&mut self, mut connection: &File) -> io::Result<Request<'_>> {
        // This also maps the page. The kernel fails a request if a killed thread gets a page fault while copying it.
        self.clear();
        let length = connection.read(&mut self.0)?;
        Request::decode(&self.0[..length])
    }

    /// Removes the last request, which must have been answered or added to the journal's entries.
    pub(crate) fn clear(&mut self) {
        self.0[..NO_REQUEST.len()].copy_from_slice(&NO_REQUEST);
    }
}

fn buffer_offsets() -> impl Iterator<Item = u64> {
    (0..ENTRIES_AT).step_by(BUFFER_BYTES as usize)
}

/// Returns the requests in the journal of a process that has exited, oldest first. It may have answered a few of them
/// just before.
pub(crate) fn read_unanswered(file: &File) -> io::Result<Vec<Vec<u8>>> {
    let entry_offsets = (ENTRIES_AT..file.metadata()?.len()).step_by(ENTRY_BYTES as usize);
    // A request that has just begun to wait is both in a buffer and in an entry.
    let mut by_id = BTreeMap::new();
    for offset in buffer_offsets().chain(entry_offsets) {
        let mut length = NO_REQUEST;
        file.read_exact_at(&mut length, offset)?;
        let mut message = vec![0; u32::from_ne_bytes(length) as usize];
        file.read_exact_at(&mut message, offset)?;
        if let Ok(request) = Request::decode(&message) {
            by_id.insert(request.id, message);
        }
    }
    Ok(by_id.into_values().collect())
}

#[cfg(test)]
mod tests {
    use std::os::{fd::OwnedFd, unix::net::UnixDatagram};

    use super::*;

    fn message(id: u64) -> Vec<u8> {
        let mut message = vec![id as u8; 80];
        message[..4].copy_from_slice(&80_u32.to_ne_bytes());
        message[8..16].copy_from_slice(&id.to_ne_bytes());
        message
    }

    #[test]
    fn journal_has_exactly_the_unanswered_requests() {
        let (kernel, connection) = UnixDatagram::pair().unwrap();
        let connection = File::from(OwnedFd::from(connection));
        let (journal, mut buffers) = Journal::new(MAX_THREADS).unwrap();
        let mut receive = |thread: usize, id, must_wait: bool| {
            kernel.send(&message(id)).unwrap();
            let request = buffers[thread].receive(&connection).unwrap();
            must_wait.then(|| journal.add(&request).unwrap())
        };

        receive(0, 2, true);
        let answered_later = receive(0, 4, true).unwrap();
        receive(0, 6, false);
        receive(0, 8, true);
        receive(MAX_THREADS - 1, 10, false);
        receive(1, 12, false);
        buffers[1].clear();
        journal.remove(answered_later);

        let unanswered = read_unanswered(journal.file()).unwrap();
        assert_eq!(unanswered, [2, 8, 10].map(message));
    }
}
