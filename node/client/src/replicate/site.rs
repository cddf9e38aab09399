//! A client for the parts of a site's Image API that replication uses.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_cache::{Manifest, ManifestName, chunk_len};
use glimpse_config::cloud::Cloud;
use glimpse_protocol::{batch, delta, delta_base};
use glimpse_registry::image::ImageId;
use http::{Method, StatusCode, header};
use reqwest::RequestBuilder;
use serde_json::{Map, Value, json};

use super::{
    DataStream, Source,
    record::{Members, Record},
};
use crate::{
    BufferedResponse, Client, ClientSetupError, Login, NO_IMAGE_API, StallPolicy, escape,
    header_text,
    resumable::ResumableUpload,
    take_page_items,
    transfer::{TransferError, open_download, stream_response_body},
};

const PATCH: &str = "application/openstack-images-v2.1-json-patch";

/// The Image API of a source or target site.
pub struct Endpoint(pub Client);

/// The extensions of the Image API that a site accepts in uploads.
#[derive(Clone, Copy)]
pub(super) struct Extensions {
    /// The site serves manifests, and accepts references to its chunks.
    pub(super) has_chunks: bool,
    pub(super) has_block_deltas: bool,
}

/// Returns the URL path of an image, with `suffix` appended.
pub(super) fn image_api_path(id: ImageId, suffix: &str) -> String {
    format!("/v2/images/{id}{suffix}")
}

impl Endpoint {
    /// Logs in to the cloud. Without `url`, the endpoint comes from the cloud's settings or its service catalog.
    pub async fn connect(cloud: &Cloud, url: Option<&str>) -> Result<Self, ClientSetupError> {
        let login = Login::from_cloud(cloud).map_err(ClientSetupError::Settings)?;
        let url = url.or_else(|| login.endpoint(cloud)).map(str::to_owned);
        let mut client = Client::new(cloud, login, url, StallPolicy::CallerManaged).await?;
        client.counts_as_use = false;
        Ok(Self(client))
    }

    /// Lists the images visible to the user, fetching the newest first. Stops requesting pages once it has `limit`
    /// images.
    pub async fn list(&self, limit: usize) -> Result<BTreeMap<ImageId, Record>, TransferError> {
        let mut all = BTreeMap::new();
        for hidden in [false, true] {
            let first = format!(
                "/v2/images?limit=1000&visibility=all&member_status=all&os_hidden={hidden}"
            );
            let remaining = limit.saturating_sub(all.len());
            for image in self.0.fetch_pages(&first, "images", remaining).await? {
                let image = Record::new(image).map_err(TransferError::Refused)?;
                all.insert(image.id, image);
            }
        }
        Ok(all)
    }

    /// Checks that the endpoint is an Image API that accepts this login. If the server does not respond, the error is
    /// not retryable, because the address is most likely wrong.
    pub async fn check_reachable(&self) -> Result<(), TransferError> {
        let response = self.call(Method::GET, "/v2/images?limit=1", None).await;
        let response = response.map_err(|error| TransferError::Refused(error.cause()))?;
        if response.status == StatusCode::NOT_FOUND || response.status.is_redirection() {
            let cause = format!("{NO_IMAGE_API}: {}", response.status);
            return Err(TransferError::Refused(cause));
        }
        take_page_items(&mut response.json_or_transfer_error()?, "images").map(drop)
    }

    /// Fetches an image's record without its members. Returns `None` if it is not found.
    pub async fn show(&self, id: ImageId) -> Result<Option<Record>, TransferError> {
        let response = self
            .call(Method::GET, &image_api_path(id, ""), None)
            .await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let record = Record::new(response.json_or_transfer_error()?);
        record.map(Some).map_err(TransferError::Refused)
    }

    /// Fetches an image's members. Returns `None` if the image is not shared.
    pub async fn members(&self, image: &Record) -> Result<Option<Members>, TransferError> {
        if !image.is_shared() {
            return Ok(None);
        }
        let path = image_api_path(image.id, "/members");
        let response = self.call(Method::GET, &path, None).await?;
        let list = response.json_or_transfer_error()?;
        let member = |entry: &Value| {
            let (id, status) = entry["member_id"].as_str().zip(entry["status"].as_str())?;
            Some((id.to_owned(), status.to_owned()))
        };
        let members = list["members"].as_array();
        let members = members.and_then(|all| all.iter().map(member).collect());
        let unreadable = || TransferError::Refused("the list of members cannot be read".to_owned());
        members.ok_or_else(unreadable).map(Some)
    }

    pub(super) async fn create_image(
        &self,
        id: ImageId,
        attributes: &Map<String, Value>,
    ) -> Result<(), TransferError> {
        // Default to a null owner, because omitting the field would make the caller the owner.
        let mut body = Map::from_iter([("owner".to_owned(), Value::Null)]);
        body.extend(attributes.clone());
        body.insert("id".to_owned(), id.to_string().into());
        let body = Value::Object(body);
        let response = self.call(Method::POST, "/v2/images", Some(&body)).await?;
        if response.status != StatusCode::CONFLICT {
            return response.json_or_transfer_error().map(drop);
        }
        Err(match self.show(id).await? {
            Some(_) => TransferError::Cut("the image was just created at the target".to_owned()),
            None => TransferError::Refused(
                "the ID is in use at the target by a deleted image or one that this user cannot see".to_owned(),
            ),
        })
    }

    /// Applies JSON Patch operations to an image.
    pub async fn patch(&self, id: ImageId, operations: &[Value]) -> Result<(), TransferError> {
        let body = Value::from(operations);
        self.send_modifying_request(Method::PATCH, &image_api_path(id, ""), Some(&body))
            .await
    }

