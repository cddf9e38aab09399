//! The Swift requests of an upload: a single object, or segments and their manifest.
//!
//! A static manifest is used whenever the server's segment limit allows it. The server checks it against the segments
//! on upload, and it does not depend on container listings, which may lag.

use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use md5::{Digest as _, Md5};
use reqwest::Response;
use serde_json::{Value, json};

use super::{MARK_HEADER, SwiftStore, location::Object};
use crate::{
    Attempt, Result, StoreError,
    errors::NotFoundExt as _,
    key::encode,
    remote::{
        http_client::Request,
        mark,
        parts::{ObjectHead, Part, UploadProtocol, UploadedPart},
    },
};

const CHECKSUM_HEADER: &str = "etag";

/// How many times, within the store's timeout, an upload checks whether the container listing shows all its segments.
const MAX_LISTING_POLLS: u32 = 10;

impl SwiftStore {
    /// Builds a request that creates the object for `key` and never overwrites an existing one.
    fn create_request(&self, key: &str, mark: &str) -> Request {
        Object::from_key(&self.config, key)
            .request(Method::PUT)
            .header("if-none-match", "*")
            .header("content-type", "application/octet-stream")
            .header(MARK_HEADER, mark)
    }

    /// Waits until the container listing shows all segments, since the listing defines the contents of a dynamic large
    /// object.
    async fn wait_until_listed(&self, attempt: &Attempt, segments: usize) -> Result<()> {
        let timeout = self.uploads.settings.timeout;
        for _ in 0..MAX_LISTING_POLLS {
            if self.list_prefix(&self.prefix(attempt)).await?.len() == segments {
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
    fn checksum(blocks: &[Bytes]) -> String {
        hex::encode(blocks.iter().fold(Md5::new(), Md5::chain_update).finalize())
    }

    async fn head(&self, key: &str) -> Result<ObjectHead> {
        let object = Object::from_key(&self.config, key);
        ObjectHead::from_response(&self.head_newest(&object).await?, MARK_HEADER)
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
        let request = part.attach_to(self.create_request(key, mark), CHECKSUM_HEADER);
        self.account.send(&request).await.map(drop)
    }

    async fn begin_multipart(&self, key: &str, mark: &str) -> Result<Attempt> {
        self.require_container(key).await?;
        let (key, id) = (key.to_owned(), mark::nonce_of(mark).to_owned());
        Ok(Attempt { key, id })
    }

    async fn put_part(&self, attempt: &Attempt, number: u32, part: &Part) -> Result<Response> {
        let request = self.segment(attempt, number).request(Method::PUT);
        let request = part.attach_to(request, CHECKSUM_HEADER);
        self.account.send(&request).await
    }

    async fn complete_multipart(
        &self,
        attempt: &Attempt,
        mark: &str,
        parts: &[UploadedPart],
    ) -> Result<()> {
        let request = self.create_request(&attempt.key, mark);
        let request = if parts.len() <= self.config.max_manifest_segments {
            let line = |UploadedPart { number, size, etag }: &UploadedPart| {
                let path = self.segment(attempt, *number).path();
                json!({"path": path, "etag": etag, "size_bytes": size})
            };
            let manifest: Value = parts.iter().map(line).collect();
            let request = request
                .query("multipart-manifest", "put")
                .with_timeout_for_parts(parts.len());
            request.body(vec![manifest.to_string().into()])
        } else {
            self.wait_until_listed(attempt, parts.len()).await?;
            let Object { container, name } = self.prefix(attempt);
            let prefix = format!("{}/{name}", encode(&container));
            request.header("x-object-manifest", prefix)
        };
        self.account.send(&request).await.map(drop)
    }
}
