//! Uploads to an object store. A small object takes one request. A larger one is sent as parallel parts, which the
//! server joins.
//!
//! Each part stays in memory until the server has it, so after a failed request only that part is resent, not the whole
//! image. The request for a part that arrives slowly starts before the part is complete (`streaming`).

mod writer;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::concurrency::spawn_blocking;
use reqwest::Response;
use tokio::sync::Semaphore;

use self::writer::PartWrite;
use super::{
    Settings,
    body::RequestBody,
    http_client::{self, Request},
    log_cleanup_failure, mark,
    streaming::{LastWrongEtag, StreamedPart, Streaming},
};
use crate::{
    Attempt, Result, Stat, Store, StoreError, Write, buffer::BLOCK, errors::NotFoundExt as _,
};

/// Maximum number of parts per object. It is S3's limit.
const MAX_PARTS: u64 = 10_000;

/// Maximum size of a part in bytes, in both S3 and Swift.
const MAX_PART_BYTES: u64 = 5 << 30;

/// In an upload that might exceed [`MAX_PARTS`], this many parts have the configured size, and the later ones grow.
const EQUAL_PARTS: u64 = MAX_PARTS / 2;

/// After the first `EQUAL_PARTS` parts, a part's size is the number of bytes uploaded so far divided by this.
/// [`MAX_PARTS`] parts then hold a million times the configured part size.
const PART_GROWTH_DIVISOR: u64 = 900;

/// The protocol-specific requests of an upload.
#[async_trait]
pub(crate) trait UploadProtocol: Store + Clone {
    /// Maximum number of parts per object with this protocol.
    const PART_LIMIT: u64 = MAX_PARTS;

    /// Computes the checksum that the server verifies a part against. Blocks.
    fn checksum(blocks: &[Bytes]) -> String;
    /// Fetches the current metadata of the object under `key`.
    async fn head(&self, key: &str) -> Result<ObjectHead>;
    /// Creates the bucket or container for `key` if it is missing, or fails if that is not allowed or not possible. An
    /// upload calls this after a 404.
    async fn ensure_container(&self, key: &str) -> Result<()>;
    /// Uploads a whole object in one request, and stores in its metadata the [`mark`] that identifies this upload.
    async fn put_whole(&self, key: &str, mark: &str, part: &Part) -> Result<()>;
    /// Starts a multipart upload.
    async fn begin_multipart(&self, key: &str, mark: &str) -> Result<Attempt>;
    /// Uploads one part. Part numbers start at 1.
    async fn put_part(&self, attempt: &Attempt, number: u32, part: &Part) -> Result<Response>;
    /// Completes a multipart upload from its parts, which are given in order.
    async fn complete_multipart(
        &self,
        attempt: &Attempt,
        mark: &str,
        parts: &[UploadedPart],
    ) -> Result<()>;
}

/// An object's metadata, as reported by the server.
pub(crate) struct ObjectHead {
    size: u64,
    etag: Option<String>,
    mark: Option<String>,
}

impl ObjectHead {
    /// Parses a HEAD response. `mark_header` names the header whose [`mark`] says which upload created the object.
    pub(crate) fn from_response(response: &Response, mark_header: &str) -> Result<Self> {
        Ok(Self {
            size: http_client::content_length(response)
                .ok_or_else(http_client::malformed_response_error)?,
            etag: http_client::etag(response).map(str::to_owned),
            mark: http_client::header(response, mark_header).map(str::to_owned),
        })
    }

    /// Converts the metadata of the object `name` to a `Stat`. The object is foreign unless `owner` uploaded it.
    pub(crate) fn into_stat(self, owner: &str, name: &str) -> Stat {
        Stat {
            size: self.size,
            foreign: !mark::ownership_mark_matches(self.mark.as_deref(), owner, name),
            parts: self.etag,
            ..Stat::default()
        }
    }
}

/// A part that is ready to be sent.
pub(crate) struct Part {
    body: RequestBody,
    checksum: Option<String>,
}

