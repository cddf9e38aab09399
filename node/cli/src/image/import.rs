//! `glimpse image import`: starts an import with any method, and optionally waits for its task to finish.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::Args;
use glimpse_client::{
    Client,
    transfer::{TransferError, busy_server_timeout},
};
use glimpse_protocol::checksum::{Checksum, VERIFIED_CHECKSUM};
use reqwest::Method;
use serde_json::{Value, json};

use super::{
    find::{find_image_to_change, id, image_api_path},
    stores::image_store_names,
    upload,
};
use crate::{
    json::text,
    output::{CommandError, CommandResult, Output, show},
    progress::{WaitNotice, poll_until_done},
    task,
};

/// Part of the message with which a node refuses a store that still has a removed copy of the image.
const OLD_COPY_REFUSAL: &str = "is still removing earlier data";
/// The pause before the request is repeated.
const OLD_COPY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Import {
    /// Name or ID of an image without data, or of an image to copy to more stores
    image: String,
    /// Import method: web-download, glance-direct, copy-image or glance-download [default: inferred from the other
    /// options and from whether the image has data]
    #[arg(long)]
    method: Option<String>,
    /// For web-download: URL that the server downloads the data from
    #[arg(long, value_name = "URL")]
    uri: Option<String>,
    /// For web-download: SHA-256 or SHA-512 digest that the downloaded file must have. Implies --wait
    #[arg(long, value_name = "DIGEST", value_parser = parse_checksum, requires = "uri", conflicts_with_all = ["file", "remote_image"])]
    checksum: Option<Checksum>,
    /// For glance-direct: file to stage first, or `-` for standard input [default: the data already staged]
    #[arg(long, conflicts_with_all = ["uri", "remote_image"])]
    file: Option<PathBuf>,
    /// For glance-download: ID of the source image in another region
    #[arg(
        long,
        value_name = "ID",
        requires = "remote_region",
        conflicts_with = "uri"
    )]
    remote_image: Option<String>,
    /// For glance-download: region of the source image
    #[arg(long, value_name = "NAME", requires = "remote_image")]
    remote_region: Option<String>,
    /// For glance-download: endpoint interface in the source region [default: public]
    #[arg(long, value_name = "NAME", requires = "remote_image")]
    remote_interface: Option<String>,
    /// Import into these stores [default: the server's default store]
    #[arg(long, value_name = "STORE,...", value_delimiter = ',')]
    stores: Vec<String>,
    /// Import into all stores
    #[arg(long, conflicts_with = "stores")]
    all_stores: bool,
    /// Keep the successful copies if some stores fail
    #[arg(long)]
    allow_failure: bool,
    /// Wait for the import to finish. Exit code 1 if it fails
    #[arg(long)]
    wait: bool,
}

/// Requests an import. If the server's filter refuses the URL, the error names the setting.
pub(crate) async fn request_import(
    client: &Client,
    image: &Value,
    body: &Value,
) -> Result<(), CommandError> {
    let path = format!("/v2/images/{}/import", id(image));
    let mut result = client.change(Method::POST, &path, Some(body)).await;

    // A retained copy is deleted only once a request asks for its store, so that first request is always refused.
    // Before it deletes the copy, the node reads the whole image from another store.
    let deadline = Instant::now() + busy_server_timeout(image["size"].as_u64().unwrap_or(0));
    if has_old_copy(&result) {
        let _notice = WaitNotice::start("the server to delete the image's earlier copy");
        while has_old_copy(&result) && Instant::now() < deadline {
            tokio::time::sleep(OLD_COPY_PAUSE).await;
            result = client.change(Method::POST, &path, Some(body)).await;
        }
    }

    match result {
        Ok(_) => Ok(()),
        Err(cause) if cause.to_string().contains("does not pass filtering") => Err(format!(
            "{cause}; the server must allow the URL's scheme, host and port in [import.uri_filter] \
             (Glance: [import_filtering_opts])"
        )
        .into()),
        Err(cause) => Err(cause.into()),
    }
}

fn has_old_copy(result: &Result<Value, TransferError>) -> bool {
    matches!(result, Err(cause) if cause.to_string().contains(OLD_COPY_REFUSAL))
}

/// Requests an import and returns its task. There may be none: other Image API services may not show tasks, and an
/// import with nothing to do creates none.
pub(super) async fn start_import(
    client: &Client,
    image: &Value,
    body: &Value,
) -> Result<Option<Value>, CommandError> {
    let known = task::fetch_image_tasks(client, id(image)).await?;
    request_import(client, image, body).await?;
    let tasks = task::fetch_image_tasks(client, id(image)).await?;
    Ok(tasks
        .into_iter()
        .find(|task| !known.iter().any(|old| old["id"] == task["id"])))
}

