//! `glimpse image download`: writes to a partial file next to the target, and renames it once the data is complete and
//! verified. An interrupted download resumes where it stopped, even if an earlier command started it.

use std::{
    fs::{File, TryLockError},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use glimpse_base::sparse::BLOCK;
use glimpse_base::{
    sparse::SparseWriter,
    text::terminal::escape_inline,
    whole_file::{self, IfExists},
};
use glimpse_client::{
    Client, Record, SparseReader,
    transfer::{Attempts, Hashes, TransferError},
};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::{
    data::{RetryArgs, duplicate_stdio_as_file, verify_hashes, wait_for_retry},
    find::{find, id},
};
use crate::{
    output::{CommandError, CommandResult, Output},
    progress,
};

#[derive(Debug, Args)]
pub(super) struct Download {
    /// Image name, ID or ID prefix
    image: String,
    /// File to write, or `-` for standard output
    file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    retry: RetryArgs,
}

/// Where a download is written.
enum Target<'a> {
    /// Standard output, which may be a pipe or a device, and so must get every byte.
    Stream(&'a mut tokio::fs::File),
    File(&'a mut SparseWriter),
}

impl Download {
    pub(super) async fn run(&self, client: &Client, output: Output) -> CommandResult {
        if self.file.as_os_str() == "-" {
            let image = find(client, &self.image).await?;
            let mut hashes = Hashes::start(&image)?;
            let out = duplicate_stdio_as_file(std::io::stdout());
            let mut out = out.map_err(|cause| format!("stdout: {cause}"))?;
            self.fetch_with_retries(client, &image, Target::Stream(&mut out), &mut hashes)
                .await?;
            out.flush().await.map_err(|cause| cause.to_string())?;
            verify_hashes(hashes, &image).await?;
            return Ok(ExitCode::SUCCESS);
        }

        self.check_output_file()?;
        let image = find(client, &self.image).await?;
        let part = partial_download_path(&self.file, id(&image));
        let partial_file_error = |cause: std::io::Error| format!("{}: {cause}", part.display());
        let mut file = tokio::fs::File::from_std(open_and_lock_partial_file(&part)?);
        let mut hashes = Hashes::from_file(&image, &mut file, &part).await?;

        let mut file = SparseWriter::new(BufWriter::with_capacity(BLOCK, file), hashes.offset);
        let fetched = self
            .fetch_with_retries(client, &image, Target::File(&mut file), &mut hashes)
            .await;
        let file = file.finish().await;
        if let Err(cause) = fetched {
            if hashes.offset == 0 {
                drop(std::fs::remove_file(&part));
                return Err(cause);
            }
            let part = part.display();
            let hint =
                format!("the partial download is in {part}; run the command again to resume");
            return Err(format!("{cause} ({hint})").into());
        }

        let file = file.map_err(partial_file_error)?;
        if let Err(cause) = verify_hashes(hashes, &image).await {
            drop(std::fs::remove_file(&part));
            return Err(cause);
        }

        // Check again, because the output file may have been created during the download.
        self.check_output_file()?;
        let if_exists = if self.force {
            IfExists::Replace
        } else {
            IfExists::Fail
        };
        whole_file::publish(&file.into_std().await, &part, &self.file, if_exists)
            .map_err(partial_file_error)?;

        let path = self.file.display().to_string();
        let report = json!({"image": id(&image), "file": path, "size": image["size"]});
        let line = || format!("written  {}\n", escape_inline(&path));
        Ok(output.print(&report, 0, line))
    }

    /// Fails if the target is not a regular file, or if it exists and `--force` is not given.
    fn check_output_file(&self) -> Result<(), CommandError> {
        let path = self.file.display();
        match std::fs::metadata(&self.file) {
            // Renaming the partial file to this path would replace a device node instead of writing to the device.
            Ok(metadata) if !metadata.is_file() => Err(CommandError::Usage(format!(
                "{path}: the path exists and is not a regular file"
            ))),
            Ok(_) if !self.force => Err(CommandError::Failed(format!(
                "{path}: the file exists; use --force to overwrite it"
            ))),
            _ => Ok(()),
        }
    }

    /// Downloads the data from the offset that `hashes` has reached, and retries after interruptions.
    async fn fetch_with_retries(
        &self,
        client: &Client,
        image: &Value,
        mut out: Target<'_>,
        hashes: &mut Hashes,
    ) -> Result<(), CommandError> {
        let size = image["size"].as_u64();
        let record = Record::new(image.clone())?;
        let bar = progress::byte_progress_bar(size);
        let mut attempts = self.retry.new_retry_state();
        while hashes.offset == 0 || size != Some(hashes.offset) {
            match download_remainder_once(client, &record, &mut out, hashes, &mut attempts, &bar)
                .await
            {
                Ok(()) if size.is_none_or(|size| hashes.offset == size) => break,
                Ok(()) => {
                    let received = hashes.offset;
                    let cause = format!("received {received} bytes, which is not the image's size");
                    return Err(cause.into());
                }
                Err(error) => wait_for_retry(&mut attempts, error, &bar).await?,
            }
        }
        Ok(())
    }
}

/// Returns the path of the partial file, which is next to the target and includes the image ID.
fn partial_download_path(file: &Path, id: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(format!(".{id}.part"));
    PathBuf::from(name)
}

/// Opens the partial file and locks it against other commands.
fn open_and_lock_partial_file(part: &Path) -> Result<File, CommandError> {
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).truncate(false);
    let file = file.open(part);
    let file = file.map_err(|cause| format!("{}: {cause}", part.display()))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(format!(
            "{}: another command is writing to this file",
            part.display()
        )
        .into()),
        // Continue without the lock if the file system does not support locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Makes one attempt to download, write and hash the remaining data.
async fn download_remainder_once(
    client: &Client,
    image: &Record,
    out: &mut Target<'_>,
    hashes: &mut Hashes,
    attempts: &mut Attempts,
    bar: &ProgressBar,
) -> Result<(), TransferError> {
    bar.set_position(hashes.offset);
    let mut pieces = SparseReader::open(client, image, hashes.offset).await;
    while let Some(piece) = pieces.next_piece().await? {
        let written = match out {
            Target::Stream(stream) => stream.write_all(&piece).await,
            Target::File(file) => file.write(&piece).await,
        };
        written.map_err(TransferError::refused)?;

        // Hash a piece only after it is written, because a retry resumes at the hashed offset.
        hashes.update(&piece).await?;
        bar.set_position(hashes.offset);
        attempts.record_progress();
    }
    Ok(())
}
