//! Imports a build as a private candidate, and proves that its data is the upstream file.

use std::time::{Duration, Instant};

use glimpse_base::text::terminal::escape_inline;
use glimpse_client::{Client, Record, SparseReader, transfer::Hashes};
use glimpse_format::detect_compression;
use glimpse_protocol::checksum::{Checksum, VERIFIED_CHECKSUM};
use serde_json::{Value, json};

use super::{
    file::Entry,
    format::{CONVERSION_SETTINGS, HEAD_BYTES, find_wrong_format, format_to_import},
    records::delete_image_if_unchanged,
    upstream::{Build, fetch_start, url_without_secrets},
    versions::{CHECKSUM, ENTRY, candidate_record, is_candidate, list_unpublished_images},
};
use crate::{
    image::{find::image_api_path, id, request_import},
    json::{items, text},
    output::{CommandError, append_cause},
    progress::{WaitNotice, poll_until_done},
    task::fetch_image_tasks,
};

/// How long an import's task may report no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// An import that has passed the checks that need no download.
pub(super) struct Import<'a> {
    client: &'a Client,
    entry: &'a Entry,
    build: &'a Build,
    /// The format to declare. If it is not the entry's, the server has to convert the file.
    format: &'a str,
    compression: Option<&'static str>,
}

impl<'a> Import<'a> {
    pub(super) async fn prepare(
        client: &'a Client,
        entry: &'a Entry,
        build: &'a Build,
        is_dry_run: bool,
    ) -> Result<Self, CommandError> {
        let head = match fetch_start(&build.url, HEAD_BYTES).await {
            Err(error) if is_dry_run => return Err(error),
            // The server may reach a host that this machine cannot.
            head => head.unwrap_or_default(),
        };
        let format = format_to_import(entry, &head)?;

        if is_dry_run {
            let info = client.get("/v2/info/import").await?;
            if !items(&info["import-methods"]["value"]).any(|method| method == "web-download") {
                return Err("the server does not offer the import method web-download".into());
            }
        }
        Ok(Self {
            client,
            entry,
            build,
            format,
            compression: detect_compression(&head),
        })
    }

    /// Names the server settings that the import depends on, which a dry run cannot check.
    pub(super) fn describe_needs(&self) -> String {
        match self.compression {
            Some(name) => format!(
                "; it is a {name} file, so it may need \"image_decompression\" in import.plugins"
            ),
            None if self.format != self.entry.disk_format => {
                format!("; it is {}, so it needs {CONVERSION_SETTINGS}", self.format)
            }
            None => String::new(),
        }
    }

    /// Returns an active, verified candidate that is in all stores of `previous`. A candidate that fails is removed.
    pub(super) async fn run(&self, previous: Option<&Value>) -> Result<Value, CommandError> {
        let client = self.client;
        // The new record also tells which project this client acts for, whatever kind of login it has.
        let mut candidate = client.create_image(&self.record()).await?;
        let candidates =
            list_unpublished_images(client, &self.entry.name, &candidate["owner"]).await?;
        let interrupted = candidates.into_iter().find(|image| {
            image[CHECKSUM] == self.build.checksum.digest
                && matches!(text(&image["status"]), "importing" | "active")
        });
        if let Some(interrupted) = interrupted {
            delete_image_if_unchanged(client, &candidate).await?;
            candidate = interrupted;
        }

        let imported = self.import_and_verify(&candidate, previous).await;
        if imported.is_err() {
            discard_candidate(client, &candidate).await;
        }
        imported
    }

    fn record(&self) -> Value {
        let mut record = candidate_record(&self.entry.name);
        record["disk_format"] = self.format.into();
        record["container_format"] = "bare".into();
        record["image_source"] = url_without_secrets(&self.build.url).into();
        record[CHECKSUM] = self.build.checksum.digest.as_str().into();
        for (key, value) in &self.entry.properties {
            record[key] = value.as_str().into();
        }
        record
    }

