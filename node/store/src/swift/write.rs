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

use super::{MARK, SwiftStore, location::Object};
use crate::{
    Attempt, Result, StoreError,
    errors::Found as _,
    key::encode,
    remote::{
        http_client::Request,
        mark,
        parts::{Head, Part, Sent, Server},
    },
};

const CHECKSUM: &str = "etag";

/// Number of times that a listing is polled within one timeout.
const LOOKS: u32 = 10;

impl SwiftStore {
    /// Builds a request that creates the object for `key` and never overwrites an existing one.
    fn create(&self, key: &str, mark: &str) -> Request {
        Object::of_key(&self.config, key)
            .request(Method::PUT)
            .header("if-none-match", "*")
            .header("content-type", "application/octet-stream")
            .header(MARK, mark)
    }

    /// Waits until the container listing shows all segments, since the listing defines the contents of a dynamic large
    /// object.
    async fn until_listed(&self, attempt: &Attempt, segments: usize) -> Result<()> {
        let patience = self.uploads.settings.timeout;
        for _ in 0..LOOKS {
            if self.beginning_with(&self.prefix(attempt)).await?.len() == segments {
                return Ok(());
            }
            tokio::time::sleep(patience / LOOKS).await;
        }
        Err(StoreError::unavailable("it does not list all segments"))
    }

    fn container(&self, method: Method, key: &str) -> Request {
        Request::new(
            method,
            [Object::of_key(&self.config, key).container.as_str()],
        )
    }

    /// Fails with `NotFound` if the container is missing. Uploads check this first, because an error response that
    /// arrives while the body is still being sent may be lost with the connection.
    pub(super) async fn has_container(&self, key: &str) -> Result<()> {
        self.account
            .send(&self.container(Method::HEAD, key))
            .await
            .map(drop)
    }
}

#[async_trait]
impl Server for SwiftStore {
    fn checksum(blocks: &[Bytes]) -> String {
        hex::encode(blocks.iter().fold(Md5::new(), Md5::chain_update).finalize())
    }

    async fn head(&self, key: &str) -> Result<Head> {
        Head::of(
            &self.newest(&Object::of_key(&self.config, key)).await?,
            MARK,
        )
    }

    async fn make_place(&self, key: &str) -> Result<()> {
        if !self.config.create_container && !self.config.multi_tenant {
            return Err(StoreError::unavailable(
                "its container is not there (create_container)",
            ));
        }
        let made = self
            .account
            .send(&self.container(Method::PUT, key))
            .await
            .found()?;
        made.map(drop)
            .ok_or_else(|| StoreError::unavailable("its account is not there"))
    }

    async fn put_whole(&self, key: &str, mark: &str, part: &Part) -> Result<()> {
        self.has_container(key).await?;
        let request = part.within(self.create(key, mark), CHECKSUM);
        self.account.send(&request).await.map(drop)
    }

    async fn begin(&self, key: &str, mark: &str) -> Result<Attempt> {
        self.has_container(key).await?;
        let (key, id) = (key.to_owned(), mark::nonce_of(mark).to_owned());
        Ok(Attempt { key, id })
    }

    async fn put_part(&self, attempt: &Attempt, number: u32, part: &Part) -> Result<Response> {
        let request = self.segment(attempt, number).request(Method::PUT);
        self.account.send(&part.within(request, CHECKSUM)).await
    }

    async fn join(&self, attempt: &Attempt, mark: &str, parts: &[Sent]) -> Result<()> {
        let request = self.create(&attempt.key, mark);
        let request = if parts.len() <= self.config.max_manifest_segments {
            let line = |Sent { number, size, etag }: &Sent| {
                let path = self.segment(attempt, *number).path();
                json!({"path": path, "etag": etag, "size_bytes": size})
            };
            let manifest: Value = parts.iter().map(line).collect();
            let request = request.query("multipart-manifest", "put").over(parts.len());
            request.body(vec![manifest.to_string().into()])
        } else {
            self.until_listed(attempt, parts.len()).await?;
            let Object { container, name } = self.prefix(attempt);
            request.header(
                "x-object-manifest",
                format!("{}/{name}", encode(&container)),
            )
        };
        self.account.send(&request).await.map(drop)
    }
}
