//! `glimpse store get`: copies an object to a file, whether or not an image refers to it.

use std::path::Path;

use futures_util::TryStreamExt as _;
use glimpse_cli::output::CommandError;
use glimpse_store::{Store, StoreError};
use tokio::io::AsyncWriteExt as _;

/// Writes the `size` bytes at `url` to a new file, which only its owner can read. Removes the file if that fails.
pub(in crate::cli) async fn download_object_to_file(
    store: &dyn Store,
    url: &str,
    size: u64,
    path: &Path,
) -> Result<(), CommandError> {
    let in_file = |cause: std::io::Error| format!("{}: {cause}", path.display());
    let mut options = tokio::fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path).await.map_err(in_file)?;
    let copied = async {
        let in_store = |error: StoreError| error.to_string();
        let mut pieces = store.get(url, 0..size).await.map_err(in_store)?;
        while let Some(piece) = pieces.try_next().await.map_err(in_store)? {
            file.write_all(&piece).await.map_err(in_file)?;
        }
        file.flush().await.map_err(in_file)?;
        file.sync_all().await.map_err(in_file)
    };
    let copied = copied.await;
    if copied.is_err() {
        drop(tokio::fs::remove_file(path).await);
    }
    copied.map_err(CommandError::Failed)
}