impl Part {
    /// Sets this part as the body of `request`, with its checksum, if any, in `header`.
    pub(crate) fn set_as_request_body(&self, request: Request, header: &'static str) -> Request {
        let request = request.with_body(self.body.clone());
        match &self.checksum {
            Some(checksum) => request.header(header, checksum),
            None => request,
        }
    }
}

/// A part that the server has accepted.
pub(crate) struct UploadedPart {
    pub(crate) number: u32,
    pub(crate) size: u64,
    pub(crate) etag: String,
}

/// State shared by all uploads to one store.
pub(crate) struct Uploads {
    pub(crate) settings: Settings,
    /// The memory that all uploads share for buffering parts, as one permit per `BLOCK` bytes.
    memory: Arc<Semaphore>,
    last_wrong_etag: LastWrongEtag,
}

impl Uploads {
    pub(crate) fn new(settings: Settings) -> Arc<Self> {
        let blocks = u32::try_from(settings.upload_memory / BLOCK as u64).unwrap_or(u32::MAX);
        let memory = Arc::new(Semaphore::new(blocks as usize));
        Arc::new(Self {
            settings,
            memory,
            last_wrong_etag: LastWrongEtag::default(),
        })
    }

    /// Implements [`Store::put`] for an object that will have the location `url`.
    pub(crate) async fn put<S: UploadProtocol>(
        self: &Arc<Self>,
        server: &S,
        key: &str,
        url: String,
        size: Option<u64>,
    ) -> Result<Box<dyn Write>> {
        if server.head(key).await.optional()?.is_some() {
            return Err(StoreError::Exists);
        }
        let target = Target {
            server: server.clone(),
            uploads: Arc::clone(self),
            mark: mark::new_ownership_mark(&self.settings.owner, key),
            key: key.to_owned(),
            url,
            streaming: Streaming::new(Arc::clone(&self.last_wrong_etag)),
        };
        Ok(Box::new(PartWrite::new(target, size)))
    }
}

/// Returns the size of the part that follows `before` bytes.
///
/// Cloudflare R2 requires that all parts but the last have one size, so parts grow only if `max_parts` equal ones might
/// not hold the object. They never start larger for a large declared size, or a client could claim memory with a
/// header.
fn next_upload_part_size(min_size: u64, max_parts: u64, declared: Option<u64>, before: u64) -> u64 {
    // Round up to whole blocks, so that no chunk spans two parts.
    let equal = min_size.max(1).next_multiple_of(BLOCK as u64);
    let fits = declared.is_some_and(|size| size.div_ceil(equal) <= max_parts);
    if fits || before / equal < EQUAL_PARTS {
        return equal;
    }
    let grown = (before / PART_GROWTH_DIVISOR).next_multiple_of(BLOCK as u64);
    grown.min(MAX_PART_BYTES).max(equal)
}

/// The destination object of one upload.
struct Target<S> {
    server: S,
    uploads: Arc<Uploads>,
    key: String,
    mark: String,
    url: String,
    streaming: Streaming,
}

impl<S: UploadProtocol> Target<S> {
    async fn build_part_with_checksum(&self, blocks: Vec<Bytes>) -> Result<Part> {
        let checksums = self.uploads.settings.checksums;
        let part = spawn_blocking(move || {
            let checksum = checksums.then(|| S::checksum(&blocks));
            let body = RequestBody::complete(blocks);
            Part { body, checksum }
        });
        part.await.map_err(StoreError::unavailable)
    }

    /// Sends a complete part, unless its `streamed` request delivers it intact. Returns its ETag.
    async fn store_part(
        &self,
        attempt: &Attempt,
        number: u32,
        blocks: Vec<Bytes>,
        streamed: Option<StreamedPart>,
    ) -> Result<String> {
        if let Some(request) = streamed {
            let checked = self.uploads.settings.checksums.then(|| blocks.clone());
            if let Some(etag) = self.streaming.confirm(request, checked).await {
                return Ok(etag);
            }
        }

        let part = self.build_part_with_checksum(blocks).await?;
        let put = || self.server.put_part(attempt, number, &part);
        http_client::required_etag(&self.send_with_retry(put).await?)
    }

