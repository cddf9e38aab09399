//! Keeps a download from succeeding with wrong bytes if its file changes while it is served in place.
//!
//! A socket refers to the file's pages until the client has read them, so a write or a truncation also changes bytes
//! that were already sent. The end of each response is therefore copied, and the file is checked after the last copy.
//! By then, the earlier bytes have left the socket. A chunk from which long ranges are often copied enters the disk
//! tier, whose pages need no copy.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_cache::{Cache, Error, LocalFile};

/// How much of the end of a response is copied. It exceeds what a connection can buffer with Linux's default limits:
/// 4 MiB for sending, and 32 MiB for a receiver on the same machine.
const COPIED_END_BYTES: u64 = 40 << 20;

/// The most bytes that are copied at a time, which limits the memory that a stalled client holds.
const MAX_COPY_BYTES: usize = 256 << 10;

/// One download's use of a file that is served in place. Some of its chunks may still come from the cache.
pub(crate) struct InPlaceSource {
    pub(crate) file: Arc<LocalFile>,
    /// Whether any bytes have come from the file.
    has_been_read: bool,
}

impl InPlaceSource {
    pub(crate) fn new(file: Arc<LocalFile>) -> Self {
        Self {
            file,
            has_been_read: false,
        }
    }

    /// Returns how much of `chunk` one frame may have, if that is limited. `bytes_left` is the rest of the response.
    pub(crate) fn frame_limit(&self, chunk: &Bytes, bytes_left: u64) -> Option<usize> {
        (bytes_left <= COPIED_END_BYTES && self.file.contains(chunk)).then_some(MAX_COPY_BYTES)
    }

    /// Returns the bytes to send for `part`, which is the start of the response's last `bytes_left` bytes.
    pub(crate) fn prepare_frame(
        &mut self,
        cache: &Arc<Cache>,
        part: Bytes,
        bytes_left: u64,
    ) -> Result<Bytes, Error> {
        if !self.file.contains(&part) {
            return Ok(part);
        }
        self.has_been_read = true;
        if bytes_left > COPIED_END_BYTES {
            return Ok(part);
        }
        cache
            .copy_from_local_file(&self.file, &part)
            .map_err(|error| Error::Source(format!("cannot read the image's file: {error}")))
    }

    /// Fails if the file has been written to, which also changes verified chunks that are still in the queue or the
    /// socket. A recent check suffices unless the download `is_near_end`.
    pub(crate) fn check_unchanged(&self, is_near_end: bool) -> Result<(), Error> {
        if self.has_been_read
            && (is_near_end || !self.file.was_recently_unchanged())
            && self.file.was_modified_since_open()
        {
            return Err(Error::Source(
                "the image's file changed during the download".into(),
            ));
        }
        Ok(())
    }
}
