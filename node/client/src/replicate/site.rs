//! The requests that replication sends to a site's Image API. `glimpse image download` reads data in the same way.

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::{Manifest, chunk_len};
use glimpse_keystone::cloud::Cloud;
use glimpse_protocol::{batch, delta, delta_base, image_use::REPORTS_DOWNLOADS};
use http::{Method, StatusCode, header};
use reqwest::RequestBuilder;
use serde_json::{Map, Value};

use super::{DataStream, Source};
use crate::{
    Client, ClientSetupError, Login, NO_IMAGE_API, Page, Record, header_text,
    images::{decode_manifest, image_api_path},
    resumable::ResumableUpload,
    transfer::{TransferError, open_download, stream_response_body},
};

/// The extensions of the Image API that a site accepts in uploads.
#[derive(Clone, Copy)]
pub(super) struct Extensions {
    /// The site serves manifests, and accepts references to its chunks.
    pub(super) has_chunks: bool,
    pub(super) has_block_deltas: bool,
}

impl Client {
    /// Logs in to the cloud. Without `url`, the endpoint comes from the cloud's settings or its service catalog.
    pub async fn connect_to_site(
        cloud: &Cloud,
        url: Option<&str>,
    ) -> Result<Self, ClientSetupError> {
        let login = Login::from_cloud(cloud).map_err(ClientSetupError::Settings)?;
        let url = url.or_else(|| login.endpoint(cloud)).map(str::to_owned);
        let mut client = Self::new(cloud, login, url).await?;
        client.counts_as_use = false;
        Ok(client)
    }

    /// Checks that the endpoint is an Image API that accepts this login. If the server does not respond, the error is
    /// not retryable, because the address is most likely wrong.
    pub async fn check_reachable(&self) -> Result<(), TransferError> {
        let response = self.send(Method::GET, "/v2/images?limit=1", None).await;
        let response = response.map_err(|error| TransferError::Refused(error.cause()))?;
        if response.status == StatusCode::NOT_FOUND || response.status.is_redirection() {
            let cause = format!("{NO_IMAGE_API}: {}", response.describe_error());
            return Err(TransferError::Refused(cause));
        }
        Page::parse(response.json_or_transfer_error()?, "images").map(drop)
    }

    /// Creates the record of a copy, with the original's ID.
    pub(super) async fn create_copy(
        &self,
        id: ImageId,
        attributes: &Map<String, Value>,
    ) -> Result<(), TransferError> {
        // Default to a null owner, because omitting the field would make the caller the owner.
        let mut body = Map::from_iter([("owner".to_owned(), Value::Null)]);
        body.extend(attributes.clone());
        body.insert("id".to_owned(), id.to_string().into());
        let body = Value::Object(body);
        let response = self.send(Method::POST, "/v2/images", Some(&body)).await?;
        if response.status != StatusCode::CONFLICT {
            return response.json_or_transfer_error().map(drop);
        }
        Err(match self.show_image(id).await? {
            Some(_) => TransferError::Cut("the image was just created at the target".to_owned()),
            None => TransferError::refused(
                "the ID is in use at the target by a deleted image or one that this user cannot see",
            ),
        })
    }

    /// Returns the extensions that the site supports. To find out, requests the manifest of its image `id`.
    pub(super) async fn probe_extensions(&self, id: ImageId) -> Result<Extensions, TransferError> {
        let path = image_api_path(id, "/glimpse/v1/manifest?wait=false");
        let response = self.send(Method::GET, &path, None).await?;
        match TransferError::from_status(response.status, &response.body) {
            transient @ TransferError::Cut(_) => Err(transient),
            TransferError::Refused(_) => Ok(Extensions {
                has_chunks: response.status.is_success(),
                has_block_deltas: delta_base::is_accepted(&response.headers),
            }),
        }
    }

