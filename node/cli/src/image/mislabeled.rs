//! Finds images that are declared as raw although their data is a virtual disk file such as qcow2, or is compressed.
//! The record does not show this, so the first bytes of each raw image are read.

use futures_util::{StreamExt as _, stream};
use glimpse_base::text::terminal::escape_inline;
use glimpse_client::{
    Client,
    transfer::{TransferError, busy_server_timeout},
};
use glimpse_format::{detect_compression, detect_virtual_disk_format, is_plain_disk};
use glimpse_protocol::image_use;
use http::header;
use reqwest::{Method, RequestBuilder};
use serde_json::Value;

use super::find::id;
use crate::{json::text, output::print_message};

/// Number of bytes that identify a format.
const HEAD_BYTES: usize = 512;
const MAX_CONCURRENT_READS: usize = 4;

/// The result of a search.
#[derive(Default)]
pub(super) struct Mislabeled {
    /// The records, each with the additional field `detected_format`.
    pub(super) images: Vec<Value>,
    /// Whether the data of some image could not be read.
    pub(super) is_incomplete: bool,
}

/// Returns up to `limit` mislabeled images among `images`, and reports those that cannot be read on standard error.
pub(super) async fn find_mislabeled_images(
    client: &Client,
    images: Vec<Value>,
    limit: usize,
) -> Mislabeled {
    let mut heads = stream::iter(images.into_iter().filter(is_raw_image_with_data))
        .map(|image| async move {
            let head = download_first_bytes(client, &image).await;
            (image, head)
        })
        .buffered(MAX_CONCURRENT_READS);
    let mut found = Mislabeled::default();
    while found.images.len() < limit
        && let Some((mut image, head)) = heads.next().await
    {
        match head.map(|head| detect_wrong_format(&image, &head)) {
            Ok(Some(format)) => {
                image["detected_format"] = format.into();
                found.images.push(image);
            }
            Ok(None) => {}
            Err(error) => {
                let message = format!("cannot read {}: {error}", id(&image));
                print_message(&escape_inline(&message));
                found.is_incomplete = true;
            }
        }
    }
    found
}

/// Returns the format of a raw image's data, if that is not what the record declares.
fn detect_wrong_format(image: &Value, head: &[u8]) -> Option<&'static str> {
    detect_virtual_disk_format(head).or_else(|| {
        if declares_plain_disk(image) {
            detect_compression(head)
        } else {
            None
        }
    })
}

pub(super) fn declares_plain_disk(image: &Value) -> bool {
    is_plain_disk(
        text(&image["disk_format"]),
        text(&image["container_format"]),
    )
}

fn is_raw_image_with_data(image: &Value) -> bool {
    image["disk_format"] == "raw"
        && matches!(image["status"].as_str(), Some("active" | "deactivated"))
        && image["size"] != 0
}

/// Returns at least the bytes that identify the format of an image, or all of a shorter one.
pub(crate) async fn download_first_bytes(
    client: &Client,
    image: &Value,
) -> Result<Vec<u8>, TransferError> {
    let path = format!("/v2/images/{}/file", id(image));
    // A node reads an image that has no manifest in full before it responds.
    let timeout = busy_server_timeout(image["size"].as_u64().unwrap_or(0));
    let range = format!("bytes=0-{}", HEAD_BYTES - 1);
    let with_range = |request: RequestBuilder| {
        request
            .header(header::RANGE, range.as_str())
            .header(image_use::HEADER, "?0")
            .timeout(timeout)
    };
    let response = client.open(Method::GET, &path, with_range).await;
    let mut response = response.map_err(TransferError::Cut)?;
    if !response.status().is_success() {
        return Err(TransferError::from_response(response).await);
    }
    // Stop early, because a server can ignore the range and send the whole image.
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES
        && let Some(piece) = response.chunk().await.map_err(TransferError::interrupted)?
    {
        head.extend_from_slice(&piece);
    }
    Ok(head)
}
