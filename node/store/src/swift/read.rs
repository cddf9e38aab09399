//! Reads ranges of Swift objects.
//!
//! For each range of a large object, the server would have to read the manifest or list the container. The driver
//! instead fetches the segment layout once, in the background during the first read, and sends later reads directly to
//! their segment.

use std::{
    ops::Range,
    sync::{Arc, Once, OnceLock},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use http::Method;
use md5::{Digest as _, Md5};
use reqwest::Response;

use super::{SwiftStore, list::Entry, location::Object, segments::Manifest};
use crate::{
    Pieces, Result, StoreError,
    remote::{http_client, range},
};

/// How long an object's list of segments is cached. It is not configurable: each segment is checked against its ETag,
/// so a stale list only costs a request.
pub(super) const LAYOUT_TTL: Duration = Duration::from_secs(300);

/// A read of this many bytes or more from the start of a segment is split into two requests. Swift then skips computing
/// an MD5 of the data, which at this size costs more than the extra request.
const SPLIT_READ_BYTES: u64 = 4 << 20;

/// The cache entry for a large object's list of segments. `layout` is empty until the list has been fetched.
pub(super) struct CachedLayout {
    fetch_once: Once,
    pub(super) layout: OnceLock<Layout>,
}

impl Default for CachedLayout {
    fn default() -> Self {
        Self {
            fetch_once: Once::new(),
            layout: OnceLock::new(),
        }
    }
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

impl Layout {
    /// Builds a large object's layout from its segments. Returns `None` if any segment is partial or itself a manifest,
    /// or if their ETags do not hash to the object's `etag`, as happens with a stale container listing.
    pub(super) fn from_segments(etag: String, entries: Vec<Entry>) -> Option<Self> {
        let (mut segments, mut all, mut start) = (Vec::new(), Md5::new(), 0_u64);
        for entry in entries {
            let is_plain = entry.range.is_none() && !entry.sub_slo;
            let object = Object::from_path(&entry.name).filter(|_| is_plain)?;
            let (etag, range) = (entry.hash, start..start.checked_add(entry.bytes)?);
            all.update(&etag);
            start = range.end;
            segments.push(Segment {
                object,
                etag,
                range,
            });
        }
        (hex::encode(all.finalize()) == etag).then_some(Self { etag, segments })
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
            return self.read_confined(&object, range, etag).await;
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
        if let Some(manifest) = Manifest::from_response(&response)
            && let Some(etag) = http_client::etag(&response)
        {
            cached.fetch_once.call_once(|| {
                let (store, cached, etag) = (self.clone(), Arc::clone(&cached), etag.to_owned());
                // Fetch the segment list in the background. If that fails, later reads just keep requesting the large
                // object.
                tokio::spawn(async move {
                    let entries = store.segments(&object, &manifest).await.ok()?;
                    let layout = Layout::from_segments(etag, entries)?;
                    cached.layout.set(layout).ok()
                });
            });
        }
        range::stream_range(response, &range, etag)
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
        let request = range::with_range(object.request(Method::GET), range);
        self.account.send(&request).await
    }
}
