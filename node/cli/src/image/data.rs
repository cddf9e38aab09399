//! Helpers shared by the commands that transfer image data.

use std::{os::fd::AsFd, time::Duration};

use clap::Args;
use glimpse_client::transfer::{Attempts, Hashes, TransferError};
use indicatif::ProgressBar;
use serde_json::Value;
use tokio::fs::File;

use crate::output::{CommandError, print_message};

/// The `--retry-for` argument.
#[derive(Debug, Args)]
pub(super) struct RetryArgs {
    /// Retry an interrupted transfer until it has made no progress for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    retry_for: u64,
}

impl RetryArgs {
    pub(super) fn new_retry_state(&self) -> Attempts {
        Attempts::new(Duration::from_secs(self.retry_for))
    }
}

/// Waits before the next attempt of a transfer, and says so on its progress bar.
pub(super) async fn wait_for_retry(
    attempts: &mut Attempts,
    error: TransferError,
    bar: &ProgressBar,
) -> Result<(), TransferError> {
    bar.set_message("(interrupted, retrying)");
    attempts.wait_for_retry(error).await?;
    bar.set_message("");
    Ok(())
}

/// Duplicates standard input or output as an async file.
pub(super) fn duplicate_stdio_as_file(stream: impl AsFd) -> std::io::Result<File> {
    let owned = stream.as_fd().try_clone_to_owned()?;
    Ok(File::from_std(owned.into()))
}

/// Checks the transferred data against the hashes in the image record. Only warns if the record has no hash.
pub(super) async fn verify_hashes(hashes: Hashes, image: &Value) -> Result<(), CommandError> {
    if !hashes.verify(image).await? {
        print_message("the image record has no hash, so the data was not verified");
    }
    Ok(())
}
