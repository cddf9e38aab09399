//! The calls that read and change images.
//!
//! The calls that change an image take its ID as any text, so that the commands can pass on what the server sent.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use glimpse_base::ImageId;
use glimpse_cache::{Manifest, ManifestName};
use glimpse_protocol::{delta_base::Search, list_query::NAME_CONTAINS};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde_json::{Value, json};

use crate::{
    BufferedResponse, Client, PAGE_SIZE, Pager, Record, escape, header_text,
    record::Members,
    transfer::TransferError,
    transport::{MAX_RESPONSE_BYTES, RESPONSE_TIMEOUT, read_response_up_to},
};

/// The number of IDs in one list query, which keeps its URL below 4 KiB.
const IDS_PER_QUERY: usize = 100;

/// The largest manifest that is read, whatever size a server reports for the image. It is enough for 27 TiB of data.
const MAX_MANIFEST_BYTES: usize = 1 << 30;

/// The time limit for a manifest grows by one second for each of this many bytes that it may have.
const MIN_MANIFEST_BYTES_PER_SECOND: usize = 256 << 10;

/// Returns the path of a list of all images that the user can see, among the hidden ones or the others.
fn all_images_path(hidden: bool, page_size: usize) -> String {
    format!("/v2/images?limit={page_size}&visibility=all&member_status=all&os_hidden={hidden}")
}

