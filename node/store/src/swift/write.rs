//! The Swift requests of an upload: a single object, or segments and their manifest.
//!
//! A static manifest is used whenever possible. The server checks it against the segments on upload, it does not depend
//! on container listings, which may lag, and Swift does not throttle it to one segment per second as it does a dynamic
//! one. If there are too many segments for one manifest, the object's manifest lists nested manifests.

use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use reqwest::Response;
use serde_json::{Value, json};

use super::{MARK_HEADER, SwiftStore, location::Object, segments::Manifest};
use crate::{
    Attempt, Result, StoreError,
    errors::NotFoundExt as _,
    key::percent_encode_name,
    remote::{
        body::md5_hex,
        http_client::{self, Request},
        mark,
        parts::{ObjectHead, Part, UploadProtocol, UploadedPart},
    },
};

const CHECKSUM_HEADER: &str = "etag";

/// How many times, within the store's timeout, an upload checks whether the container listing shows all its segments.
const MAX_LISTING_POLLS: u32 = 10;

/// Nested manifests are named like segments, so that a failed upload's cleanup finds them. Their numbers start here,
/// far above those of the parts.
const FIRST_MANIFEST_NUMBER: u32 = 90_001;

/// The segment numbers of the two manifests that test whether the server supports nesting.
const PROBE_NUMBERS: [u32; 2] = [99_998, 99_999];

/// Glance deletes a static large object with one request, which Swift refuses if the object has more segments and
/// manifests than this many times `max_manifest_segments`.
const BULK_DELETE_FACTOR: usize = 10;

/// Turns a PUT request into one that stores a static manifest with these entries.
fn with_static_manifest_body(request: Request, entries: Vec<Value>) -> Request {
    request
        .query("multipart-manifest", "put")
        .scale_timeout_by_part_count(entries.len())
        .body(vec![Value::Array(entries).to_string().into()])
}

impl SwiftStore {
    fn manifest_entries(&self, attempt: &Attempt, parts: &[UploadedPart]) -> Vec<Value> {
        let entry = |UploadedPart { number, size, etag }: &UploadedPart| {
            let path = self.segment_object(attempt, *number).path();
            json!({"path": path, "etag": etag, "size_bytes": size})
        };
        parts.iter().map(entry).collect()
    }

    /// Returns true if the configuration allows nested manifests for an object of `parts` segments.
    fn allows_nested_manifests(&self, parts: usize) -> bool {
        let limit = self.config.max_manifest_segments;
        // In a project's account, nodes follow no nested manifest and report the object as damaged.
        if self.config.multi_tenant || limit == 0 {
            return false;
        }
        let manifests = parts.div_ceil(limit);
        manifests <= limit && parts + manifests < limit.saturating_mul(BULK_DELETE_FACTOR)
    }

    /// Tests whether the server recognizes a manifest within a manifest. Ceph's gateway takes it for an empty segment.
    async fn probe_nested_manifest_support(&self, attempt: &Attempt) -> Result<bool> {
        let [inner, outer] = PROBE_NUMBERS.map(|number| self.segment_object(attempt, number));
        let first = self.segment_object(attempt, 1);
        let put = |manifest: &Object, segment: &Object| {
            let entries = vec![json!({"path": segment.path()})];
            with_static_manifest_body(manifest.request(Method::PUT), entries)
        };
        self.account.send(&put(&inner, &first)).await?;
        self.account.send(&put(&outer, &inner)).await?;
        let entries = self.fetch_segments(&outer, &Manifest::Static).await?;
        self.delete_objects(vec![outer]).await?;
        self.delete_objects(vec![inner]).await?;
        Ok(entries.iter().any(|entry| entry.sub_slo))
    }

    /// Stores a manifest for each `max_manifest_segments` parts, and returns these manifests as the object's parts.
    async fn put_nested_manifests(
        &self,
        attempt: &Attempt,
        parts: &[UploadedPart],
    ) -> Result<Vec<UploadedPart>> {
        let groups = parts.chunks(self.config.max_manifest_segments);
        let mut manifests = Vec::new();
        for (number, group) in (FIRST_MANIFEST_NUMBER..).zip(groups) {
            let request = self.segment_object(attempt, number).request(Method::PUT);
            let request = with_static_manifest_body(request, self.manifest_entries(attempt, group));
            let etag = http_client::required_etag(&self.account.send(&request).await?)?;
            let size = group.iter().map(|part| part.size).sum();
            manifests.push(UploadedPart { number, size, etag });
        }
        Ok(manifests)
    }

