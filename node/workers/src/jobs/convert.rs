//! Converts a staged image with `qemu-img`, in a directory of its own and within the space of the staging area.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_data::{
    services::Services,
    upload::staging::{StagingSpace, WORK_DIR_PREFIX},
};

use super::{JobFailure, job_failure, put::STAGING_FULL};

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
        self.0.release(&self.1);
    }
}

/// Converts the staged `file` from the format `source` to the configured output format.
pub(super) async fn convert_staged_file(
    services: &Services,
    file: &Path,
    source: &str,
) -> Result<Converted, JobFailure> {
    let config = &services.config.import.conversion;
    let vmdk_allowed = &services.config.image_format.vmdk_allowed_types;
    let cap = services.config.limits.image_size_cap;
    let staging = &services.staging;

    // The staged file's name begins with the image's ID, which tells whose share of staging the output uses.
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let folder = tempfile::Builder::new()
        .prefix(&format!("{WORK_DIR_PREFIX}{name}-"))
        .tempdir_in(&staging.root)
        .map_err(|error| {
            let cause = error.kind();
            job_failure(format!(
                "cannot create a directory for the conversion: {cause}"
            ))
        })?;
    // Reserve zero bytes under the directory's name, so that the sweep of staging sees that it is in use.
    let key = folder.path().display().to_string();
    staging.space.take(&key, 0);
    let held = StagingReservation(Arc::clone(&staging.space), key.clone());

    let qemu_img = config.qemu_img(folder.path());
    let image = qemu_img.inspect(file, source, vmdk_allowed).await;
    let image = image.map_err(job_failure)?;
    if image.virtual_size > cap {
        return Err(job_failure(format!(
            "the image exceeds the largest allowed size of {cap} bytes"
        )));
    }
    if !staging.space.take(&key, image.max_output()) {
        return Err(job_failure(STAGING_FULL));
    }

    let out = folder.path().join("out");
    let converted = qemu_img.convert(&image, &config.output_format, &out).await;
    converted.map_err(job_failure)?;

    let metadata = tokio::fs::metadata(&out).await;
    let metadata = metadata.map_err(|_| job_failure("The conversion produced no output."))?;
    Ok(Converted {
        file: out,
        size: metadata.len(),
        _folder: folder,
        _reservation: held,
    })
}
