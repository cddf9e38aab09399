//! Imports a build as a private candidate, and proves that its data is the upstream file.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use glimpse_client::{
    Client,
    transfer::{Hashes, TransferError, open_download, stream_response_body},
};
use glimpse_protocol::checksum::{Checksum, VERIFIED_CHECKSUM};
use glimpse_text::terminal::escape_inline;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    file::Entry,
    upstream::{Build, url_without_secrets},
    versions::{CHECKSUM, ENTRY, TAG, delete_image_if_unchanged, list_unpublished_images},
};
use crate::{
    image::{find::image_api_path, id, request_import},
    json::text,
    output::{CommandError, append_cause},
    progress::{WaitNotice, poll_until_done},
    task::fetch_image_tasks,
};

const IMPORT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Returns an active, verified candidate with the build's data. A candidate that fails is removed.
pub(super) async fn import_and_verify_build(
    client: &Client,
    entry: &Entry,
    build: &Build,
) -> Result<Value, CommandError> {
    // The new record also tells which project this client acts for, whatever kind of login it has.
    let record = build_unpublished_image_record(entry, build);
    let mut candidate = client
        .change(Method::POST, "/v2/images", Some(&record))
        .await?;
    let candidates = list_unpublished_images(client, &entry.name, &candidate["owner"]).await?;
    let interrupted = candidates.into_iter().find(|image| {
        image[CHECKSUM] == build.checksum.digest
            && matches!(text(&image["status"]), "importing" | "active")
    });
    if let Some(interrupted) = interrupted {
        delete_image_if_unchanged(client, &candidate).await?;
        candidate = interrupted;
    }
    let imported = import_and_verify_data(client, &candidate, build).await;
    if imported.is_err() {
        // If this fails too, a later run finds the candidate.
        drop(delete_image_if_unchanged(client, &candidate).await);
    }
    imported
}

fn build_unpublished_image_record(entry: &Entry, build: &Build) -> Value {
    let mut record = json!({
        "name": format!("{} (unpublished)", entry.name),
        "visibility": "private",
        "os_hidden": true,
        "tags": [TAG],
        "disk_format": entry.disk_format,
        "container_format": "bare",
        "min_ram": entry.min_ram,
        "image_source": url_without_secrets(&build.url),
        ENTRY: entry.name,
        CHECKSUM: build.checksum.digest,
    });
    for (key, value) in &entry.properties {
        record[key] = value.as_str().into();
    }
    record
}

async fn import_and_verify_data(
    client: &Client,
    candidate: &Value,
    build: &Build,
) -> Result<Value, CommandError> {
    if candidate["status"] == "queued" {
        let method = json!({"name": "web-download", "uri": build.url.as_str(), "checksum": build.checksum.digest});
        request_import(client, candidate, &json!({"method": method})).await?;
    }
    let hours = IMPORT_TIMEOUT.as_secs() / 3600;
    let image = timeout(IMPORT_TIMEOUT, wait_until_image_active(client, candidate))
        .await
        .map_err(|_| format!("the import did not finish in {hours} hours"))??;
    if !image_data_matches_checksum(client, &image, &build.checksum).await? {
        let cause = "the stored data does not match the checksum: the download is wrong, or the server has converted \
            or decompressed it without verifying it";
        return Err(cause.into());
    }
    Ok(image)
}

async fn wait_until_image_active(
    client: &Client,
    candidate: &Value,
) -> Result<Value, CommandError> {
    let ended = poll_until_done(async |bar| {
        let Some(image) = client.find(&image_api_path(candidate)).await? else {
            return Ok(Some(Err(
                "the image was deleted during its import".to_owned()
            )));
        };
        if image["status"] == "active" {
            return Ok(Some(Ok(image)));
        }
        let tasks = fetch_image_tasks(client, id(candidate)).await?;
        let task = tasks.into_iter().next().unwrap_or_default();
        let message = text(&task["message"]);
        bar.set_message(escape_inline(&append_cause(text(&image[ENTRY]), message)));
        // Old releases of Glance do not show an image's tasks.
        let has_failed = task["status"] == "failure"
            || (task.is_null() && !text(&image["os_glance_failed_import"]).is_empty());
        Ok(has_failed.then(|| Err(append_cause("the import failed", message))))
    });
    Ok(ended.await??)
}

/// Returns whether the image's data has the checksum. A successful import does not prove that, because Glance and older
/// nodes ignore the expected checksum. If the record has no proof either, the data is read back.
async fn image_data_matches_checksum(
    client: &Client,
    image: &Value,
    checksum: &Checksum,
) -> Result<bool, CommandError> {
    if image[VERIFIED_CHECKSUM] == checksum.digest {
        return Ok(true);
    }
    let algorithm = checksum.algorithm.as_str();
    if image["os_hash_algo"] == algorithm {
        return Ok(image["os_hash_value"] == checksum.digest);
    }
    let _notice = WaitNotice::start("the imported data, to verify it");
    let response = open_download(client, &format!("{}/file", image_api_path(image)), None).await?;
    if !response.status().is_success() {
        return Err(TransferError::from_response(response).await.into());
    }
    let expected = json!({"os_hash_algo": algorithm, "os_hash_value": checksum.digest});
    let mut hashes = Hashes::start(&expected)?;
    let mut body = stream_response_body(response, 0);
    while let Some(piece) = body.try_next().await? {
        hashes.update(&piece).await?;
    }
    Ok(matches!(hashes.verify(&expected).await, Ok(true)))
}
