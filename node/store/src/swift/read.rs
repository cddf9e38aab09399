//! Reads ranges of Swift objects.
//!
//! For each range of a large object, the server would have to read the manifest or list the container. The driver
//! instead fetches the segment layout once, in the background during the first read, and sends later reads directly to
//! their segment. It reads a long range of a dynamic large object segment by segment, because Swift throttles it.

use std::{
    ops::Range,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use md5::{Digest as _, Md5};
use reqwest::Response;

use super::{SwiftStore, list::Entry, location::Object, segments::Manifest};
use crate::{
    Pieces, Result, StoreError,
    remote::{http_client, range},
};

/// How long an object's list of segments is cached. Each segment is checked against its ETag, so a stale list only
/// costs a request.
pub(super) const LAYOUT_TTL: Duration = Duration::from_secs(300);

/// A read of this many bytes or more from the start of a segment is split into two requests. Swift then skips computing
/// an MD5 of the data, which at this size costs more than the extra request.
const SPLIT_READ_BYTES: u64 = 4 << 20;

/// How many segments of a dynamic large object Swift sends at full speed by default. It then sends one per second.
const UNTHROTTLED_SEGMENTS: u64 = 10;

/// Maximum number of segments that are collected from nested manifests. No upload has more.
const MAX_NESTED_SEGMENTS: usize = 10_000;

/// The cache entry for a large object's list of segments. `layout` is empty until the list has been fetched.
#[derive(Default)]
pub(super) struct CachedLayout {
    fetch_started: AtomicBool,
    pub(super) layout: OnceLock<Layout>,
}

pub(super) struct Layout {
    /// The ETag of the whole object.
    pub(super) etag: String,
    pub(super) segments: Vec<Segment>,
}

pub(super) struct Segment {
    pub(super) object: Object,
    pub(super) etag: String,
    /// The segment's byte range within the whole object.
    pub(super) range: Range<u64>,
}

impl Segment {
    /// Returns the part of the object's `range` that is in this segment, counted from the segment's start.
    pub(super) fn overlap(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let Range { start, end } = self.range;
        let within = range.start.clamp(start, end) - start..range.end.clamp(start, end) - start;
        (!within.is_empty()).then_some(within)
    }
}

/// Computes the ETag of a large object that consists of `entries`.
fn combined_etag(entries: &[Entry]) -> String {
    let etags = entries.iter().map(|entry| &entry.hash);
    hex::encode(etags.fold(Md5::new(), Md5::chain_update).finalize())
}

impl Layout {
    /// Builds a large object's layout from its segments. Returns `None` if any segment is partial or itself a manifest,
    /// or if their ETags do not hash to the object's `etag`, as happens with a stale container listing.
    pub(super) fn from_segments(etag: String, entries: Vec<Entry>) -> Option<Self> {
        if combined_etag(&entries) != etag {
            return None;
        }
        Self::from_verified_segments(etag, entries)
    }

    fn from_verified_segments(etag: String, entries: Vec<Entry>) -> Option<Self> {
        let mut segments = Vec::new();
        let mut start = 0_u64;
        for entry in entries {
            let is_plain = entry.range.is_none() && !entry.sub_slo;
            if !is_plain {
                return None;
            }
            let object = Object::from_path(&entry.name)?;
            let range = start..start.checked_add(entry.bytes)?;
            start = range.end;
            segments.push(Segment {
                object,
                etag: entry.hash,
                range,
            });
        }
        Some(Self { etag, segments })
    }

    /// Returns the segment that contains all of `range`, if there is one.
    fn segment_containing(&self, range: &Range<u64>) -> Option<&Segment> {
        let is_before = |segment: &Segment| segment.range.end <= range.start;
        let index = self.segments.partition_point(is_before);
        let segment = self.segments.get(index)?;
        (range.end <= segment.range.end).then_some(segment)
    }
}

impl SwiftStore {
    pub(super) async fn read(
        &self,
        url: &str,
        range: Range<u64>,
        etag: Option<&str>,
    ) -> Result<Pieces> {
        let object = Object::from_url(&self.config, url)?;
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        if self.config.multi_tenant {
            return self.read_tenant_object(&object, range, etag).await;
        }

        let cached = self.layouts.get_or_default(&object.path());
        if let Some(layout) = cached.layout.get()
            && etag.is_none_or(|etag| etag == layout.etag)
            && let Some(segment) = layout.segment_containing(&range)
        {
            let within = range.start - segment.range.start..range.end - segment.range.start;
            match self.read_segment(segment, within).await {
                Err(StoreError::NotFound | StoreError::Damaged(_)) => {
                    self.layouts.remove(&object.path())
                }
                read => return read,
            }
        }

        let response = self.request_range(&object, &range).await?;
        let manifest = Manifest::from_response(&response);
        let current_etag = http_client::etag(&response).map(str::to_owned);
        let pieces = range::stream_range(response, &range, etag)?;
        let Some((manifest, etag)) = manifest.zip(current_etag) else {
            return Ok(pieces);
        };

        let is_long =
            (range.end - range.start) / UNTHROTTLED_SEGMENTS > self.uploads.settings.part_size;
        if is_long
            && matches!(manifest, Manifest::Dynamic(_))
            && let Some(layout) = self.fetch_layout(&object, &manifest, &etag).await
        {
            return Ok(self.read_each_segment(layout, &range));
        }

        if !cached.fetch_started.swap(true, Ordering::Relaxed) {
            let store = self.clone();
            // Fetch the segment list in the background. If that fails, later reads just keep requesting the large
            // object.
            glimpse_base::concurrency::spawn(async move {
                let layout = store.fetch_layout(&object, &manifest, &etag).await?;
                cached.layout.set(layout).ok()
            });
        }
        Ok(pieces)
    }

    /// Fetches the layout of the version `etag` of a large object, following one level of nested manifests.
    async fn fetch_layout(
        &self,
        object: &Object,
        manifest: &Manifest,
        etag: &str,
    ) -> Option<Layout> {
        let mut segments = Vec::new();
        for entry in self.fetch_verified_segments(object, manifest, etag).await? {
            if entry.sub_slo && entry.range.is_none() && segments.len() < MAX_NESTED_SEGMENTS {
                let nested = Object::from_path(&entry.name)?;
                let entries = self
                    .fetch_verified_segments(&nested, &Manifest::Static, &entry.hash)
                    .await?;
                segments.extend(entries);
            } else {
                segments.push(entry);
            }
        }
        Layout::from_verified_segments(etag.to_owned(), segments)
    }

    /// Returns a manifest's entries, if they can be fetched and hash to `etag`.
    async fn fetch_verified_segments(
        &self,
        object: &Object,
        manifest: &Manifest,
        etag: &str,
    ) -> Option<Vec<Entry>> {
        let entries = self.fetch_segments(object, manifest).await.ok()?;
        (combined_etag(&entries) == etag).then_some(entries)
    }

    /// Reads a range of a large object from one segment after the other.
    fn read_each_segment(&self, layout: Layout, range: &Range<u64>) -> Pieces {
        let reads: Vec<_> = layout
            .segments
            .into_iter()
            .filter_map(|segment| Some((segment.overlap(range)?, segment)))
            .collect();
        let store = self.clone();
        let reads = stream::iter(reads).then(move |(within, segment)| {
            let store = store.clone();
            async move {
                match store.read_segment(&segment, within).await {
                    // A retry asks for the object itself, which decides whether it is missing or damaged.
                    Err(StoreError::NotFound | StoreError::Damaged(_)) => Err(
                        StoreError::unavailable("a segment is missing or has changed"),
                    ),
                    read => read,
                }
            }
        });
        reads.try_flatten().boxed()
    }

    /// Reads a range of one segment.
    ///
    /// Swift computes an MD5 over any read that starts at an object's first byte, which takes about as long as the rest
    /// of the request. A long range from offset 0 is therefore split into the first byte and the remainder. Swift's
    /// auditors still verify the objects.
    async fn read_segment(&self, segment: &Segment, range: Range<u64>) -> Result<Pieces> {
        let read = |range| async move {
            let response = self.request_range(&segment.object, &range).await?;
            range::stream_range(response, &range, Some(&segment.etag))
        };
        if range.start > 0 || range.end < SPLIT_READ_BYTES {
            return read(range).await;
        }
        let (first, rest) = tokio::try_join!(read(0..1), read(1..range.end))?;
        Ok(first.chain(rest).boxed())
    }

    async fn request_range(&self, object: &Object, range: &Range<u64>) -> Result<Response> {
        let request = range::with_range_header(object.request(Method::GET), range);
        self.account.send(&request).await
    }
}