    /// Deletes an image.
    pub async fn delete(&self, id: ImageId) -> Result<(), TransferError> {
        self.send_modifying_request(Method::DELETE, &image_api_path(id, ""), None)
            .await
    }

    /// Performs an image action: `deactivate` or `reactivate`.
    pub(super) async fn run_image_action(
        &self,
        id: ImageId,
        action: &str,
    ) -> Result<(), TransferError> {
        let path = image_api_path(id, &format!("/actions/{action}"));
        self.send_modifying_request(Method::POST, &path, None).await
    }

    pub(super) async fn set_members(
        &self,
        id: ImageId,
        present: &Members,
        wanted: &Members,
    ) -> Result<(), TransferError> {
        let all = image_api_path(id, "/members");
        let member_path = |member: &str| format!("{all}/{}", escape(member));
        for member in present.keys() {
            if !wanted.contains_key(member) {
                self.send_modifying_request(Method::DELETE, &member_path(member), None)
                    .await?;
            }
        }
        for (member, status) in wanted {
            if !present.contains_key(member) {
                let body = json!({"member": member});
                self.send_modifying_request(Method::POST, &all, Some(&body))
                    .await?;
            }
            if present.get(member).map_or("pending", String::as_str) != status {
                let path = member_path(member);
                let body = json!({"status": status});
                self.send_modifying_request(Method::PUT, &path, Some(&body))
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns the extensions that the site supports. To find out, requests the manifest of its image `id`.
    pub(super) async fn probe_extensions(&self, id: ImageId) -> Result<Extensions, TransferError> {
        let path = image_api_path(id, "/glimpse/v1/manifest?wait=false");
        let response = self.call(Method::GET, &path, None).await?;
        match TransferError::from_status(response.status, &response.body) {
            transient @ TransferError::Cut(_) => Err(transient),
            TransferError::Refused(_) => Ok(Extensions {
                has_chunks: response.status.is_success(),
                has_block_deltas: delta_base::is_accepted(&response.headers),
            }),
        }
    }

    /// Fetches an image's manifest, if the service supports manifests and has this one ready.
    pub async fn fetch_manifest(&self, id: ImageId) -> Result<Option<Manifest>, TransferError> {
        let path = image_api_path(id, "/glimpse/v1/manifest?wait=false");
        let response = self.call(Method::GET, &path, None).await?;
        if response.status.is_server_error() {
            return Err(TransferError::from_status(response.status, &response.body));
        }
        let tag = header_text(&response.headers, "etag");
        let name = tag.and_then(|tag| hex::decode(tag.trim_matches('"')).ok()?.try_into().ok());
        Ok(name.and_then(|name| Manifest::decode(ManifestName(name), &response.body).ok()))
    }

    pub(super) fn resumable_upload(&self, id: ImageId) -> ResumableUpload<'_> {
        ResumableUpload::new(&self.0, &image_api_path(id, ""))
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

    /// Sends a modifying request. Any status other than success is an error.
    async fn send_modifying_request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(), TransferError> {
        let response = self.call(method, path, body).await?;
        response.json_or_transfer_error().map(drop)
    }

    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, TransferError> {
        let is_patch = method == Method::PATCH;
        let with = |request: RequestBuilder| match body {
            Some(body) if is_patch => request.header(header::CONTENT_TYPE, PATCH).json(body),
            Some(body) => request.json(body),
            None => request,
        };
        let response = self.0.call(method, path, with).await;
        response.map_err(TransferError::Cut)
    }
}

#[async_trait]
impl Source for Endpoint {
    async fn read(
        &self,
        image: &Record,
        start: u64,
        end: Option<u64>,
    ) -> Result<DataStream, TransferError> {
        let last = end.map_or(String::new(), |end| end.saturating_sub(1).to_string());
        let range = (start > 0 || end.is_some()).then(|| format!("bytes={start}-{last}"));
        let path = image_api_path(image.id, "/file");
        let mut response = open_download(&self.0, &path, range.as_deref()).await?;
        if range.is_some() && response.status() == StatusCode::BAD_REQUEST {
            // Most Glance stores do not support range requests, so download the whole image and skip to `start`.
            response = open_download(&self.0, &path, None).await?;
        }
        let content_range = response.headers().get(header::CONTENT_RANGE);
        let prefix = format!("bytes {start}-");
        let is_from_start =
            content_range.is_some_and(|range| range.as_bytes().starts_with(prefix.as_bytes()));
        let skip = match response.status() {
            StatusCode::OK => start,
            StatusCode::PARTIAL_CONTENT if is_from_start => 0,
            status if status.is_success() => {
                let cause = format!("the source did not return the requested data: {status}");
                return Err(TransferError::Refused(cause));
            }
            _ => return Err(TransferError::from_response(response).await),
        };
        Ok(stream_response_body(response, skip))
    }

    async fn manifest(&self, image: &Record) -> Result<Option<Manifest>, TransferError> {
        self.fetch_manifest(image.id).await
    }

    async fn accepts_base(&self, image: &Record, base: ImageId) -> bool {
        let path = image_api_path(image.id, &format!("/glimpse/v1/chunks?base={base}"));
        let response = self.call(Method::GET, &path, None).await;
        response.is_ok_and(|response| delta_base::is_accepted(&response.headers))
    }

    async fn frame(&self, image: &Record, base: ImageId, index: u32) -> Option<Bytes> {
        let path = image_api_path(
            image.id,
            &format!("/glimpse/v1/chunks?at={index}&base={base}"),
        );
        let response = self.call(Method::GET, &path, None).await.ok()?;
        let len = batch::frame_len(&response.body, index, chunk_len(image.size()?, index));
        (response.status == StatusCode::OK && len == Ok(response.body.len()))
            .then(|| response.body.into())
    }
}