    /// Sends a request with retries. After `NotFound`, creates the bucket or container if it is missing and sends the
    /// request again.
    async fn send_with_retry<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let attempt = || async {
            if let Some(done) = request().await.optional()? {
                return Ok(done);
            }
            self.server.ensure_container(&self.key).await?;
            let done = request().await.optional()?;
            done.ok_or_else(|| StoreError::unavailable("the server no longer has the upload"))
        };
        self.uploads
            .settings
            .retry
            .run_with_extra_throttling_retries(attempt)
            .await
    }

    async fn start_multipart(&self) -> Result<Attempt> {
        let begin = || async {
            let begun = self.server.begin_multipart(&self.key, &self.mark).await;
            if let Err(StoreError::Unavailable(_)) = begun {
                // The server may have started the multipart upload although its response, with the ID, was lost.
                // Discard all unfinished uploads to this key, so that the retry leaves none behind.
                log_cleanup_failure(crate::discard_attempts(&self.server, &self.key).await);
            }
            begun
        };
        self.send_with_retry(begin).await
    }

    /// Creates the object with `request` unless it already exists, then checks that it comes from this upload and has
    /// `size` bytes. An existing object may be another writer's, or this upload's if a response was lost.
    async fn create_and_verify_object<F: Future<Output = Result<()>>>(
        &self,
        size: u64,
        request: impl Fn() -> F,
    ) -> Result<()> {
        let commit = || async {
            let head = match self.server.head(&self.key).await.optional()? {
                Some(head) => head,
                None => match request().await {
                    Ok(()) | Err(StoreError::Exists) => self.server.head(&self.key).await?,
                    Err(error) => return Err(error),
                },
            };
            if head.mark.as_ref() != Some(&self.mark) {
                return Err(StoreError::Exists);
            }
            if head.size != size {
                let reason = format!("it has kept {} bytes of {size}", head.size);
                return Err(StoreError::unavailable(reason));
            }
            Ok(())
        };
        self.send_with_retry(commit).await
    }

    /// Removes the object if this upload created it.
    async fn remove_own_object(&self) -> Result<()> {
        let head = self.server.head(&self.key).await.optional()?;
        match head.and_then(|head| head.mark) {
            Some(mark) if mark == self.mark => self.server.delete(&self.url).await,
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swift::SwiftStore;

    #[test]
    fn swift_segment_count_stays_within_limits() {
        let min_size: u64 = 16 << 20;
        for size in [9_900, 9_990, 10_000, 300_000].map(|parts: u64| parts * min_size) {
            let mut bytes = 0;
            let mut parts = 0_u64;
            while bytes < size {
                bytes += next_upload_part_size(min_size, SwiftStore::PART_LIMIT, Some(size), bytes);
                parts += 1;
            }
            assert!(parts + parts.div_ceil(1000) < 10_000, "{size}: {parts}");
        }
    }

    #[test]
    fn largest_s3_object_fits_part_limit() {
        let min_size = 5 << 20;
        let largest = 5 << 40;
        let mut bytes = 0;
        let mut parts = 0;
        while bytes < largest {
            let part = next_upload_part_size(min_size, MAX_PARTS, None, bytes);
            assert!((min_size..=5 << 30).contains(&part));
            (bytes, parts) = (bytes + part, parts + 1);
        }
        assert!(parts <= MAX_PARTS, "{parts}");
        assert_eq!(
            next_upload_part_size(min_size, MAX_PARTS, None, 5 << 30),
            min_size
        );
    }

    #[test]
    fn part_size_grows_only_when_needed() {
        let min_size = 16 << 20;
        let is_equal = |declared, parts: u64| {
            next_upload_part_size(min_size, MAX_PARTS, declared, parts * min_size) == min_size
        };
        let largest = min_size * MAX_PARTS;
        assert!((0..MAX_PARTS).all(|parts| is_equal(Some(largest), parts)));
        for declared in [None, Some(largest + 1), Some(u64::MAX)] {
            assert!((0..EQUAL_PARTS).all(|parts| is_equal(declared, parts)));
            assert!(!is_equal(declared, EQUAL_PARTS));
        }
    }
}
