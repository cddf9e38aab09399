//! Finds runs of zeros in data, and reads and writes them as holes in files.

use std::{
    fs::Metadata,
    io::{self, SeekFrom},
    ops::Range,
    os::{fd::AsFd, unix::fs::MetadataExt as _},
    sync::LazyLock,
};

use bytes::Bytes;
use memmap2::MmapMut;
use rustix::io::Errno;
use tokio::{
    fs::File,
    io::{AsyncSeekExt as _, AsyncWriteExt as _, BufWriter},
};

/// The most zeros that [`zeros`] returns, which is the size of a chunk and of a write to a store.
pub const BLOCK: usize = 1 << 20;

/// Zero blocks of this many bytes become holes. Shorter holes would fragment a file.
const HOLE_BYTES: usize = 64 << 10;

/// Returns `len` zeros, but at most [`BLOCK`], without allocating.
pub fn zeros(len: usize) -> Bytes {
    // A mapping that is never written takes no memory, and is aligned for direct I/O.
    static ZEROS: LazyLock<Bytes> = LazyLock::new(|| match MmapMut::map_anon(BLOCK) {
        Ok(map) => Bytes::from_owner(map),
        Err(_) => Bytes::from(vec![0; BLOCK]),
    });
    ZEROS.slice(..len.min(BLOCK))
}

/// Returns true if `data` has only zeros.
pub fn is_zero(data: &[u8]) -> bool {
    // Slices are compared by memcmp, which is fast in every build.
    static PAGE: [u8; 4096] = [0; 4096];
    data.chunks(PAGE.len()).all(|part| PAGE.starts_with(part))
}

/// Returns the ranges of `piece` that remain after leaving out its zero blocks.
pub fn nonzero_ranges(piece: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, block) in (0..).step_by(HOLE_BYTES).zip(piece.chunks(HOLE_BYTES)) {
        match runs.last_mut() {
            _ if is_zero(block) => {}
            Some(run) if run.end == start => run.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}

/// Returns how many bytes of a file take no disk space.
pub fn hole_bytes(file: &Metadata) -> u64 {
    file.len().saturating_sub(file.blocks().saturating_mul(512))
}

/// Returns the first offset from `offset` on that may hold data, or `None` if only holes follow. Blocks, and moves the
/// file's position.
pub fn next_data(file: impl AsFd, offset: u64) -> Option<u64> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Ok(found) => Some(found),
        Err(Errno::NXIO) => None,
        // The file system cannot tell.
        Err(_) => Some(offset),
    }
}

/// Appends to a file, and leaves holes for runs of zeros. After an error, everything since the last flush is undefined.
pub struct SparseWriter {
    file: BufWriter<File>,
    /// The length of the data, including the pending zeros.
    length: u64,
    /// The number of zeros at the end of the data that the file's position has not passed yet.
    pending_zeros: u64,
}

impl SparseWriter {
    /// Wraps a regular file of `length` bytes. Its position must be at its end, and it must not be in append mode.
    pub fn new(file: BufWriter<File>, length: u64) -> Self {
        Self {
            file,
            length,
            pending_zeros: 0,
        }
    }

    /// Appends `data`.
    pub async fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let room = HOLE_BYTES - (self.length % HOLE_BYTES as u64) as usize;
            let (part, rest) = data.split_at(room.min(data.len()));
            if is_zero(part) {
                self.pending_zeros += part.len() as u64;
            } else {
                self.pass_pending_zeros().await?;
                self.file.write_all(part).await?;
            }
            self.length += part.len() as u64;
            data = rest;
        }
        Ok(())
    }

    async fn pass_pending_zeros(&mut self) -> io::Result<()> {
        let pending = std::mem::take(&mut self.pending_zeros);
        if pending < HOLE_BYTES as u64 {
            return self.file.write_all(&zeros(pending as usize)).await;
        }
        self.file.flush().await?;
        self.file.seek(SeekFrom::Start(self.length)).await.map(drop)
    }

    /// Gives the file all data and its full length, and returns it so that it can be synced.
    pub async fn flush(&mut self) -> io::Result<&mut BufWriter<File>> {
        self.file.flush().await?;
        if self.pending_zeros > 0 {
            self.file.get_ref().set_len(self.length).await?;
        }
        Ok(&mut self.file)
    }

    /// Flushes the file and returns it.
    pub async fn finish(mut self) -> io::Result<File> {
        self.flush().await?;
        Ok(self.file.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn written_file_has_the_data_after_every_flush() {
        let mut data = vec![0_u8; 4 * BLOCK + 3];
        for at in [70_000, 70_001, 131_071, 140_000, 2 * BLOCK] {
            data[at] = 1;
        }
        for (piece_bytes, flush_bytes) in
            [(1000, 500_000), (HOLE_BYTES, BLOCK), (700_001, data.len())]
        {
            let target = tempfile::NamedTempFile::new().unwrap();
            let file = File::from_std(target.reopen().unwrap());
            let mut writer = SparseWriter::new(BufWriter::new(file), 0);
            let mut written = 0;
            for part in data.chunks(flush_bytes) {
                for piece in part.chunks(piece_bytes) {
                    writer.write(piece).await.unwrap();
                }
                writer.flush().await.unwrap();
                written += part.len();
                assert!(std::fs::read(target.path()).unwrap() == data[..written]);
            }
            assert!(hole_bytes(&target.path().metadata().unwrap()) > 3 * BLOCK as u64);
        }
    }
}