    async fn import_and_verify(
        &self,
        candidate: &Value,
        previous: Option<&Value>,
    ) -> Result<Value, CommandError> {
        let Self {
            client,
            entry,
            build,
            ..
        } = *self;
        if candidate["status"] == "queued" {
            let method = json!({"name": "web-download", "uri": build.url.as_str(), "checksum": build.checksum.digest});
            let mut body = json!({"method": method});
            let stores = choose_stores(client, previous).await?;
            if stores.len() > 1 {
                body["stores"] = stores.into();
            }
            request_import(client, candidate, &body).await?;
        }

        let image = wait_until_image_active(client, candidate)
            .await
            .map_err(|error| self.explain_failure(error))?;

        if !image_data_matches_checksum(client, &image, &build.checksum).await? {
            let cause = "the stored data does not match the checksum: the download is wrong, or the server has \
                converted or decompressed it without verifying it";
            return Err(cause.into());
        }
        match find_wrong_format(client, entry, build, &image).await? {
            Some(problem) => Err(problem.into()),
            None => Ok(image),
        }
    }

    /// Adds the remedy if the server has found a qcow2 disk in a compressed file that was declared as raw.
    fn explain_failure(&self, error: CommandError) -> CommandError {
        if self.format != "raw" || !error.to_string().contains(" qcow2") {
            return error;
        }
        format!(
            "{error}; set disk_format = \"qcow2\". The image still becomes raw if there is \
             {CONVERSION_SETTINGS}"
        )
        .into()
    }
}

/// Deletes a candidate, unless another run has published it. If this fails, a later run finds the candidate.
pub(super) async fn discard_candidate(client: &Client, candidate: &Value) {
    if let Ok(Some(latest)) = client.find(&image_api_path(candidate)).await
        && is_candidate(&latest)
    {
        drop(delete_image_if_unchanged(client, &latest).await);
    }
}

/// Returns the default store, and the writable stores that have a copy of `previous`.
async fn choose_stores(
    client: &Client,
    previous: Option<&Value>,
) -> Result<Vec<String>, CommandError> {
    let Some(used) = previous.and_then(|image| image["stores"].as_str()) else {
        return Ok(Vec::new());
    };
    let info = client.find("/v2/info/stores").await?.unwrap_or_default();
    let chosen = items(&info["stores"]).filter(|store| {
        let is_used = used.split(',').any(|name| store["id"] == name);
        store["default"] == "true" || (is_used && store["read-only"] != "true")
    });
    Ok(chosen.map(|store| text(&store["id"]).to_owned()).collect())
}

async fn wait_until_image_active(
    client: &Client,
    candidate: &Value,
) -> Result<Value, CommandError> {
    let mut last_message = String::new();
    let mut changed_at = Instant::now();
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

        if message != last_message {
            message.clone_into(&mut last_message);
            changed_at = Instant::now();
        } else if changed_at.elapsed() > STALL_TIMEOUT {
            let hours = STALL_TIMEOUT.as_secs() / 3600;
            return Ok(Some(Err(format!(
                "the import has reported no progress for {hours} hours"
            ))));
        }

        // Old releases of Glance do not show an image's tasks.
        let has_failed = task["status"] == "failure"
            || (task.is_null() && !text(&image["os_glance_failed_import"]).is_empty());
        Ok(has_failed.then(|| Err(append_cause("the import failed", message))))
    });
    Ok(ended.await??)
}

/// Returns whether the image's data has the checksum. A successful import does not prove that, because Glance and older
/// nodes ignore the expected checksum. If the record has no proof either, the data is read back.
pub(super) async fn image_data_matches_checksum(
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
    let expected = json!({"os_hash_algo": algorithm, "os_hash_value": checksum.digest});
    let mut hashes = Hashes::start(&expected)?;
    let record = Record::new(image.clone())?;
    let mut pieces = SparseReader::open(client, &record, 0).await;
    while let Some(piece) = pieces.next_piece().await? {
        hashes.update(&piece).await?;
    }
    Ok(matches!(hashes.verify(&expected).await, Ok(true)))
}
