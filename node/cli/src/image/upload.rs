//! `glimpse image upload`: uploads a file to a new or existing image, and verifies the result.

use std::{
    io::Read as _,
    path::{Path, PathBuf},
};

use clap::Args;
use glimpse_client::{Client, resumable::ResumableUpload, transfer::TransferError};
use http::header;
use reqwest::Method;
use serde_json::Value;

use super::{
    data::{RetryArgs, verify_hashes},
    find::{find_image_to_change, id, image_api_path},
    record::NewImageArgs,
    resume::ResumableSender,
    source::{Encoding, UploadSource, is_stdin, open_file_or_stdin, with_store_header},
    upload_state::UploadStateFile,
};
use crate::{json::text, output::CommandError, progress};

#[derive(Debug, Args)]
pub(super) struct Upload {
    /// File to upload, or `-` for standard input
    file: PathBuf,
    /// Upload to this existing image without data (name or ID) instead of creating an image
    #[arg(long, conflicts_with = "NewImageArgs")]
    image: Option<String>,
    #[command(flatten)]
    record: NewImageArgs,
    /// Store to upload to [default: the server's default store]
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    retry: RetryArgs,
}

impl Upload {
    /// Uploads and verifies the data, and returns the updated image record.
    pub(super) async fn run(&self, client: &Client) -> Result<Value, CommandError> {
        // Open the input first, so that an unreadable file leaves no image behind.
        let (file, size) = open_file_or_stdin(&self.file).await?;

        let mut state_file = None;
        let image = if let Some(image) = &self.image {
            find_image_to_change(client, image).await?
        } else {
            let key = self.resume_key(client);
            state_file = key.as_deref().and_then(UploadStateFile::open);
            match find_interrupted_upload_image(client, state_file.as_mut()).await? {
                Some(image) => image,
                None => self.create_image(client).await?,
            }
        };

        let mut source = UploadSource::new(file, size, &image)?;
        let sent = self
            .send_data(client, &image, &mut source, &mut state_file)
            .await;
        source.bar.finish_and_clear();

        let path = image_api_path(&image);
        let verified = match sent {
            Ok(()) => {
                let image = client.get(&path).await;
                let hint = "the data was uploaded but not verified";
                let image = image.map_err(|cause| format!("{cause} ({hint})"))?;
                verify_hashes(source.hashes, &image).await.map(|()| image)
            }
            Err(TransferError::Cut(cause)) if state_file.is_some() => {
                let hint = "run the command again to resume";
                return Err(CommandError::Failed(format!("{cause} ({hint})")));
            }
            // Only the response may have been lost, and standard input cannot be sent again.
            Err(TransferError::Cut(cause))
                if source.is_read_to_end() && !is_queued(client, &path).await =>
            {
                let hint = "was kept, because the upload may have succeeded";
                return Err(format!("{cause} (the image {} {hint})", id(&image)).into());
            }
            // An earlier request or run may have completed the upload. A file that cannot be read does not disprove that.
            Err(error) if state_file.is_some() && may_be_active(client, &path).await => {
                let error = CommandError::from(error);
                let hint = "was kept; run the command again to verify it";
                return Err(format!("{error} (the image {} {hint})", id(&image)).into());
            }
            Err(error) => Err(CommandError::from(error)),
        };

        if verified.is_err() && self.image.is_none() {
            // The image was created only for this upload, so delete it.
            drop(client.change(Method::DELETE, &path, None).await);
        }
        if let Some(state_file) = state_file {
            state_file.remove();
        }
        verified
    }

    async fn create_image(&self, client: &Client) -> Result<Value, CommandError> {
        let format = match &self.record.disk_format {
            Some(format) => format.clone(),
            None => guess_disk_format(&self.file).ok_or_else(|| {
                let file = self.file.display();
                CommandError::Usage(format!(
                    "cannot infer the disk format of {file}; set --disk-format"
                ))
            })?,
        };
        let name = self.file.file_stem().map(|name| name.to_string_lossy());
        let name = if is_stdin(&self.file) { None } else { name };
        let _notice = progress::WaitNotice::start("the server to create the image");
        self.record
            .create(client, name.as_deref(), Some(&format))
            .await
    }

    /// Sends the data, as a resumable upload if the server supports that and the size is known.
    async fn send_data(
        &self,
        client: &Client,
        image: &Value,
        source: &mut UploadSource,
        state_file: &mut Option<UploadStateFile>,
    ) -> Result<(), TransferError> {
        let path = image_api_path(image);
        let store = self.store.as_deref();
        if let Some(size) = source.size {
            if state_file.is_some() && image["status"] == "active" {
                // An earlier run sent all the data but was killed before verifying it. Send nothing, and only hash the
                // file so that the caller can verify the image.
                return source.hash_up_to(size).await;
            }
            let upload = ResumableUpload::new(client, &path);
            if let Some(max_request_bytes) = upload.fetch_append_limit().await? {
                if let Some(state_file) = state_file {
                    state_file.record_image(id(image));
                }
                let sender = ResumableSender {
                    upload,
                    store,
                    is_open: image["status"] == "saving",
                    size,
                    max_request_bytes,
                    has_holes: source.has_holes().await,
                    last_delta_offset: None,
                    attempts: self.retry.new_retry_state(),
                };
                return sender.send(source).await;
            }
        }
        if let Some(state_file) = state_file.take() {
            state_file.remove();
        }
        upload_in_one_request(client, &format!("{path}/file"), store, source).await
    }

