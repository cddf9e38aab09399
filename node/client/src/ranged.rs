//! Reads parts of an image with range requests from an Image API, whether that is an edge or any other server.

use std::{ops::Range, sync::Arc};

use glimpse_base::ImageId;
use glimpse_cache::{ChunkRef, Manifest};
use http::{Method, StatusCode, header};

use crate::{
    Client, header_text,
    transfer::TransferError,
    transport::{RESPONSE_TIMEOUT, read_response},
};

/// One image on a remote Image API.
pub struct RangedImage {
    client: Arc<Client>,
    path: String,
    size: u64,
    /// The image's manifest, if available, which shows which chunks are all zeros.
    manifest: Option<Manifest>,
}

/// The response to one range request.
pub struct RangeResponse {
    /// Exactly the requested bytes.
    pub data: Vec<u8>,
    /// A header value that changes when the image's data does: a strong `ETag`, or else `Content-MD5`.
    pub validator: Option<String>,
}

impl RangedImage {
    /// Opens the image `id` of `size` bytes, and fetches its manifest if the service has one.
    pub async fn open(client: Arc<Client>, id: ImageId, size: u64) -> Self {
        // Ignore a failure. Without a manifest, the chunks of zeros are just not known.
        let manifest = client.fetch_manifest(id).await.ok().flatten();
        Self {
            manifest: manifest.filter(|manifest| manifest.length() == size),
            client,
            path: format!("/v2/images/{id}/file"),
            size,
        }
    }

    /// Returns the image's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns true if the chunk at `index` is known to be all zeros.
    pub fn is_zero(&self, index: u32) -> bool {
        let manifest = self.manifest.as_ref();
        manifest.is_some_and(|manifest| manifest.chunk(index) == ChunkRef::Zero)
    }

    /// Makes one request for a non-empty range that is within the image.
    pub async fn read(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
        let span = format!("{}-{}", range.start, range.end - 1);
        // `Client::call` would not count as a use of the image.
        let call = self.client.open(Method::GET, &self.path, |request| {
            request
                .header(header::RANGE, format!("bytes={span}"))
                .timeout(RESPONSE_TIMEOUT)
        });
        let response = call.await.map_err(TransferError::Cut)?;
        let response = read_response(response).await.map_err(TransferError::Cut)?;
        response.require_success()?;
        let expected = format!("bytes {span}/{}", self.size);
        let is_expected = response.status == StatusCode::PARTIAL_CONTENT
            && header_text(&response.headers, "content-range") == Some(expected.as_str())
            && response.body.len() as u64 == range.end - range.start;
        if !is_expected {
            return Err(TransferError::Refused(
                "the server did not return the requested range".to_owned(),
            ));
        }
        let etag = header_text(&response.headers, "etag").filter(|etag| !etag.starts_with("W/"));
        let validator = etag.or_else(|| header_text(&response.headers, "content-md5"));
        Ok(RangeResponse {
            validator: validator.map(str::to_owned),
            data: response.body,
        })
    }
}
