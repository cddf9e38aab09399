//! `glimpse store get`: copies an object to a file, whether or not an image refers to it.

use std::path::Path;

use futures_util::TryStreamExt as _;
use glimpse_base::{
    sparse::SparseWriter,
    whole_file::{IfExists, PRIVATE, PendingFile},
};
use glimpse_cli::output::CommandError;
use glimpse_store::{Store, StoreError, buffer::BLOCK};
use tokio::io::BufWriter;

/// Writes the `size` bytes at `url` to a new file, which only its owner can read. The file appears only
/// after `verify` has accepted its content.
pub(in crate::cli) async fn download_object_to_file(
    store: &dyn Store,
    url: &str,
    size: u64,
    path: &Path,
    verify: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<(), CommandError> {
    let in_file = |cause: std::io::Error| format!("{}: {cause}", path.display());
    let in_store = |error: StoreError| error.to_string();
    let mut pending = PendingFile::create(path, PRIVATE, IfExists::Fail).map_err(in_file)?;
    let file = tokio::fs::File::from_std(pending.file().try_clone().map_err(in_file)?);
    let mut file = SparseWriter::new(BufWriter::with_capacity(BLOCK, file), 0);

    let mut pieces = store.get(url, 0..size).await.map_err(in_store)?;
    while let Some(piece) = pieces.try_next().await.map_err(in_store)? {
        file.write(&piece).await.map_err(in_file)?;
    }
    file.flush().await.map_err(in_file)?;

    verify(pending.temporary_path())?;
    Ok(pending.finish().map_err(in_file)?)
}
