//! An NBD disk that reads an image with range requests from an Image API, whether that is an edge or any other server.

use std::{net::IpAddr, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_cache::{ChunkRef, Manifest};
use glimpse_client::{
    Client, header_text,
    replicate::endpoint::Endpoint,
    transfer::{Attempts, TransferError},
};
use glimpse_registry::image::ImageId;
use http::{Method, StatusCode, header};

use super::{Disk, DiskError, spans};

/// One image on a remote Image API.
pub struct RemoteDisk {
    endpoint: Endpoint,
    path: String,
    size: u64,
    /// The image's manifest, if available, which shows which chunks are all zeros.
    manifest: Option<Manifest>,
    /// How long a failed read is retried.
    retry_timeout: Duration,
}

impl RemoteDisk {
    /// Opens the image `id` of `size` bytes, and fetches its manifest if the service has one.
    pub async fn new(client: Client, id: ImageId, size: u64, retry_timeout: Duration) -> Self {
        let endpoint = Endpoint(client);
        // Ignore a failure. Without a manifest, NBD clients are just not told which chunks are all zeros.
        let manifest = endpoint.fetch_manifest(id).await.ok().flatten();
        Self {
            manifest: manifest.filter(|manifest| manifest.length() == size),
            endpoint,
            path: format!("/v2/images/{id}/file"),
            size,
            retry_timeout,
        }
    }

    async fn fetch(&self, range: &Range<u64>) -> Result<Bytes, DiskError> {
        let mut attempts = Attempts::new(self.retry_timeout);
        loop {
            match self.attempt(range).await {
                Err(DiskError::Failed(cause)) => {
                    let again = attempts.wait_for_retry(TransferError::Cut(cause)).await;
                    again.map_err(|broken| DiskError::Failed(broken.cause()))?;
                }
                done => return done,
            }
        }
    }

    async fn attempt(&self, range: &Range<u64>) -> Result<Bytes, DiskError> {
        let span = format!("{}-{}", range.start, range.end - 1);
        let call = self.endpoint.0.call(Method::GET, &self.path, |request| {
            request.header(header::RANGE, format!("bytes={span}"))
        });
        let response = call.await.map_err(DiskError::Failed)?;
        if !response.status.is_success() {
            let error = TransferError::from_status(response.status, &response.body);
            return Err(match error {
                TransferError::Cut(cause) => DiskError::Failed(cause),
                TransferError::Refused(cause) => DiskError::Denied(cause),
            });
        }
        let expected = format!("bytes {span}/{}", self.size);
        let is_expected = response.status == StatusCode::PARTIAL_CONTENT
            && header_text(&response.headers, "content-range") == Some(expected.as_str())
            && response.body.len() as u64 == range.end - range.start;
        match is_expected {
            true => Ok(response.body.into()),
            false => Err(DiskError::Denied(
                "the server did not return the requested range".to_owned(),
            )),
        }
    }
}

impl Disk for Arc<RemoteDisk> {
    type Source = RemoteDisk;

    async fn open(source: &Self, _: ImageId, _: IpAddr) -> Result<Self, DiskError> {
        source.check().await?;
        Ok(Self::clone(source))
    }

    fn size(&self) -> u64 {
        self.size
    }

    async fn check(&self) -> Result<(), DiskError> {
        self.fetch(&(0..1)).await.map(drop)
    }

    fn is_zero(&self, index: u32) -> bool {
        let manifest = self.manifest.as_ref();
        manifest.is_some_and(|manifest| manifest.chunk(index) == ChunkRef::Zero)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, DiskError> {
        let mut bytes = self.fetch(&range).await?;
        Ok(spans(range)
            .map(|(_, within)| bytes.split_to(within.len()))
            .collect())
    }
}