    pub(super) fn resumable_upload(&self, id: ImageId) -> ResumableUpload<'_> {
        ResumableUpload::new(self, &image_api_path(id, ""))
    }

    /// Starts a resumable upload of `size` bytes. Returns false if the target refuses, for example for lack of space,
    /// or cannot take deltas (bodies that refer to chunks it already has). The caller should then upload in a single
    /// request, which either succeeds or reports the reason.
    pub(super) async fn begin_resumable(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<bool, TransferError> {
        // Declare the image's size, so that a server without resumable uploads rejects the empty body instead of
        // storing it as the image data.
        let with = |request: RequestBuilder| request.header("x-openstack-image-size", size);
        let response = self.resumable_upload(id).begin(with).await?;
        if response.status != StatusCode::CREATED {
            return Ok(false);
        }
        let takes_deltas = header_text(&response.headers, "accept-patch")
            .is_some_and(|types| types.contains(delta::MEDIA_TYPE));
        if !takes_deltas {
            self.cancel_resumable(id).await?;
        }
        Ok(takes_deltas)
    }

    /// Returns how many bytes the target has received of an unfinished upload of `size` bytes, or `None` if there is no
    /// such upload. Asking makes the target abort any request that is still writing to the upload.
    pub(super) async fn resumable_offset(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<Option<u64>, TransferError> {
        match self.resumable_upload(id).fetch_status(size).await {
            Ok(Some(status)) if status.is_open => Ok(Some(status.offset)),
            Ok(_) | Err(TransferError::Refused(_)) => Ok(None),
            Err(transient) => Err(transient),
        }
    }

    /// Cancels the open upload, which returns the image to `queued`. Returns false if there was none.
    pub async fn cancel_resumable(&self, id: ImageId) -> Result<bool, TransferError> {
        self.resumable_upload(id).cancel().await
    }
}

#[async_trait]
impl Source for Client {
    async fn read(
        &self,
        image: &Record,
        start: u64,
        end: Option<u64>,
    ) -> Result<DataStream, TransferError> {
        let last = end.map_or(String::new(), |end| end.saturating_sub(1).to_string());
        let range = (start > 0 || end.is_some()).then(|| format!("bytes={start}-{last}"));
        let path = image_api_path(image.id, "/file");
        let mut response = open_download(self, &path, range.as_deref()).await?;
        if range.is_some() && response.status() == StatusCode::BAD_REQUEST {
            // Most Glance stores do not support range requests, so download the whole image and skip to `start`.
            response = open_download(self, &path, None).await?;
        }
        let content_range = response.headers().get(header::CONTENT_RANGE);
        let prefix = format!("bytes {start}-");
        let is_from_start =
            content_range.is_some_and(|range| range.as_bytes().starts_with(prefix.as_bytes()));
        let skip = match response.status() {
            StatusCode::OK => start,
            StatusCode::PARTIAL_CONTENT if is_from_start => 0,
            StatusCode::NO_CONTENT => {
                return Err(TransferError::refused("the image has no data"));
            }
            status if status.is_success() => {
                let cause = format!("the source did not return the requested data: {status}");
                return Err(TransferError::Refused(cause));
            }
            _ => return Err(TransferError::from_response(response).await),
        };
        Ok(stream_response_body(response, skip))
    }

    async fn manifest(&self, image: &Record) -> Result<Option<Manifest>, TransferError> {
        self.fetch_manifest(image.id, image.size().unwrap_or(0))
            .await
    }

    async fn manifest_for_skipping(&self, image: &Record) -> Option<Manifest> {
        // A server checks the token only at the start of a request, so a single request can outlast it.
        if self.has_supplied_token() {
            return None;
        }
        let response = self.request_manifest(image.id, image.size()?).await.ok()?;
        // Each request would be an event, and a bill must show one download of the whole image.
        if response.headers.contains_key(REPORTS_DOWNLOADS) {
            return None;
        }
        decode_manifest(response)
    }

    async fn accepts_base(&self, image: &Record, base: ImageId) -> bool {
        let path = image_api_path(image.id, &format!("/glimpse/v1/chunks?base={base}"));
        let response = self.send(Method::GET, &path, None).await;
        response.is_ok_and(|response| delta_base::is_accepted(&response.headers))
    }

    async fn frame(&self, image: &Record, base: ImageId, index: u32) -> Option<Bytes> {
        let path = image_api_path(
            image.id,
            &format!("/glimpse/v1/chunks?at={index}&base={base}"),
        );
        let response = self.send(Method::GET, &path, None).await.ok()?;
        let len = batch::frame_len(&response.body, index, chunk_len(image.size()?, index));
        (response.status == StatusCode::OK && len == Ok(response.body.len()))
            .then(|| response.body.into())
    }
}
