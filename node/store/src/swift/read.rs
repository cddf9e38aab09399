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

/// The layout of an object, once it has come.
pub(super) struct Known {
    asked: Once,
    layout: OnceLock<Layout>,
}

impl Default for Known {
    fn default() -> Self {
        let (asked, layout) = (Once::new(), OnceLock::new());
        Self { asked, layout }
    }
}

struct Layout {
    /// Of the whole.
    etag: String,
    segments: Vec<Segment>,
}

struct Segment {
    object: Object,
    etag: String,
    /// Its place in the whole.
    range: Range<u64>,
}

impl Layout {
    /// `None`: it is more than a row of plain segments, or they are not those of the object with this ETag, as where a
    /// listing is behind.
    fn of(etag: String, entries: Vec<Entry>) -> Option<Self> {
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
        let known = self.layouts.of(&object.path());
        let layout = known
            .layout
            .get()
            .filter(|layout| etag.is_none_or(|etag| etag == layout.etag));
        if let Some(segment) = layout.and_then(|layout| layout.segment_of(&range)) {
            let within = range.start - segment.range.start..range.end - segment.range.start;
            let answer = self.ask(&segment.object, &within).await;
            match answer.and_then(|answer| range::pieces(answer, &within, Some(&segment.etag))) {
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

    async fn ask(&self, object: &Object, range: &Range<u64>) -> Result<Response> {
        let request = range::ask(object.request(Method::GET), range);
        self.client.send(&request).await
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
