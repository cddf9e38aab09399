//! Goes through all tables of a qcow2 image, in bounded memory and in a time that follows the size of its file.
//!
//! A scan does not use the cache of tables, because it would push out those that guests and downloads need.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_cache::{CHUNK_SIZE, overlapping_chunks};
use glimpse_format::qcow2::{Extent, Layout, Qcow2Error};
use glimpse_protocol::qcow2_check::DiskSummary;

use super::{
    source_chunks,
    tables::{Source, Tables, read_extent, read_one},
};

/// Limits on the tables that are read together.
const MAX_BATCH_BYTES: u64 = 1 << 20;
const MAX_BATCH_TABLES: usize = 64;

/// The tables may be as large as their file, or as large as this. Only a file that uses one table in many places can
/// have more.
const ALWAYS_ALLOWED_TABLE_BYTES: u64 = 32 << 20;

/// The compressed clusters are checked if they expand to at most this many times the size of their file, or to at most
/// `ALWAYS_CHECKED_BYTES`.
const MAX_CHECKED_EXPANSION: u64 = 100;
const ALWAYS_CHECKED_BYTES: u64 = 1 << 30;

/// Reading a disk in order may fetch this many times the size of its file, or `ALWAYS_FETCHED_BYTES`. Uncompressed
/// clusters of 64 KiB need at most 16 times, in any order.
const MAX_FETCHED_MULTIPLE: u64 = 100;
const ALWAYS_FETCHED_BYTES: u64 = 1 << 30;

/// Maximum number of raw chunks that one check fetches or decompresses at the same time.
const MAX_PARALLEL_CHECKS: usize = 4;

/// Finds the raw chunks that have allocated clusters, in order. It checks every entry that it passes.
pub struct Scan {
    layout: Layout,
    next_chunk: u32,
    /// The index of the first L2 table that has not been read.
    next_table: u64,
    /// Where the page of the L1 table that was read last is, and its bytes.
    l1_page: (Range<u64>, Bytes),
    /// The L2 tables that have been read and not passed yet, each with its index.
    batch: VecDeque<(u64, Bytes)>,
    /// The number and the size of the L2 tables that have been read.
    tables: u64,
    table_bytes: u64,
    /// The size of the source chunks that reading the tables and clusters so far takes, and the last of those chunks.
    fetched_bytes: u64,
    last_fetched: Option<u32>,
}

impl Scan {
    /// Returns the next raw chunk that has clusters. The call can be repeated if it fails or is dropped.
    pub async fn next<S: Source>(&mut self, source: &S) -> Result<Option<Extent>, S::Error> {
        loop {
            if let Some((index, table)) = self.batch.front() {
                let chunks = self.layout.chunks_of_table(*index);
                for chunk in self.next_chunk.max(chunks.start)..chunks.end {
                    let extent = self.layout.extent(self.layout.chunk_range(chunk), table)?;
                    if !extent.clusters().is_empty() {
                        self.count_fetches(&extent.sources())?;
                        self.next_chunk = chunk + 1;
                        return Ok(Some(extent));
                    }
                }
                self.batch.pop_front();
            } else if self.next_table < self.layout.table_count() {
                self.read_batch(source).await?;
            } else {
                return Ok(None);
            }
            // The source may have everything in memory, and then never makes this task wait.
            tokio::task::yield_now().await;
        }
    }

    /// Reads the next tables that one page of the L1 table names, if it names any.
    async fn read_batch<S: Source>(&mut self, source: &S) -> Result<(), S::Error> {
        let place = self.layout.l1_page(self.next_table);
        if self.l1_page.0 != place {
            let page = read_one(place.clone(), source).await?;
            self.l1_page = (place, Bytes::copy_from_slice(&page));
        }

        let end = self.layout.tables_of_l1_page(self.next_table).end;
        let (mut indexes, mut ranges) = (Vec::new(), Vec::new());
        let (mut index, mut bytes) = (self.next_table, 0);
        while index < end && bytes < MAX_BATCH_BYTES && ranges.len() < MAX_BATCH_TABLES {
            if let Some(range) = self.layout.locate_table(index, &self.l1_page.1)? {
                bytes += range.end - range.start;
                indexes.push(index);
                ranges.push(range);
            }
            index += 1;
        }
        if self.table_bytes + bytes > self.layout.file_size().max(ALWAYS_ALLOWED_TABLE_BYTES) {
            return Err(Qcow2Error::Unsupported("more tables than fit in its file").into());
        }

        if !ranges.is_empty() {
            let tables = source.read(ranges.clone()).await?;
            if tables.iter().map(|table| table.len() as u64).sum::<u64>() != bytes {
                return Err(Qcow2Error::Invalid("length").into());
            }
            self.count_fetches(&ranges)?;

            // A table may be a slice that keeps a whole chunk in memory.
            let copies = tables.iter().map(|table| Bytes::copy_from_slice(table));
            self.batch = indexes.into_iter().zip(copies).collect();
        }
        self.next_table = index;
        self.tables += self.batch.len() as u64;
        self.table_bytes += bytes;
        Ok(())
    }