/// Waits for an import's task to end, and turns its failure into an error.
pub(super) async fn wait_for_import(
    client: &Client,
    image: &Value,
    task: Value,
) -> Result<(), CommandError> {
    let task = task::wait_for_task(client, id(image), task).await?;
    if task["status"] == "failure" {
        return Err(task["message"]
            .as_str()
            .unwrap_or("the import failed")
            .into());
    }
    Ok(())
}

/// Returns the image's record once it shows no running import.
pub(super) async fn wait_for_record_without_import(
    client: &Client,
    image: &Value,
) -> Result<Value, CommandError> {
    let path = image_api_path(image);
    let finished = poll_until_done(async |_| {
        let image = client.get(&path).await?;
        let keys = ["os_glance_import_task", "os_glance_importing_to_stores"];
        let has_ended = keys.iter().all(|key| text(&image[*key]).is_empty());
        Ok(has_ended.then_some(image))
    });
    finished.await
}

fn parse_checksum(digest: &str) -> Result<Checksum, &'static str> {
    Checksum::parse(digest).ok_or("expected a SHA-256 or SHA-512 digest in hexadecimal")
}

/// Fails unless the record proves that the imported file had the checksum. Glance ignores it.
fn confirm_checksum(image: &Value, checksum: &Checksum) -> Result<(), CommandError> {
    let expected = checksum.digest.as_str();
    if image[VERIFIED_CHECKSUM] == expected || image["os_hash_value"] == expected {
        return Ok(());
    }
    let mut message =
        format!("the server accepted the import, but has not verified the checksum {expected}");
    if let Some(stored) = image["os_hash_value"].as_str() {
        message += &format!(
            "; the {} of the stored data is {stored}",
            text(&image["os_hash_algo"])
        );
    }
    Err(message.into())
}

impl Import {
    pub(super) async fn run(&self, client: &Client, output: Output) -> CommandResult {
        let image = find_image_to_change(client, &self.image).await?;
        let path = image_api_path(&image);
        if let Some(file) = &self.file {
            upload::stage_file_for_import(client, &image, file).await?;
        }
        let waits = self.wait || self.checksum.is_some();
        match start_import(client, &image, &self.request_body(&image)).await? {
            Some(new) if waits => wait_for_import(client, &image, new).await?,
            None if waits => self.wait_without_task(client, &image).await?,
            Some(new) if output == Output::Json => return Ok(show(&new, output)),
            _ => {}
        }

        let image = client.get(&path).await?;
        if let Some(checksum) = &self.checksum {
            confirm_checksum(&image, checksum)?;
        }
        Ok(show(&image, output))
    }

    /// Waits for an import whose task the server does not show, and takes the result from the image's record.
    async fn wait_without_task(&self, client: &Client, image: &Value) -> Result<(), CommandError> {
        let image = wait_for_record_without_import(client, image).await?;
        let status = text(&image["status"]);
        if status != "active" {
            return Err(format!("the import has ended, but the image is {status}").into());
        }

        let stores = image_store_names(&image);
        let mut failed = text(&image["os_glance_failed_import"]).split_terminator(',');
        match failed.find(|store| !stores.contains(store)) {
            Some(store) if !self.allow_failure => {
                Err(format!("the import into store {store} failed").into())
            }
            _ => Ok(()),
        }
    }

    fn request_body(&self, image: &Value) -> Value {
        let has_data = matches!(image["status"].as_str(), Some("active" | "deactivated"));
        let method = match &self.method {
            Some(method) => method,
            None if self.uri.is_some() => "web-download",
            None if self.remote_image.is_some() => "glance-download",
            None if has_data => "copy-image",
            None => "glance-direct",
        };
        let mut body = json!({"method": {"name": method}});
        for (key, value) in [
            ("uri", &self.uri),
            ("glance_image_id", &self.remote_image),
            ("glance_region", &self.remote_region),
            ("glance_service_interface", &self.remote_interface),
        ] {
            if let Some(value) = value {
                body["method"][key] = value.as_str().into();
            }
        }
        if let Some(checksum) = &self.checksum {
            body["method"]["checksum"] = checksum.digest.as_str().into();
        }
        if !self.stores.is_empty() {
            body["stores"] = self.stores.as_slice().into();
        }
        if self.all_stores {
            body["all_stores"] = true.into();
        }
        if self.allow_failure {
            body["all_stores_must_succeed"] = false.into();
        }
        body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_that_the_server_ignored_is_an_error() {
        let checksum = parse_checksum(&"a".repeat(128)).unwrap();
        confirm_checksum(&json!({"os_hash_value": checksum.digest}), &checksum).unwrap();
        confirm_checksum(&json!({"os_hash_value": "b".repeat(128)}), &checksum).unwrap_err();
        confirm_checksum(&json!({"status": "importing"}), &checksum).unwrap_err();
    }
}