/// Returns the JSON pointer (RFC 6901) of an attribute or property.
pub fn json_pointer(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// Returns the URL path of an image, with `suffix` appended.
pub(crate) fn image_api_path(id: impl Display, suffix: &str) -> String {
    format!("/v2/images/{id}{suffix}")
}

/// Returns the manifest in a response, if it has one that matches its `ETag`.
pub(crate) fn decode_manifest(response: BufferedResponse) -> Option<Manifest> {
    let tag = header_text(&response.headers, "etag")?;
    let name = hex::decode(tag.trim_matches('"')).ok()?.try_into().ok()?;
    Manifest::decode(ManifestName(name), response.body).ok()
}

/// Returns the header with which Glimpse lists only the names that contain `part`. Other servers ignore it.
pub fn name_contains_header(part: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if !part.is_empty()
        && let Ok(value) = HeaderValue::try_from(escape(part))
    {
        headers.insert(NAME_CONTAINS, value);
    }
    headers
}

impl Client {
    /// Lists the images visible to the user.
    pub async fn list_all_images(&self) -> Result<BTreeMap<ImageId, Record>, TransferError> {
        let mut all = BTreeMap::new();
        for hidden in [false, true] {
            let first = all_images_path(hidden, PAGE_SIZE);
            let found = self.list_records(&first, HeaderMap::new(), usize::MAX);
            all.extend(found.await?.into_iter().map(|image| (image.id, image)));
        }
        Ok(all)
    }

    /// Lists the newest images with data that `search` selects: about `limit` hidden ones, and as many others.
    pub(crate) async fn list_newest_images_with_data(
        &self,
        search: &Search,
        limit: usize,
    ) -> Result<Vec<Record>, TransferError> {
        let (filter, headers) = match search {
            Search::All => (String::new(), HeaderMap::new()),
            Search::Field(name, value) => (format!("&{name}={}", escape(value)), HeaderMap::new()),
            Search::NamePart(part) => (String::new(), name_contains_header(part)),
        };
        let mut found = Vec::new();
        for hidden in [false, true] {
            let first = format!(
                "{}&status=in:active,deactivated{filter}",
                all_images_path(hidden, limit)
            );
            found.extend(self.list_records(&first, headers.clone(), limit).await?);
        }
        Ok(found)
    }

    /// Lists those images of [`Self::list_all_images`] that have one of the `ids`.
    pub async fn list_images_by_id(
        &self,
        ids: &[ImageId],
    ) -> Result<BTreeMap<ImageId, Record>, TransferError> {
        let mut all = BTreeMap::new();
        let mut missing = ids.to_vec();
        for hidden in [false, true] {
            for batch in missing.chunks(IDS_PER_QUERY) {
                let batch = Vec::from_iter(batch.iter().map(ImageId::to_string)).join(",");
                let first = format!("{}&id=in:{batch}", all_images_path(hidden, PAGE_SIZE));
                let found = self.list_records(&first, HeaderMap::new(), usize::MAX);
                all.extend(found.await?.into_iter().map(|image| (image.id, image)));
            }
            missing.retain(|id| !all.contains_key(id));
        }
        Ok(all)
    }

    /// Fetches whole pages of images until there are at least `limit` or the list ends.
    async fn list_records(
        &self,
        first: &str,
        headers: HeaderMap,
        limit: usize,
    ) -> Result<Vec<Record>, TransferError> {
        let mut pager = Pager::open(self, first, "images", headers).await?;
        let records = pager.take_pages(limit).await?.into_iter().map(Record::new);
        let records: Result<Vec<Record>, String> = records.collect();
        records.map_err(TransferError::Refused)
    }

    /// Fetches an image's record without its members. Returns `None` if it is not found.
    pub async fn show_image(&self, id: ImageId) -> Result<Option<Record>, TransferError> {
        let response = self
            .send(Method::GET, &image_api_path(id, ""), None)
            .await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let record = Record::new(response.json_or_transfer_error()?);
        record.map(Some).map_err(TransferError::Refused)
    }

    /// Fetches an image's members. Returns `None` if the image is not shared.
    pub async fn image_members(&self, image: &Record) -> Result<Option<Members>, TransferError> {
        if !image.is_shared() {
            return Ok(None);
        }
        let path = image_api_path(image.id, "/members");
        let response = self.send(Method::GET, &path, None).await?;
        let list = response.json_or_transfer_error()?;
        let member = |entry: &Value| {
            let (id, status) = entry["member_id"].as_str().zip(entry["status"].as_str())?;
            Some((id.to_owned(), status.to_owned()))
        };
        let members = list["members"].as_array();
        let members = members.and_then(|all| all.iter().map(member).collect());
        let unreadable = || TransferError::refused("the list of members cannot be read");
        members.ok_or_else(unreadable).map(Some)
    }

    /// Fetches the manifest of an image of `size` bytes, if the service supports manifests and has this one ready.
    pub async fn fetch_manifest(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<Option<Manifest>, TransferError> {
        Ok(decode_manifest(self.request_manifest(id, size).await?))
    }

    /// Asks for the manifest of an image of `size` bytes. Fails only if another attempt may succeed.
    pub(crate) async fn request_manifest(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<BufferedResponse, TransferError> {
        let max_bytes = Manifest::max_body_bytes(size).min(MAX_MANIFEST_BYTES);
        let transfer_time = Duration::from_secs((max_bytes / MIN_MANIFEST_BYTES_PER_SECOND) as u64);
        let path = image_api_path(id, "/glimpse/v1/manifest?wait=false");
        let response = self.begin_call(Method::GET, &path, |request| {
            request.timeout(RESPONSE_TIMEOUT + transfer_time)
        });
        let response = response.await.map_err(TransferError::Cut)?;

        // An error page may be longer than a small image's manifest.
        let response = read_response_up_to(response, max_bytes.max(MAX_RESPONSE_BYTES)).await;
        let response = response.map_err(TransferError::Cut)?;
        if let Err(transient @ TransferError::Cut(_)) = response.require_success() {
            return Err(transient);
        }
        Ok(response)
    }

    /// Creates an image and returns its record.
    pub async fn create_image(&self, attributes: &Value) -> Result<Value, TransferError> {
        self.change(Method::POST, "/v2/images", Some(attributes))
            .await
    }

    /// Applies JSON Patch operations to an image, and returns its new record.
    pub async fn patch_image(
        &self,
        id: impl Display,
        operations: &[Value],
    ) -> Result<Value, TransferError> {
        let path = image_api_path(id, "");
        let body = Value::from(operations);
        self.change(Method::PATCH, &path, Some(&body)).await
    }

    /// Deletes an image.
    pub async fn delete_image(&self, id: impl Display) -> Result<(), TransferError> {
        let path = image_api_path(id, "");
        self.change(Method::DELETE, &path, None).await.map(drop)
    }

    /// Performs an image action, such as `deactivate`.
    pub async fn run_image_action(
        &self,
        id: impl Display,
        action: &str,
    ) -> Result<(), TransferError> {
        let path = image_api_path(id, &format!("/actions/{action}"));
        self.change(Method::POST, &path, None).await.map(drop)
    }

    /// Changes an image's members from `present` to `wanted`.
    pub(crate) async fn set_members(
        &self,
        id: ImageId,
        present: &Members,
        wanted: &Members,
    ) -> Result<(), TransferError> {
        let all = image_api_path(id, "/members");
        let member_path = |member: &str| format!("{all}/{}", escape(member));
        for member in present.keys() {
            if !wanted.contains_key(member) {
                self.change(Method::DELETE, &member_path(member), None)
                    .await?;
            }
        }
        for (member, status) in wanted {
            if !present.contains_key(member) {
                let body = json!({"member": member});
                self.change(Method::POST, &all, Some(&body)).await?;
            }
            if present.get(member).map_or("pending", String::as_str) != status {
                let path = member_path(member);
                let body = json!({"status": status});
                self.change(Method::PUT, &path, Some(&body)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use glimpse_cache::{CHUNK_SIZE, ChunkName, ChunkRef};
    use glimpse_keystone::cloud::Cloud;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::Login;

    #[tokio::test]
    async fn manifest_may_be_larger_than_other_responses() {
        let mut manifest = Manifest::default();
        for byte in [1, 2].into_iter().cycle().take(2 << 20) {
            let chunk = ChunkRef::Data(ChunkName([byte; 32]));
            manifest.append(chunk, CHUNK_SIZE).unwrap();
        }
        let (name, body) = manifest.encode();
        assert!(body.len() > MAX_RESPONSE_BYTES);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = async {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(connection.read_u8().await.unwrap());
            }
            let head = format!("HTTP/1.1 200 OK\r\netag: \"{name:?}\"\r\n\r\n");
            connection.write_all(head.as_bytes()).await.unwrap();
            connection.write_all(&body).await.unwrap();
        };

        let cloud = Cloud::default();
        let client = Client::new(&cloud, Login::Ready(None), Some(url));
        let client = client.await.unwrap();
        let request = client.fetch_manifest(ImageId([1; 16]), manifest.length());
        assert_eq!(tokio::join!(request, server).0.unwrap(), Some(manifest));
    }
}
