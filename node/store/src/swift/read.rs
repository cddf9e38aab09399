//! Ranges of objects. For each range of a large one the server would read its manifest, or list its container; so that is
//! done here, once, beside the first read, and later ones go straight to their segment.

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
    remote::{range, web},
};

/// How long a layout is used. No key: one that is out of date costs a request, since segments are held to their ETags.
pub(super) const KEPT: Duration = Duration::from_secs(300);

/// Bytes whose MD5 costs the server more than another request.
const LONG: u64 = 4 << 20;

/// The layout of an object, once it has come.
pub(super) struct Known {
    asked: Once,
    pub(super) layout: OnceLock<Layout>,
}

impl Default for Known {
    fn default() -> Self {
        let (asked, layout) = (Once::new(), OnceLock::new());
        Self { asked, layout }
    }
}

pub(super) struct Layout {
    /// Of the whole.
    pub(super) etag: String,
    pub(super) segments: Vec<Segment>,
}

pub(super) struct Segment {
    pub(super) object: Object,
    pub(super) etag: String,
    /// Its place in the whole.
    pub(super) range: Range<u64>,
}

impl Layout {
    /// `None`: it is more than a row of plain segments, or they are not those of the object with this ETag, as where a
    /// listing is behind.
    pub(super) fn of(etag: String, entries: Vec<Entry>) -> Option<Self> {
        let (mut segments, mut all, mut start) = (Vec::new(), Md5::new(), 0_u64);
        for entry in entries {
            let is_plain = entry.range.is_none() && !entry.sub_slo;
            let object = Object::of_path(&entry.name).filter(|_| is_plain)?;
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

    /// The one that has all of a range.
    fn segment_of(&self, range: &Range<u64>) -> Option<&Segment> {
        let before = self
            .segments
            .partition_point(|segment| segment.range.end <= range.start);
        self.segments
            .get(before)
            .filter(|segment| range.end <= segment.range.end)
    }
}

impl SwiftStore {
    pub(super) async fn read(
        &self,
        url: &str,
        range: Range<u64>,
        etag: Option<&str>,
    ) -> Result<Pieces> {
        let object = Object::at(&self.config, url)?;
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        if self.config.multi_tenant {
            return self.read_confined(&object, range, etag).await;
        }
        let known = self.layouts.of(&object.path());
        let layout = known
            .layout
            .get()
            .filter(|layout| etag.is_none_or(|etag| etag == layout.etag));
        if let Some(segment) = layout.and_then(|layout| layout.segment_of(&range)) {
            let within = range.start - segment.range.start..range.end - segment.range.start;
            match self.read_segment(segment, within).await {
                Err(StoreError::NotFound | StoreError::Damaged(_)) => {
                    self.layouts.forget(&object.path())
                }
                read => return read,
            }
        }
        let answer = self.ask(&object, &range).await?;
        if let (Some(manifest), Some(etag)) = (Manifest::of(&answer), web::etag(&answer)) {
            let learn = || self.learn(object, manifest, etag.to_owned(), Arc::clone(&known));
            known.asked.call_once(learn);
        }
        range::pieces(answer, &range, etag)
    }

    /// Swift computes the MD5 of whatever it reads from the first byte of an object on, which takes it about as long as all
    /// else. So a long range from there is asked for as a short one and the rest. Its auditors compare objects all the same.
    async fn read_segment(&self, segment: &Segment, range: Range<u64>) -> Result<Pieces> {
        let read = |range| async move {
            let answer = self.ask(&segment.object, &range).await?;
            range::pieces(answer, &range, Some(&segment.etag))
        };
        if range.start > 0 || range.end < LONG {
            return read(range).await;
        }
        let (first, rest) = tokio::try_join!(read(0..1), read(1..range.end))?;
        Ok(first.chain(rest).boxed())
    }

    async fn ask(&self, object: &Object, range: &Range<u64>) -> Result<Response> {
        let request = range::ask(object.request(Method::GET), range);
        self.account.send(&request).await
    }

    /// In the background. Where it fails the server goes on finding the segments.
    fn learn(&self, object: Object, manifest: Manifest, etag: String, known: Arc<Known>) {
        let store = self.clone();
        tokio::spawn(async move {
            let entries = store.segments(&object, &manifest).await.ok()?;
            known.layout.set(Layout::of(etag, entries)?).ok()
        });
    }
}
