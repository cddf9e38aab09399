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
use tokio::sync::OnceCell;

use crate::{
    Client, header_text,
    hold::{HoldRequest, HoldServer, OpenHold},
    transfer::TransferError,
    transport::{RESPONSE_TIMEOUT, read_response},
};

/// One image on a remote Image API.
pub struct RangedImage {
    client: Arc<Client>,
    id: ImageId,
    size: u64,
    /// Empty while the manifest may still come. `None` if the server has named one, but does not serve it.
    held: OnceCell<Option<HeldImage>>,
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
    /// The data was read with the hold, and matches the manifest for which the hold was taken.
    pub is_held: bool,
}

impl RangedImage {
    /// Opens the image `id` of `size` bytes. Fetches its manifest and takes a hold, if the service offers them.
    pub async fn open(client: Arc<Client>, id: ImageId, size: u64) -> Self {
        // Ignore a failure, because the image can also be read without a manifest.
        let held = HeldImage::open(&client, id, size, None).await;
        Self {
            held: OnceCell::new_with(held.ok().flatten().map(Some)),
            client,
            id,
            size,
        }
    }

    /// Takes the hold that [`Self::open`] could not take, if `response` shows that the server has a manifest now. An image
    /// that Glance has stored gets one only some time after its first read. Call this before using the response.
    pub async fn ensure_hold(&self, response: &RangeResponse) -> Result<(), TransferError> {
        if let Some(etag) = response.manifest_etag() {
            let open = || HeldImage::open(&self.client, self.id, self.size, Some(etag));
            self.held.get_or_try_init(open).await?;
        }
        Ok(())
    }

    fn held(&self) -> Option<&HeldImage> {
        self.held.get()?.as_ref()
    }

    /// Returns the image's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns true if the chunk at `index` is known to be all zeros.
    pub fn is_zero(&self, index: u32) -> bool {
        let held = self.held();
        held.is_some_and(|held| held.manifest.chunk(index) == ChunkRef::Zero)
    }

    /// Makes one attempt to read a non-empty range that is within the image.
    pub async fn read(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
        let direct = self.read_with_login(range).await;
        let Some(held) = self.held() else {
            return direct;
        };

        // The image's ID may have been given to other data. A proxy may remove the ETag, so only another one shows that.
        let failure = match direct {
            Ok(response)
                if response
                    .manifest_etag()
                    .is_none_or(|etag| etag == held.etag) =>
            {
                return Ok(response);
            }
            Ok(_) => TransferError::refused("the image was replaced"),
            Err(failure) => failure,
        };
        match held.read(range).await {
            Err(TransferError::Refused(_)) => Err(failure),
            read => read,
        }
    }

    async fn read_with_login(&self, range: &Range<u64>) -> Result<RangeResponse, TransferError> {
        let span = format!("{}-{}", range.start, range.end - 1);
        let path = format!("/v2/images/{}/file", self.id);
        // `Client::call` would not count as a use of the image.
        let call = self.client.open(Method::GET, &path, |request| {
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
            return Err(TransferError::refused(
                "the server did not return the requested range",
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
    /// Returns the validator if it is a manifest's digest.
    fn manifest_etag(&self) -> Option<&str> {
        let validator = self.validator.as_deref();
        validator.filter(|etag| HeldData::new(etag, 0).is_some())
    }
}

impl HeldImage {
    /// Returns `None` unless the server has a manifest of `size` bytes, with `expected_etag` if that is given.
    async fn open(
        client: &Arc<Client>,
        id: ImageId,
        size: u64,
        expected_etag: Option<&str>,
    ) -> Result<Option<Self>, TransferError> {
        let manifest = client.fetch_manifest(id, size).await?;
        let Some(manifest) = manifest.filter(|manifest| manifest.length() == size) else {
            return Ok(None);
        };
        let etag = etag(manifest.encode().0);
        let etag = etag.to_str().unwrap_or_default().to_owned();
        if expected_etag.is_some_and(|expected| expected != etag) {
            return Ok(None);
        }
        let Some(data) = HeldData::new(&etag, size) else {
            return Ok(None);
        };

        Ok(Some(Self {
            manifest,
            etag,
            hold: OpenHold::take(Arc::<Client>::clone(client), id, data).await,
        }))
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
