//! Converts a staged image with `qemu-img`, in a directory of its own and within the space of the staging area.
//!
//! The output is inspected where it is, and then renamed to become the staged file.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::{
    concurrency::spawn_blocking,
    sparse::{hole_bytes, next_data},
};
use glimpse_config::Limits;
use glimpse_data::{
    pipeline::{QuotaReservation as _, TransferError},
    stores::objects,
    upload::staging::{Staging, WORK_DIR_PREFIX},
    usage::free_space,
};
use glimpse_format::{Inspector, qemu_img::QemuImg};
use glimpse_registry::{command::UploadedData, sync_file_range};
use glimpse_store::{StoreError, Stored, Write};
use tokio_util::sync::CancellationToken;

use super::{
    ImportJob, JobFailure,
    early_hashes::OutputHasher,
    fetch::QuotaCheck,
    job_failure,
    put::{WriteSpec, staging_error_to_job_failure},
    sparse_file,
};

/// How much of the output is written to the disk at a time.
const FLUSH_BYTES: u64 = 4 << 20;

/// How many times larger than its file a disk may be, if it exceeds the least default of `limits.image_size_cap`.
const MAX_EXPANSION: u64 = 1000;

/// Returns the largest virtual size that is converted from a file of `file_size` bytes. Raw output is hashed with all its
/// zeros, so the default must not let a small file claim more.
fn max_virtual_size(limits: &Limits, file_size: u64) -> u64 {
    let earned = file_size.saturating_mul(MAX_EXPANSION);
    let default = earned.clamp(Limits::MIN_DEFAULT_SIZE_CAP, Limits::MAX_DEFAULT_SIZE_CAP);
    limits.image_size_cap.unwrap_or(default)
}

impl ImportJob {
    /// Converts the staged file `input` from the format `source` to the configured output format. Stages the result
    /// under `key` if it passes `inspector`.
    pub(super) async fn convert_staged_file(
        &self,
        input: &Path,
        source: &str,
        key: &str,
        inspector: Inspector,
        quota: &QuotaCheck<'_>,
    ) -> Result<UploadedData, JobFailure> {
        let config = &self.services.config;
        let staging = &self.services.staging;
        // An earlier attempt may have staged its output without recording it.
        objects::remove_key(&staging.named, key)
            .await
            .map_err(job_failure)?;
        let dir = WorkDir::create(staging, key)?;
        let input_size = tokio::fs::metadata(input).await.map_err(job_failure)?.len();
        let qemu_img = config
            .import
            .conversion
            .qemu_img(dir.folder.path(), input_size);
        let idle_timeout = qemu_img.timeout;
        let cap = max_virtual_size(&config.limits, input_size);
        let hasher = self
            .unless_cancelled(self.run_qemu_img(qemu_img, input, source, cap, &dir, quota))
            .await??;

        let file = tokio::fs::File::open(dir.output()).await;
        let file = file.map_err(|_| job_failure("The conversion produced no output."))?;
        let size = file.metadata().await.map_err(job_failure)?.len();
        let file = Arc::new(file.into_std().await);

        let spec = WriteSpec {
            to: &staging.named,
            key,
            size: Some(size),
            staged_file: None,
            max_size: config.limits.max_image_size(),
            idle_timeout,
            inspector,
            algorithm: None,
            // The signature is verified later, against the data that is written to the stores.
            signature: None,
        };
        let output = Box::new(Output {
            dir,
            file: Arc::clone(&file),
            key: key.to_owned(),
        });
        let pieces = sparse_file::read(Arc::clone(&file));
        let staged = self.write_to_open_object(spec, output, None, pieces, quota, |_| Ok(()));
        let data = staged.await.map_err(staging_error_to_job_failure)?;

        *self.early_hashes.lock() =
            hasher.map(|hasher| hasher.into_hashes(file, data.manifest.name));
        Ok(data)
    }

    /// Checks and converts `input`, whose virtual size must not exceed `cap`. Raw output is hashed meanwhile; other formats
    /// are not written in order.
    async fn run_qemu_img(
        &self,
        qemu_img: QemuImg<'_>,
        input: &Path,
        source: &str,
        cap: u64,
        dir: &WorkDir,
        quota: &QuotaCheck<'_>,
    ) -> Result<Option<OutputHasher>, JobFailure> {
        let config = &self.services.config;
        let image = qemu_img.inspect(input, source, &config.image_format.vmdk_allowed_types);
        let image = image.await.map_err(job_failure)?;
        if image.virtual_size > cap {
            return Err(TransferError::TooLarge { cap }.into());
        }

        let target = config.import.conversion.output_format.as_str();
        let is_raw = target == "raw";
        if is_raw {
            // Raw output has the virtual size, and its holes count against quotas too. Check that before any is hashed.
            quota.reserve(image.virtual_size).await?;
            self.check_room_in_stores(image.virtual_size).await?;
        }

        let mut needed = image.max_output();
        if is_raw && let Ok(without_holes) = qemu_img.measure(&image).await {
            needed = needed.min(without_holes);
        }
        let reserved = dir.staging.space.reserve(&dir.reservation, needed);
        reserved.await.map_err(job_failure)?;

        let written = CancellationToken::new();
        let algorithm = config.api.hashing_algorithm;
        let hasher = is_raw.then(|| OutputHasher::start(dir.output(), written.clone(), algorithm));
        let converted = qemu_img.convert(&image, target, &dir.output()).await;
        converted.map_err(job_failure)?;
        written.cancel();
        Ok(hasher)
    }

