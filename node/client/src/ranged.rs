//! Reads parts of an image with range requests from an Image API, whether that is an edge or any other server.
//!
//! The image may be a guest's disk. If the server is Glimpse, the image is therefore held while it is open.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::ImageId;
use glimpse_cache::{Cache, ChunkRef, Manifest, overlapping_chunks, range_in_chunk};
use glimpse_protocol::{
    etag::etag,
    hold::{self, HeldData},
};
use http::{Method, StatusCode, header};
use reqwest::RequestBuilder;

use crate::{
    Client, header_text,
    hold::{HoldRequest, HoldServer, OpenHold},
    transfer::TransferError,
    transport::{RESPONSE_TIMEOUT, read_response},
};

/// One image on a remote Image API.
pub struct RangedImage {
    client: Arc<Client>,
    path: String,
    size: u64,
    /// `None` if the server has no manifest for the image.
    held: Option<HeldImage>,
}

struct HeldImage {
    /// It shows which chunks are all zeros, and verifies those that are read with the hold.
    manifest: Manifest,
    etag: String,
    hold: OpenHold,
}

/// The response to one range request.
pub struct RangeResponse {
    /// Exactly the requested bytes.
    pub data: Vec<u8>,
    /// A header value that changes when the image's data does: a strong `ETag`, or else `Content-MD5`.
    pub validator: Option<String>,
    /// The data was read with the hold, and matches the manifest from when the image was opened.
    pub is_held: bool,
}

impl RangedImage {
    /// Opens the image `id` of `size` bytes. Fetches its manifest and takes a hold, if the service offers them.
    pub async fn open(client: Arc<Client>, id: ImageId, size: u64) -> Self {
        Self {
            held: HeldImage::open(&client, id, size).await,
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
        let held = self.held.as_ref();
        held.is_some_and(|held| held.manifest.chunk(index) == ChunkRef::Zero)
    }

    /// Makes one attempt to read a non-empty range that is within the image.
    pub async fn read(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
        let direct = self.read_with_login(range).await;
        let Some(held) = &self.held else {
            return direct;
        };

        // The image's ID may have been given to other data. A proxy may remove the ETag, so only another one shows that.
        let failure = match direct {
            Ok(response) if !response.has_other_manifest(&held.etag) => return Ok(response),
            Ok(_) => TransferError::Refused("the image was replaced".to_owned()),
            Err(failure) => failure,
        };
        match held.read(range).await {
            Err(TransferError::Refused(_)) => Err(failure),
            read => read,
        }
    }

    async fn read_with_login(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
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
            is_held: false,
        })
    }
}

impl RangeResponse {
    fn has_other_manifest(&self, etag: &str) -> bool {
        let validator = self.validator.as_deref();
        validator.is_some_and(|other| other != etag && HeldData::new(other, 0).is_some())
    }
}

impl HeldImage {
    /// Ignores a failure, because the image can also be read without a manifest.
    async fn open(client: &Arc<Client>, id: ImageId, size: u64) -> Option<Self> {
        let manifest = client.fetch_manifest(id).await.ok().flatten();
        let manifest = manifest.filter(|manifest| manifest.length() == size)?;
        let etag = etag(manifest.encode().0).to_str().ok()?.to_owned();
        let data = HeldData::new(&etag, size)?;
        Some(Self {
            manifest,
            etag,
            hold: OpenHold::take(Arc::<Client>::clone(client), id, data).await,
        })
    }

    async fn read(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
        let mut data = Vec::new();
        for index in overlapping_chunks(range) {
            let chunk = match self.manifest.chunk(index) {
                ChunkRef::Data(digest) => self.hold.holder.read_chunk(index, digest).await?,
                ChunkRef::Zero => Cache::zeros(self.manifest.chunk_len(index) as usize),
            };
            data.extend_from_slice(&chunk[range_in_chunk(range, index, chunk.len())]);
        }
        Ok(RangeResponse {
            data,
            validator: None,
            is_held: true,
        })
    }
}

impl HoldServer for Client {
    fn send_hold_request(
        &self,
        request: HoldRequest,
    ) -> BoxFuture<'_, Result<Bytes, TransferError>> {
        Box::pin(async move {
            let with_token =
                |built: RequestBuilder| built.header(hold::HEADER, request.token.clone());
            let response = self.call(request.method.clone(), &request.path, with_token);
            let response = response.await.map_err(TransferError::Cut)?;
            response.require_success()?;
            Ok(response.body.into())
        })
    }
}
