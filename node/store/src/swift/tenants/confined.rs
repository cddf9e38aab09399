//! Reads and deletes objects in a project's account.
//!
//! The project's users can replace an image with anything, and the store may have more permissions than they do. The
//! store therefore never lets the server follow a symlink or a manifest, and stays within the image's container.

use std::ops::Range;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;

use super::acl;
use crate::{
    Pieces, Result, StoreError,
    errors::NotFoundExt as _,
    projects::Readers,
    remote::{
        http_client::{self, Request},
        range,
    },
    swift::{
        SwiftStore,
        list::Entry,
        location::Object,
        read::{Layout, Segment},
        segments::Manifest,
    },
};

/// Maximum number of bytes by which a segment's name may be longer than its object's name. Users can choose these
/// names, and the store caches them in memory.
const MAX_SEGMENT_SUFFIX_BYTES: usize = 32;

impl SwiftStore {
    pub(in crate::swift) async fn read_tenant_object(
        &self,
        object: &Object,
        range: Range<u64>,
        etag: Option<&str>,
    ) -> Result<Pieces> {
        let url = object.url(&self.config);
        if let Some(layout) = self.layouts.get_or_default(&url).layout.get() {
            match self.read_segments(layout, &range, etag).await {
                Err(StoreError::NotFound | StoreError::Damaged(_)) => self.layouts.remove(&url),
                read => return read,
            }
        }
        let layout = self.fetch_tenant_layout(object).await?;
        let cached = self.layouts.get_or_default(&url);
        let layout = cached.layout.get_or_init(|| layout);
        self.read_segments(layout, &range, etag).await
    }

    /// Fetches an object's segment layout. A plain object is treated as its own single segment.
    async fn fetch_tenant_layout(&self, object: &Object) -> Result<Layout> {
        let head = self.head_newest_replica(object).await?;
        let etag = http_client::required_etag(&head)?;
        let Some(manifest) = Manifest::from_response(&head) else {
            let segments = vec![Segment {
                object: object.clone(),
                etag: etag.clone(),
                range: 0..http_client::content_length(&head)
                    .ok_or_else(http_client::malformed_response_error)?,
            }];
            return Ok(Layout { etag, segments });
        };
        let segments = self.fetch_own_segments(object, &manifest).await?;
        let reason = "its manifest refers to segments that do not belong to it";
        Layout::from_segments(etag, segments).ok_or_else(|| StoreError::Damaged(reason.to_owned()))
    }

    /// Returns the manifest's segments that are in the object's container and named after the object.
    async fn fetch_own_segments(&self, object: &Object, manifest: &Manifest) -> Result<Vec<Entry>> {
        let path = object.path();
        let mut segments = match manifest {
            Manifest::Dynamic(prefix) if !prefix.path().starts_with(&path) => Vec::new(),
            Manifest::Dynamic(_) | Manifest::Static => {
                self.fetch_segments(object, manifest).await?
            }
        };
        segments.retain(|segment| {
            let suffix = segment.name.strip_prefix(&path);
            suffix.is_some_and(|suffix| suffix.len() <= MAX_SEGMENT_SUFFIX_BYTES)
                && !segment.sub_slo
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
            return Err(StoreError::too_short(size, range.end));
        }

        let mut reads = Vec::new();
        for segment in &layout.segments {
            if let Some(within) = segment.overlap(range) {
                let request =
                    range::with_range_header(segment.object.request(Method::GET), &within);
                let request = request.query("multipart-manifest", "get");
                reads.push((request, within, segment.etag.clone()));
            }
        }

        let account = self.account.clone();
        let reads = stream::iter(reads).then(move |(request, within, etag)| {
            let account = account.clone();
            async move {
                let response = account.send(&request).await?;
                // Check the ETag before the range. If a user has replaced the segment, the error must say that it
                // changed, not that the server misbehaved.
                if http_client::etag(&response) == Some(&etag) {
                    range::stream_range(response, &within, None)
                } else {
                    Err(StoreError::changed())
                }
            }
        });
        let mut reads = reads.boxed();

        // Send the first request now, so that the caller can still refetch the segment list if it is stale.
        let first = stream::iter(reads.try_next().await?).flatten();
        Ok(first.chain(reads.try_flatten()).boxed())
    }

    /// Removes an object, the objects whose names start with its name (up to `MAX_TENANT_LISTING`), and its container.
    /// If the object is missing, still removes the rest and then returns `NotFound`.
    pub(in crate::swift) async fn remove_tenant_object(&self, object: &Object) -> Result<()> {
        self.layouts.remove(&object.url(&self.config));
        let head = self.head_newest_replica(object).await.optional()?;
        if let Some(manifest) = head.as_ref().and_then(Manifest::from_response) {
            // Find the segments through the manifest, because the container listing may not show them yet.
            let segments = self.fetch_own_segments(object, &manifest).await?;
            self.remove_segments(segments).await?;
        }
        self.delete_objects(vec![object.clone()]).await?;
        let rest = self.list_prefix(object).await?;
        self.remove_segments(rest).await?;
        self.remove_or_unshare_container(object).await?;
        head.map(drop).ok_or(StoreError::NotFound)
    }

    /// Removes an object's container, unless the object exists. If the container holds anything else, keeps it and only
    /// revokes other projects' read access.
    pub(in crate::swift) async fn remove_or_unshare_container(
        &self,
        object: &Object,
    ) -> Result<()> {
        if self.head_newest_replica(object).await.optional()?.is_some() {
            return Ok(());
        }
        let container = object.container.as_str();
        let request = match self
            .stream_listing_by_prefix(Some(container), "")
            .try_next()
            .await?
        {
            Some(_) => {
                acl::build_acl_request(&self.config, container, &Readers::Projects(Vec::new()))
            }
            None => Request::new(Method::DELETE, [container]),
        };
        self.account.send(&request).await.optional().map(drop)
    }
}