    /// Fails if the import cannot succeed, because stores that write every zero have no room for `size` bytes.
    async fn check_room_in_stores(&self, size: u64) -> Result<(), JobFailure> {
        let task = self.services.registry.read_local().task(self.id)?;
        let plan = task.ok_or(JobFailure::OwnershipLost)?.made.plan;
        let mut full = Vec::new();
        for name in &plan.stores {
            if let Some(named) = self.services.stores.get(name)
                && !named.store.capabilities().thin
                && let Some(free) = free_space(&self.services.plane, named).await
                && free < size
            {
                full.push(name);
            }
        }

        match full.first() {
            Some(name) if plan.must_succeed || full.len() == plan.stores.len() => Err(job_failure(
                format!("store {name:?} has no room for the {size} bytes of the converted image"),
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// The directory of a conversion. Dropping it deletes its files and releases its staging space.
struct WorkDir {
    folder: tempfile::TempDir,
    staging: Staging,
    /// The key under which the space is reserved.
    reservation: String,
}

impl WorkDir {
    /// `key` begins with the image's ID, which tells whose share of staging the directory uses.
    fn create(staging: &Staging, key: &str) -> Result<Self, JobFailure> {
        let folder = tempfile::Builder::new()
            .prefix(&format!("{WORK_DIR_PREFIX}{key}-"))
            .tempdir_in(&staging.root)
            .map_err(|error| {
                let cause = error.kind();
                job_failure(format!(
                    "cannot create a directory for the conversion: {cause}"
                ))
            })?;
        // Reserve zero bytes under the directory's name, so that the sweep of staging sees that it is in use.
        let reservation = folder.path().display().to_string();
        staging.space.count(&reservation, 0);
        Ok(Self {
            folder,
            staging: staging.clone(),
            reservation,
        })
    }

    fn output(&self) -> PathBuf {
        self.folder.path().join("out")
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        self.staging.space.release(&self.reservation);
    }
}

/// The output of a conversion, as an unfinished staged object that already has its data.
struct Output {
    dir: WorkDir,
    file: Arc<File>,
    key: String,
}

impl Output {
    /// Durably gives the synced file its staged name, and returns its size. Blocks.
    fn move_into_staging(&self) -> io::Result<u64> {
        let staging = &self.dir.staging;
        let metadata = self.file.metadata()?;
        fs::rename(self.dir.output(), staging.root.join(&self.key))?;
        staging
            .space
            .count(&self.key, metadata.len() - hole_bytes(&metadata));
        File::open(&staging.root)?.sync_all()?;
        Ok(metadata.len())
    }
}

#[async_trait]
impl Write for Output {
    async fn write(&mut self, _data: Bytes) -> Result<(), StoreError> {
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<Stored, StoreError> {
        let url = self.dir.staging.named.store.urls(&self.key)?.pop();
        let url = url.ok_or(StoreError::BadLocation)?;

        // The sync is a separate call, so that a job that is dropped during it renames nothing.
        let (path, file) = (self.dir.output(), Arc::clone(&self.file));
        run_blocking(move || flush_in_pieces(&path).and_then(|()| file.sync_all())).await?;
        let size = run_blocking(move || self.move_into_staging()).await?;
        Ok(Stored { url, size })
    }

    async fn abort(self: Box<Self>) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Writes a file's data to the disk a little at a time. One sync of all of it would make the registry's syncs wait for so
/// long that their disk, which staging shares by default, counts as hung. Blocks.
fn flush_in_pieces(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut offset = 0;
    while let Some(start) = next_data(&file, offset).filter(|start| *start < length) {
        sync_file_range(&file, start, FLUSH_BYTES);
        offset = start.saturating_add(FLUSH_BYTES);
    }
    Ok(())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let done = spawn_blocking(work)
        .await
        .map_err(StoreError::unavailable)?;
    done.map_err(|error| StoreError::from_io(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_file_is_converted_to_a_very_large_disk() {
        let mut limits = Limits::default();
        assert_eq!(max_virtual_size(&limits, 1 << 20), 1 << 40);
        assert_eq!(max_virtual_size(&limits, 6 << 30), 6000 << 30);
        assert_eq!(max_virtual_size(&limits, 1 << 40), 8 << 40);

        limits.image_size_cap = Some(2 << 40);
        assert_eq!(max_virtual_size(&limits, 1 << 20), 2 << 40);
        assert_eq!(max_virtual_size(&limits, 6 << 30), 2 << 40);
    }
}
