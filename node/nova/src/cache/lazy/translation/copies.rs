//! The copies of a qcow2 image's header and tables in its translation file, with which recovery needs neither the upstream
//! nor the chunk cache.
//!
//! The file has a sparse copy of the image's data, and then a digest for each table: first for the L1 table, then for the
//! L2 tables in the order of the disk. The header is in a whole source chunk, which the image's own digest verifies. So
//! are the tables without a manifest, and in a file of release 0.2.0.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_base::sparse::next_data;
use glimpse_cache::{ChunkName, chunk_offset, overlapping_chunks, range_in_chunk};
use glimpse_edge::data::Image;
use glimpse_http::qcow2::{Source, read_one};

use super::{DIGEST_BYTES, Digest};
use crate::cache::{blocking, lazy::error::LazyError};

#[derive(Clone)]
pub(super) struct Copies {
    pub(super) file: Arc<File>,
    pub(super) image: Arc<Image>,
    /// Where the copy of the image's data begins.
    pub(super) offset: u64,
}

/// Supplies one L2 table from its copy, or else from `source`.
pub(super) struct CopiedTable<'a, S> {
    pub(super) copies: &'a Copies,
    /// The position of the table's digest.
    pub(super) number: u64,
    pub(super) may_have_copy: &'a AtomicBool,
    pub(super) source: &'a S,
}

impl<S: Source<Error = LazyError>> Source for CopiedTable<'_, S> {
    type Error = LazyError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, LazyError>> {
        let read = async move {
            let mut tables = Vec::new();
            for range in ranges {
                let (number, may_have_copy) = (Some(self.number), self.may_have_copy);
                let table = self
                    .copies
                    .read_or_fetch(number, range, may_have_copy, self.source);
                tables.push(table.await?);
            }
            Ok(tables)
        };
        read.boxed()
    }
}

impl Copies {
    pub(super) async fn first_chunk(
        &self,
        source: &impl Source<Error = LazyError>,
    ) -> Result<Bytes, LazyError> {
        let range = 0..u64::from(self.image.chunk_len(0));
        self.read_or_fetch(None, range, &AtomicBool::new(true), source)
            .await
    }

    pub(super) async fn l1_table(
        &self,
        range: Range<u64>,
        source: &impl Source<Error = LazyError>,
    ) -> Result<Bytes, LazyError> {
        self.read_or_fetch(Some(0), range, &AtomicBool::new(true), source)
            .await
    }

    /// Returns a range of the image's data. If it is a table, `number` is the position of its digest.
    async fn read_or_fetch(
        &self,
        number: Option<u64>,
        range: Range<u64>,
        may_have_copy: &AtomicBool,
        source: &impl Source<Error = LazyError>,
    ) -> Result<Bytes, LazyError> {
        if may_have_copy.load(Ordering::Relaxed) {
            let (copies, range) = (self.clone(), range.clone());
            if let Ok(bytes) = blocking(move || copies.read(number, &range)).await {
                return Ok(bytes);
            }
            may_have_copy.store(false, Ordering::Relaxed);
        }

        // A digest of its own says that a table is verified. Without a manifest, only whole chunks can be checked later.
        let (number, copied) = if self.image.has_verified_chunks() {
            (number, range.clone())
        } else {
            let chunks = overlapping_chunks(&range);
            let end = chunk_offset(chunks.end).min(self.image.size());
            (None, chunk_offset(chunks.start)..end)
        };
        let bytes = read_one(copied.clone(), source).await?;
        let start = copied.start;
        let wanted = bytes.slice((range.start - start) as usize..(range.end - start) as usize);

        // Without the copy, the range is fetched again when it is next needed.
        let copies = self.clone();
        let saved = blocking(move || copies.write(number, start, &bytes)).await;
        may_have_copy.store(saved.is_ok(), Ordering::Relaxed);
        Ok(wanted)
    }

    fn read(&self, number: Option<u64>, range: &Range<u64>) -> io::Result<Bytes> {
        if let Some(number) = number
            && let Ok(table) = self.read_table(number, range)
        {
            return Ok(table);
        }
        let mut bytes = Vec::new();
        for index in overlapping_chunks(range) {
            let chunk = self.read_chunk(index)?;
            bytes.extend_from_slice(&chunk[range_in_chunk(range, index, chunk.len())]);
        }
        Ok(bytes.into())
    }

    fn read_table(&self, number: u64, range: &Range<u64>) -> io::Result<Bytes> {
        let mut digest = Digest::default();
        self.file
            .read_exact_at(&mut digest, self.digest_offset(number))?;
        let table = self.read_unchecked(range.start, range.end - range.start)?;
        if digest != self.digest(range.start, &table) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(table.into())
    }

    fn read_chunk(&self, index: u32) -> io::Result<Vec<u8>> {
        let chunk = self.read_unchecked(chunk_offset(index), self.image.chunk_len(index).into())?;
        if Some(ChunkName::of([&chunk])) != self.image.chunk_digest(index) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(chunk)
    }

    /// Fails for a range that is only a hole, as most of the file is.
    fn read_unchecked(&self, start: u64, length: u64) -> io::Result<Vec<u8>> {
        let offset = self.offset + start;
        if next_data(&*self.file, offset).is_none_or(|data| data >= offset + length) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn write(&self, number: Option<u64>, start: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.offset + start)?;
        if let Some(number) = number {
            let digest = self.digest(start, bytes);
            self.file
                .write_all_at(&digest, self.digest_offset(number))?;
        }
        Ok(())
    }

    fn digest_offset(&self, number: u64) -> u64 {
        self.offset + self.image.size() + number * DIGEST_BYTES
    }

    /// Hashes a verified table together with the image and the place that it is from.
    fn digest(&self, start: u64, table: &[u8]) -> Digest {
        let mut hasher = blake3::Hasher::new_keyed(&self.image.tag);
        hasher.update(&start.to_le_bytes()).update(table);
        hasher.finalize().into()
    }
}
