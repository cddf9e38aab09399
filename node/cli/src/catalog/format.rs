//! Compares the first bytes of a disk with the format that it is said to have. A server accepts any data as raw.

use futures_util::TryStreamExt as _;
use glimpse_client::{
    Client,
    transfer::{TransferError, open_download, stream_response_body},
};
use glimpse_format::{detect_compression, detect_virtual_disk_format};
use serde_json::Value;

use super::{
    file::Entry,
    upstream::{Build, fetch_start},
};
use crate::{
    image::{download_first_bytes, find::image_api_path},
    json::{text, u64_or_zero},
    output::CommandError,
};

/// The number of bytes that identify a format.
pub(super) const HEAD_BYTES: usize = 512;
pub(super) const CONVERSION_SETTINGS: &str = "\"image_conversion\" in the server's import.plugins, with \
    import.conversion.output_format = \"raw\"";
/// The formats that always begin with a header. A fixed VHD has only a footer.
const FORMATS_WITH_HEADER: [&str; 4] = ["qcow2", "vdi", "vhdx", "vmdk"];

/// Returns the format to declare for an upstream file that begins with `head`. If the entry asks for a raw image, that
/// is the file's real format, because the server converts only what is declared correctly.
pub(super) fn format_to_import<'a>(entry: &'a Entry, head: &[u8]) -> Result<&'a str, CommandError> {
    let wanted = entry.disk_format.as_str();
    if head.is_empty() || detect_compression(head).is_some() {
        return Ok(wanted);
    }
    match other_format(wanted, head) {
        None => Ok(wanted),
        Some(found) if wanted == "raw" => Ok(found),
        Some(found) => {
            Err(format!("the upstream file is not {wanted}; set disk_format = \"{found}\"").into())
        }
    }
}

/// Returns why an active image is not what its record says, if it is not.
pub(super) async fn find_wrong_label(
    client: &Client,
    image: &Value,
) -> Result<Option<String>, CommandError> {
    if image["size"] == 0 {
        return Ok(Some("the data is empty".to_owned()));
    }
    let label = text(&image["disk_format"]);
    // A server can have read the virtual size only from a header in the declared format.
    if FORMATS_WITH_HEADER.contains(&label) && u64_or_zero(&image["virtual_size"]) > 0 {
        return Ok(None);
    }

    let head = read_head(client, image).await?;
    if let Some(compression) = detect_compression(&head)
        && !matches!(label, "aki" | "ari")
    {
        return Ok(Some(format!(
            "the data is compressed with {compression}; add \"image_decompression\" to the server's import.plugins"
        )));
    }

    Ok(other_format(label, &head).map(|found| {
        let problem = format!("the data is {found}, not {label}; set disk_format = \"{found}\"");
        if label == "raw" {
            format!("{problem}. A raw image also needs {CONVERSION_SETTINGS}")
        } else {
            problem
        }
    }))
}

/// Returns why an active image is mislabeled, or is not the raw image that the entry asks for.
pub(super) async fn find_wrong_format(
    client: &Client,
    entry: &Entry,
    build: &Build,
    image: &Value,
) -> Result<Option<String>, CommandError> {
    let label = text(&image["disk_format"]);
    if entry.disk_format == "raw" && label != "raw" {
        // For a raw file, the entry only states the format, and the server may convert it like any other.
        let head = fetch_start(&build.url, HEAD_BYTES)
            .await
            .unwrap_or_default();
        if format_to_import(entry, &head)? != "raw" {
            return Ok(Some(format!(
                "the data is {label}, and disk_format = \"raw\" needs {CONVERSION_SETTINGS}"
            )));
        }
    }
    find_wrong_label(client, image).await
}

async fn read_head(client: &Client, image: &Value) -> Result<Vec<u8>, CommandError> {
    if let Ok(head) = download_first_bytes(client, image).await {
        return Ok(head);
    }

    // Some of Glance's stores refuse a range.
    let response = open_download(client, &format!("{}/file", image_api_path(image)), None).await?;
    if !response.status().is_success() {
        return Err(TransferError::from_response(response).await.into());
    }
    let mut body = stream_response_body(response, 0);
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES
        && let Some(piece) = body.try_next().await?
    {
        head.extend_from_slice(&piece);
    }
    Ok(head)
}

/// Returns the format of data that begins with `head`, if it is certainly not `label`.
fn other_format(label: &str, head: &[u8]) -> Option<&'static str> {
    detect_virtual_disk_format(head)
        .or(FORMATS_WITH_HEADER.contains(&label).then_some("raw"))
        .filter(|found| *found != label)
}