    /// Counts the source chunks of one read, and refuses a file that needs too many. Even the smallest cluster takes a
    /// whole chunk, unless the read before has just brought that into memory.
    fn count_fetches(&mut self, ranges: &[Range<u64>]) -> Result<(), Qcow2Error> {
        for index in source_chunks(ranges) {
            if self.last_fetched.replace(index) != Some(index) {
                self.fetched_bytes += u64::from(CHUNK_SIZE);
            }
        }

        let allowed = self.layout.file_size().saturating_mul(MAX_FETCHED_MULTIPLE);
        if self.fetched_bytes > allowed.max(ALWAYS_FETCHED_BYTES) {
            return Err(Qcow2Error::Unsupported(
                "clusters so scattered that its file would be read more than 100 times",
            ));
        }
        Ok(())
    }
}

impl Tables {
    /// Begins a scan at the raw chunk with this index.
    pub fn scan(&self, first_chunk: u32) -> Scan {
        let layout = self.layout().clone();
        Scan {
            next_chunk: first_chunk,
            next_table: layout.table_at(layout.chunk_range(first_chunk).start),
            layout,
            l1_page: (0..0, Bytes::new()),
            batch: VecDeque::new(),
            tables: 0,
            table_bytes: 0,
            fetched_bytes: 0,
            last_fetched: None,
        }
    }

    /// Checks all tables, and sums them up. `is_zero_chunk` tells whether a source chunk is known to be zeros.
    pub async fn summarize<S: Source>(
        &self,
        source: &S,
        is_zero_chunk: &(dyn Fn(u32) -> bool + Sync),
    ) -> Result<DiskSummary, S::Error> {
        let mut summary = DiskSummary {
            size: self.layout().size(),
            ..DiskSummary::default()
        };
        let mut scan = self.scan(0);
        while let Some(extent) = scan.next(source).await? {
            for cluster in extent.clusters() {
                summary.allocated += cluster.target.len() as u64;
                if cluster.is_compressed {
                    summary.compressed += cluster.target.len() as u64;
                }
            }
            if !is_zero_extent(&extent, is_zero_chunk) {
                summary.data_chunks.push(extent.chunk_index());
            }
        }

        summary.tables = scan.tables;
        summary.table_bytes = scan.table_bytes + self.layout().table_count() * 8;
        Ok(summary)
    }

    /// Decompresses every compressed cluster, which finds the damage that the tables do not show. It first refuses a
    /// file that [expands too much](check_expansion).
    pub async fn check_compressed_clusters<S: Source>(
        &self,
        summary: &DiskSummary,
        source: &S,
    ) -> Result<(), S::Error> {
        check_expansion(summary, self.layout().file_size())?;
        let mut scan = self.scan(0);
        loop {
            let mut running = FuturesUnordered::new();
            while running.len() < MAX_PARALLEL_CHECKS
                && let Some(extent) = scan.next(source).await?
            {
                if extent.is_compressed() {
                    running.push(read_extent(extent.into_compressed(), source));
                }
            }
            if running.is_empty() {
                return Ok(());
            }
            while let Some(checked) = running.next().await {
                checked?;
            }
        }
    }
}

/// Returns true if an extent is known to be zeros: it has no clusters, or only preallocated ones. `is_zero_chunk` tells
/// whether a source chunk is known to be zeros.
pub fn is_zero_extent(extent: &Extent, is_zero_chunk: &(dyn Fn(u32) -> bool + Sync)) -> bool {
    extent.clusters().iter().all(|cluster| {
        !cluster.is_compressed && overlapping_chunks(&cluster.source).all(is_zero_chunk)
    })
}

/// Fails if a file of `file_size` bytes is too small for the time that it takes to check its compressed clusters.
pub fn check_expansion(summary: &DiskSummary, file_size: u64) -> Result<(), Qcow2Error> {
    let allowed = file_size.saturating_mul(MAX_CHECKED_EXPANSION);
    if summary.compressed > allowed.max(ALWAYS_CHECKED_BYTES) {
        return Err(Qcow2Error::Unsupported(
            "compressed data that expands to more than 100 times its size",
        ));
    }
    Ok(())
}