    /// Fails unless one page of a container listing holds more than `segments` names. Otherwise Swift would report no
    /// size for a dynamic large object.
    async fn check_segments_fit_listing_limit(
        &self,
        attempt: &Attempt,
        segments: usize,
    ) -> Result<()> {
        let Object { container, name } = self.segment_object(attempt, 1);
        let request = Request::new(Method::GET, [container.as_str()])
            .query("prefix", &name)
            .query("limit", &(segments + 1).to_string());
        match self.account.send(&request).await {
            // Swift refuses the limit with 412, which otherwise means that an object exists.
            Err(StoreError::Exists) => Err(StoreError::unavailable(format!(
                "{segments} segments reach the server's container_listing_limit; raise the store's part_size"
            ))),
            listed => listed.map(drop),
        }
    }

    /// Builds a request that creates the object for `key` and never overwrites an existing one.
    fn put_if_absent_request(&self, key: &str, mark: &str) -> Request {
        Object::from_key(&self.config, key)
            .request(Method::PUT)
            .header("if-none-match", "*")
            .header("content-type", "application/octet-stream")
            .header(MARK_HEADER, mark)
    }

    /// Waits until the container listing shows all segments, since the listing defines the contents of a dynamic large
    /// object.
    async fn wait_until_segments_listed(&self, attempt: &Attempt, segments: usize) -> Result<()> {
        let timeout = self.uploads.settings.timeout;
        for _ in 0..MAX_LISTING_POLLS {
            if self.list_prefix(&self.segment_prefix(attempt)).await?.len() == segments {
                return Ok(());
            }
            tokio::time::sleep(timeout / MAX_LISTING_POLLS).await;
        }
        Err(StoreError::unavailable(
            "the container listing does not show all uploaded segments",
        ))
    }

    /// Sends a request to the container that holds `key`.
    async fn send_to_container(&self, method: Method, key: &str) -> Result<()> {
        let container = Object::from_key(&self.config, key).container;
        let request = Request::new(method, [container.as_str()]);
        self.account.send(&request).await.map(drop)
    }

    /// Fails with `NotFound` if the container is missing. Uploads check this first, because an error response that
    /// arrives while the body is still being sent may be lost with the connection.
    pub(super) async fn require_container(&self, key: &str) -> Result<()> {
        self.send_to_container(Method::HEAD, key).await
    }
}

#[async_trait]
impl UploadProtocol for SwiftStore {
    /// By default, Swift lists fewer than 10,000 segments of a dynamic large object at once, and deletes at most 10,000
    /// segments and manifests of a static one.
    const PART_LIMIT: u64 = 9_900;

    fn checksum(blocks: &[Bytes]) -> String {
        md5_hex(blocks)
    }

    async fn head(&self, key: &str) -> Result<ObjectHead> {
        let object = Object::from_key(&self.config, key);
        ObjectHead::from_response(&self.head_newest_replica(&object).await?, MARK_HEADER)
    }

    async fn ensure_container(&self, key: &str) -> Result<()> {
        if !self.config.create_container && !self.config.multi_tenant {
            return Err(StoreError::unavailable(
                "its container does not exist; create it or set create_container",
            ));
        }
        let created = self.send_to_container(Method::PUT, key).await.optional()?;
        created.ok_or_else(|| StoreError::unavailable("its Swift account does not exist"))
    }

    async fn put_whole(&self, key: &str, mark: &str, part: &Part) -> Result<()> {
        self.require_container(key).await?;
        let request =
            part.set_as_request_body(self.put_if_absent_request(key, mark), CHECKSUM_HEADER);
        self.account.send(&request).await.map(drop)
    }

    async fn begin_multipart(&self, key: &str, mark: &str) -> Result<Attempt> {
        self.require_container(key).await?;
        Ok(Attempt::new(key, mark::ownership_mark_nonce(mark)))
    }

    async fn put_part(&self, attempt: &Attempt, number: u32, part: &Part) -> Result<Response> {
        let request = self.segment_object(attempt, number).request(Method::PUT);
        let request = part.set_as_request_body(request, CHECKSUM_HEADER);
        self.account.send(&request).await
    }

    async fn complete_multipart(
        &self,
        attempt: &Attempt,
        mark: &str,
        parts: &[UploadedPart],
    ) -> Result<()> {
        let request = self.put_if_absent_request(&attempt.key, mark);
        let request = if parts.len() <= self.config.max_manifest_segments {
            with_static_manifest_body(request, self.manifest_entries(attempt, parts))
        } else if self.allows_nested_manifests(parts.len())
            && self.probe_nested_manifest_support(attempt).await?
        {
            let manifests = self.put_nested_manifests(attempt, parts).await?;
            with_static_manifest_body(request, self.manifest_entries(attempt, &manifests))
        } else {
            self.check_segments_fit_listing_limit(attempt, parts.len())
                .await?;
            self.wait_until_segments_listed(attempt, parts.len())
                .await?;
            let Object { container, name } = self.segment_prefix(attempt);
            let prefix = format!("{}/{name}", percent_encode_name(&container));
            request.header("x-object-manifest", prefix)
        };
        self.account.send(&request).await.map(drop)
    }
}