    /// Builds the key by which a rerun of the command recognizes this upload. It is made from the file's path, size and
    /// modification time, the destination and the image attributes.
    fn resume_key(&self, client: &Client) -> Option<String> {
        let path = self.file.canonicalize().ok()?;
        let metadata = path.metadata().ok().filter(|metadata| metadata.is_file())?;
        let (size, changed) = (metadata.len(), metadata.modified().ok()?);
        let base = client.base();
        let record = &self.record;
        let store = &self.store;
        Some(format!(
            "{base} {path:?} {size} {changed:?} {record:?} {store:?}"
        ))
    }
}

/// Returns true if the server confirms that the image has no data.
async fn is_queued(client: &Client, path: &str) -> bool {
    let image = client.get(path).await;
    image.is_ok_and(|image| image["status"] == "queued")
}

/// Returns false if the server confirms that the image is gone or is not active.
async fn may_be_active(client: &Client, path: &str) -> bool {
    match client.find(path).await {
        Ok(image) => image.is_some_and(|image| image["status"] == "active"),
        Err(_) => true,
    }
}

/// Returns the image that an earlier run of the command started uploading to, if it is still usable.
async fn find_interrupted_upload_image(
    client: &Client,
    state_file: Option<&mut UploadStateFile>,
) -> Result<Option<Value>, CommandError> {
    let Some(id) = state_file.and_then(UploadStateFile::read_image_id) else {
        return Ok(None);
    };
    let image = client.find(&format!("/v2/images/{id}")).await?;
    let usable = ["queued", "saving", "active"];
    Ok(image.filter(|image| usable.contains(&text(&image["status"]))))
}

/// Stages a file for import.
pub(super) async fn stage_file_for_import(
    client: &Client,
    image: &Value,
    file: &Path,
) -> Result<(), CommandError> {
    let (file, size) = open_file_or_stdin(file).await?;
    let mut source = UploadSource::new(file, size, image)?;
    // An import expands compressed data, or refuses it.
    source.expects_uncompressed = false;
    let path = format!("/v2/images/{}/stage", id(image));
    Ok(upload_in_one_request(client, &path, None, &mut source).await?)
}

/// Sends all the data in a single `PUT` request.
async fn upload_in_one_request(
    client: &Client,
    path: &str,
    store: Option<&str>,
    source: &mut UploadSource,
) -> Result<(), TransferError> {
    let request = with_store_header(client.request(Method::PUT, path), store)
        .header(header::CONTENT_TYPE, "application/octet-stream");
    let all = 0..source.size.unwrap_or(u64::MAX);
    let response = source.send_range(request, all, Encoding::Plain).await?;
    if response.status().is_success() {
        Ok(())
    } else {
        Err(TransferError::from_response(response).await)
    }
}

/// Guesses the disk format from the file extension. For `.img`, the magic bytes decide between qcow2 and raw.
fn guess_disk_format(path: &Path) -> Option<String> {
    let extension = path.extension()?.to_str()?.to_ascii_lowercase();
    let format = match extension.as_str() {
        "qcow2" | "raw" | "iso" | "vmdk" | "vdi" | "vhd" | "vhdx" | "ami" | "ari" | "aki" => {
            extension.as_str()
        }
        "qcow" => "qcow2",
        "vpc" => "vhd",
        "hdd" | "hds" => "ploop",
        "img" => {
            let mut start = [0; 4];
            let read = std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut start));
            if read.is_ok() && start == *b"QFI\xfb" {
                "qcow2"
            } else {
                "raw"
            }
        }
        _ => return None,
    };
    Some(format.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_format_is_guessed_from_file() {
        let folder = tempfile::tempdir().unwrap();
        for (name, data, format) in [
            ("a.QCOW2", "", Some("qcow2")),
            ("a.b.vhd", "", Some("vhd")),
            ("ubuntu.img", "QFI\u{fb}", Some("raw")),
            ("plain.img", "", Some("raw")),
            ("disk", "", None),
            ("disk.raw.gz", "", None),
        ] {
            let path = folder.path().join(name);
            std::fs::write(&path, data).unwrap();
            assert_eq!(guess_disk_format(&path).as_deref(), format, "{name}");
        }
        let path = folder.path().join("cloud.img");
        std::fs::write(&path, b"QFI\xfb\0\0\0\x03").unwrap();
        assert_eq!(guess_disk_format(&path).as_deref(), Some("qcow2"));
    }
}
