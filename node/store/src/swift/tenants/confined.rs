//! Reading and deleting in an account whose users can put anything in the place of an image, by rights that may be more
//! than theirs. So the server follows no link and no manifest for the store, which stays within the image's container.

use std::ops::Range;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;

use super::acl;
use crate::{
    Pieces, Result, StoreError,
    errors::Found as _,
    projects::Readers,
    remote::{
        range,
        web::{self, Request},
    },
    swift::{
        SwiftStore,
        list::Entry,
        location::Object,
        read::{Layout, Segment},
        segments::Manifest,
    },
};

/// Bytes that the name of a segment has more than that of its object at most: layouts stay in memory.
const MOST_SUFFIX: usize = 32;

impl SwiftStore {
    pub(in crate::swift) async fn read_confined(
        &self,
        object: &Object,
        range: Range<u64>,
        etag: Option<&str>,
    ) -> Result<Pieces> {
        let url = object.url(&self.config);
        if let Some(layout) = self.layouts.of(&url).layout.get() {
            match self.read_segments(layout, &range, etag).await {
                Err(StoreError::NotFound | StoreError::Damaged(_)) => self.layouts.forget(&url),
                read => return read,
            }
        }
        let (layout, known) = (self.layout(object).await?, self.layouts.of(&url));
        let layout = known.layout.get_or_init(|| layout);
        self.read_segments(layout, &range, etag).await
    }

    /// A plain object is its own only segment.
    async fn layout(&self, object: &Object) -> Result<Layout> {
        let head = self.newest(object).await?;
        let etag = web::etag(&head).ok_or_else(web::unreadable)?.to_owned();
        let Some(manifest) = Manifest::of(&head) else {
            let segments = vec![Segment {
                object: object.clone(),
                etag: etag.clone(),
                range: 0..web::length(&head).ok_or_else(web::unreadable)?,
            }];
            return Ok(Layout { etag, segments });
        };
        Layout::of(etag, self.own_segments(object, &manifest).await?)
            .ok_or_else(|| StoreError::Damaged("it is not made of its own segments".to_owned()))
    }

    /// Those that lie beside it, and are named after it.
    async fn own_segments(&self, object: &Object, manifest: &Manifest) -> Result<Vec<Entry>> {
        let path = object.path();
        let mut segments = match manifest {
            Manifest::Dynamic(prefix) if !prefix.path().starts_with(&path) => Vec::new(),
            Manifest::Dynamic(_) | Manifest::Static => self.segments(object, manifest).await?,
        };
        segments.retain(|segment| {
            let suffix = segment.name.strip_prefix(&path);
            suffix.is_some_and(|suffix| suffix.len() <= MOST_SUFFIX) && !segment.sub_slo
        });
        Ok(segments)
    }

    async fn read_segments(
        &self,
        layout: &Layout,
        range: &Range<u64>,
        etag: Option<&str>,
    ) -> Result<Pieces> {
        if etag.is_some_and(|etag| etag != layout.etag) {
            return Err(StoreError::changed());
        }
        let size = layout.segments.last().map_or(0, |last| last.range.end);
        if size < range.end {
            return Err(StoreError::short(size, range.end));
        }
        let mut reads = Vec::new();
        for segment in &layout.segments {
            let Range { start, end } = segment.range;
            let within = range.start.clamp(start, end) - start..range.end.clamp(start, end) - start;
            if !within.is_empty() {
                let request = range::ask(segment.object.request(Method::GET), &within);
                let request = request.query("multipart-manifest", "get");
                reads.push((request, within, segment.etag.clone()));
            }
        }
        let account = self.account.clone();
        let reads = stream::iter(reads).then(move |(request, within, etag)| {
            let account = account.clone();
            async move {
                let answer = account.send(&request).await?;
                // First: no odd answer of what a user has put there is taken for a fault of the server.
                match web::etag(&answer) == Some(&etag) {
                    true => range::pieces(answer, &within, None),
                    false => Err(StoreError::changed()),
                }
            }
        });
        let mut reads = reads.boxed();
        // Now, so that a layout that is out of date is found out.
        let first = stream::iter(reads.try_next().await?).flatten();
        Ok(first.chain(reads.try_flatten()).boxed())
    }

    /// Removes an object, one listing of what is named after it, and its container; these also where it is `NotFound`.
    pub(in crate::swift) async fn remove_confined(&self, object: &Object) -> Result<()> {
        self.layouts.forget(&object.url(&self.config));
        let head = self.newest(object).await.found()?;
        if let Some(manifest) = head.as_ref().and_then(Manifest::of) {
            // The listing may not have them yet.
            let segments = self.own_segments(object, &manifest).await?;
            self.remove_segments(segments).await?;
        }
        self.remove_one(object.clone()).await?;
        let rest = self.beginning_with(object).await?;
        self.remove_segments(rest).await?;
        self.remove_container(object).await?;
        head.map(drop).ok_or(StoreError::NotFound)
    }

    /// That of an object, unless the object is there. One that holds anything else stays, closed.
    pub(in crate::swift) async fn remove_container(&self, object: &Object) -> Result<()> {
        if self.newest(object).await.found()?.is_some() {
            return Ok(());
        }
        let container = object.container.as_str();
        let request = match self.entries(Some(container), "").try_next().await? {
            Some(_) => acl::request(&self.config, container, &Readers::Projects(Vec::new())),
            None => Request::new(Method::DELETE, [container]),
        };
        self.account.send(&request).await.found().map(drop)
    }
}
