//! Converts a staged image with `qemu-img`, in a directory of its own and within the space of the staging area.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_config::ConversionConfig;
use glimpse_data::upload::staging::{Staging, StagingSpace, WORK_DIR_PREFIX};

/// The output of a conversion. Dropping it deletes the file.
pub(super) struct Converted {
    pub(super) file: PathBuf,
    /// Size of the output file in bytes.
    pub(super) size: u64,
    _folder: tempfile::TempDir,
    _reservation: StagingReservation,
}

/// Staging space reserved for a conversion, released on drop.
struct StagingReservation(Arc<StagingSpace>, String);

impl Drop for StagingReservation {
    fn drop(&mut self) {
        self.0.give(&self.1);
    }
}

/// Converts the staged `file` from the format `source` to the configured output format.
pub(super) async fn run(
    config: &ConversionConfig,
    vmdk_allowed: &[String],
    staging: &Staging,
    cap: u64,
    file: &Path,
    source: &str,
) -> Result<Converted, String> {
    // The staged file's name begins with the image's ID, which tells whose share of staging the output uses.
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let folder = tempfile::Builder::new()
        .prefix(&format!("{WORK_DIR_PREFIX}{name}-"))
        .tempdir_in(&staging.root)
        .map_err(|error| {
            format!(
                "cannot create a directory for the conversion: {}",
                error.kind()
            )
        })?;
    // Reserve zero bytes under the directory's name, so that the sweep of staging sees that it is in use.
    let key = folder.path().display().to_string();
    staging.space.take(&key, 0);
    let held = StagingReservation(Arc::clone(&staging.space), key.clone());
    let qemu_img = config.qemu_img(folder.path());
    let image = qemu_img.inspect(file, source, vmdk_allowed).await?;
    if image.virtual_size > cap {
        return Err(format!(
            "the image exceeds the largest allowed size of {cap} bytes"
        ));
    }
    if !staging.space.take(&key, image.max_output()) {
        return Err(
            "The staging area is full, or the project has used its share of it.".to_owned(),
        );
    }
    let out = folder.path().join("out");
    qemu_img
        .convert(&image, &config.output_format, &out)
        .await?;
    let metadata = tokio::fs::metadata(&out).await;
    let metadata = metadata.map_err(|_| "The conversion produced no output.")?;
    Ok(Converted {
        file: out,
        size: metadata.len(),
        _folder: folder,
        _reservation: held,
    })
}
