//! Finds the ranges of the image's data that a part of the backing file is made from. For a qcow2 image, that takes the
//! L2 table of that part, which is fetched when it is first needed.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_edge::upstream::Priority;
use glimpse_format::qcow2::{Extent, Qcow2Error};
use glimpse_http::qcow2::{self, Source};
use glimpse_protocol::chunk_runs::ChunkRuns;

use super::{Filler, retry_disk_io_until_success};
use crate::cache::lazy::{error::LazyError, translation::Translation};

/// A range within one chunk of the backing file, whose place in the image's data is known.
#[derive(Clone)]
pub(super) enum Located {
    /// The backing file is the image's data.
    Same(Range<u64>),
    Translated(Extent),
}

impl Located {
    pub(super) fn range(&self) -> Range<u64> {
        match self {
            Self::Same(range) => range.clone(),
            Self::Translated(extent) => extent.range(),
        }
    }

    /// Returns the ranges of the image's data that this one is made from.
    pub(super) fn sources(&self) -> Vec<Range<u64>> {
        match self {
            Self::Same(range) => vec![range.clone()],
            Self::Translated(extent) => extent.sources(),
        }
    }

    /// Makes the range's bytes from those of its sources. Returns `None` if they cannot be decoded.
    pub(super) fn assemble(&self, stored: &[Bytes]) -> Option<Bytes> {
        match self {
            Self::Same(_) => stored.first().cloned(),
            Self::Translated(extent) => extent.assemble(stored).ok(),
        }
    }
}

/// Fetches parts of the image's data. Waits through outages, but not through a denial.
pub(super) struct Fetched<'a>(pub(super) &'a Filler, pub(super) Priority);

impl Source for Fetched<'_> {
    type Error = LazyError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, LazyError>> {
        let Self(filler, priority) = *self;
        let read = async move {
            if let Some(found) = filler.try_fetch_ranges(&ranges, priority).await {
                return Ok(found);
            }
            let fetch = |index: u32| filler.fetch_source_chunk(index, priority);
            qcow2::read_ranges(&ranges, &fetch).await
        };
        read.boxed()
    }
}

/// Supplies only what is in the chunk cache.
struct Cached<'a>(Fetched<'a>);

impl Source for Cached<'_> {
    type Error = LazyError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, LazyError>> {
        let Fetched(filler, _) = self.0;
        if filler.are_cached(&ranges) {
            self.0.read(ranges)
        } else {
            std::future::ready(Err(LazyError::Withdrawn)).boxed()
        }
    }
}

impl Filler {
    /// Returns an L2 table, which is empty if that part of the disk has none.
    pub(super) async fn table(
        &self,
        translation: &Translation,
        index: u64,
        priority: Priority,
    ) -> Result<Bytes, LazyError> {
        // A guest may come to wait for any table that is not fetched in the background.
        let priority = if priority == Priority::Prefetch {
            priority
        } else {
            Priority::Boot
        };
        translation
            .table(index, priority, &Fetched(self, priority))
            .await
    }

    /// Returns the clusters of a range within one raw chunk.
    pub(super) async fn clusters(
        &self,
        translation: &Translation,
        range: Range<u64>,
        priority: Priority,
    ) -> Result<Extent, LazyError> {
        let layout = translation.layout();
        let table = self
            .table(translation, layout.table_at(range.start), priority)
            .boxed()
            .await?;
        Ok(layout.extent(range, &table)?)
    }

    /// Finds the sources of ranges of the backing file, each of which lies within one chunk.
    pub(super) async fn locate(
        &self,
        ranges: &[Range<u64>],
        priority: Priority,
    ) -> Result<Vec<Located>, LazyError> {
        let mut located = Vec::new();
        for range in ranges {
            let range = range.clone();
            located.push(match &self.translation {
                Some(translation) => {
                    Located::Translated(self.clusters(translation, range, priority).await?)
                }
                None => Located::Same(range),
            });
        }
        Ok(located)
    }

    /// Returns the indexes of the source chunks that a chunk of the backing file is made from.
    pub(super) async fn source_chunk_indexes(
        &self,
        index: u32,
    ) -> Result<BTreeSet<u32>, LazyError> {
        let Some(translation) = &self.translation else {
            return Ok(BTreeSet::from([index]));
        };
        let range = translation.layout().chunk_range(index);
        let extent = self
            .clusters(translation, range, Priority::Prefetch)
            .await?;
        Ok(qcow2::source_chunks(&extent.sources()))
    }

    /// Returns true if a chunk of the backing file can be made from what is on this host. Does not use the link.
    pub(super) async fn has_cached_sources(&self, index: u32) -> bool {
        let Some(translation) = &self.translation else {
            return self.is_cached(index);
        };
        let layout = translation.layout();
        let range = layout.chunk_range(index);
        let source = Cached(Fetched(self, Priority::Prefetch));
        let table = translation.table(layout.table_at(range.start), Priority::Prefetch, &source);
        let Ok(table) = table.boxed().await else {
            return false;
        };
        let extent = layout.extent(range, &table);
        extent.is_ok_and(|extent| self.are_cached(&extent.sources()))
    }

    fn are_cached(&self, ranges: &[Range<u64>]) -> bool {
        let sources = qcow2::source_chunks(ranges);
        sources.into_iter().all(|source| self.is_cached(source))
    }

    /// Reads all tables, and returns the raw chunks that have data.
    pub(super) async fn find_data_chunks(
        &self,
        translation: &Arc<Translation>,
        priority: Priority,
    ) -> Result<ChunkRuns, LazyError> {
        let mut runs = Vec::new();
        for index in translation.table_indexes() {
            let table = self.table(translation, index, priority).boxed().await?;
            let image = Arc::clone(&self.image);
            let find = move |translation: &Translation| {
                let layout = translation.layout();
                let mut found = ChunkRuns::default();
                for chunk in layout.chunks_of_table(index) {
                    let extent = match layout.extent(layout.chunk_range(chunk), &table) {
                        Ok(extent) => extent,
                        Err(cause) => return Ok(Err(cause)),
                    };
                    if !qcow2::is_zero_extent(&extent, &|source| image.is_zero_chunk(source)) {
                        found.push(chunk);
                    }
                }
                Ok(Ok(found))
            };
            let found =
                retry_disk_io_until_success(self.name.id, Arc::clone(translation), find).await?;
            runs.extend_from_slice(found.runs());
        }
        Ok(ChunkRuns::from_iter(runs))
    }

    /// Fails unless the image's own tables confirm the holes. Those were taken from a node's examination, or from tables
    /// that the edge could not verify yet.
    pub(super) async fn check_holes(self: &Arc<Self>) -> Result<(), LazyError> {
        let Some(translation) = &self.translation else {
            return Ok(());
        };
        let cause = match self.find_data_chunks(translation, Priority::Prefetch).await {
            Ok(found) if found.chunks().all(|index| self.data_chunks.contains(index)) => {
                return Ok(());
            }
            Ok(_) => Qcow2Error::Invalid("list of holes").into(),
            Err(cause) => cause,
        };
        Err(self.mark_failed_if_bad_data(cause).await)
    }
}
