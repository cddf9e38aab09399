//! The names of staged files, and the space that is reserved for each of them.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use glimpse_base::{
    ImageId,
    concurrency::blocking,
    disk_space::{DiskSpace, default_space_limit},
};
use glimpse_registry::Registry;
use glimpse_store::StoreError;
use parking_lot::Mutex;

use crate::stores::quarantine::Quarantined;

/// The least that an empty `import.staging_size` allows.
const MIN_DEFAULT_SIZE: u64 = 100 << 30;

/// Name prefix of the working directories used to convert staged data.
pub const WORK_DIR_PREFIX: &str = ".convert-";

/// Returns the ID of the image that a staged file belongs to.
pub(super) fn image_id_from_key(key: &str) -> Option<ImageId> {
    key.get(..36)?.parse().ok()
}

/// Returns the file name from the URL of a staged file.
pub fn file_name(url: &str) -> &str {
    url.rsplit('/').next().unwrap_or(url)
}

/// Returns the ID of the image that a reservation is for, be it of a file, a resumable upload or a working directory.
fn reserving_image(key: &str) -> Option<ImageId> {
    image_id_from_key(file_name(key).trim_start_matches(WORK_DIR_PREFIX))
}

/// Returns the disk space of the files in and below `dir`, without the quarantined ones. Blocks.
fn disk_usage(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // Files come and go meanwhile. One that is missed only lowers the limit.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        if metadata.is_dir() {
            bytes += disk_usage(&entry.path());
        } else if Quarantined::from_key(&entry.file_name().to_string_lossy()).is_none() {
            bytes += metadata.blocks() * 512;
        }
    }
    bytes
}

/// Tracks the staging space reserved for each file.
pub struct StagingSpace {
    dir: PathBuf,
    /// `import.staging_size`. Without it, the limit follows the disk of `dir`.
    size: Option<u64>,
    reserved: Mutex<HashMap<String, Reserved>>,
    /// Used to look up an image's owner. If it is set, a project with several images gets three quarters of the space.
    registry: OnceLock<Registry>,
}

struct Reserved {
    bytes: u64,
    owner: Option<String>,
}

impl StagingSpace {
    pub(super) fn new(dir: &Path, size: Option<u64>) -> Self {
        Self {
            dir: dir.to_owned(),
            size,
            reserved: Mutex::default(),
            registry: OnceLock::new(),
        }
    }

    /// Limits each project to its share from now on.
    pub fn enable_per_project_limits(&self, registry: Registry) {
        self.registry.get_or_init(|| registry);
        for (key, reserved) in &mut *self.reserved.lock() {
            reserved.owner = self.find_image_owner(key);
        }
    }

    /// Returns the owner of the image whose ID begins the last part of `key`.
    fn find_image_owner(&self, key: &str) -> Option<String> {
        let id = reserving_image(key)?;
        let image = self.registry.get()?.image_local(id).ok()??;
        image.attributes.owner.clone()
    }

    /// Grows or shrinks the reservation of `key` to `bytes`.
    pub async fn reserve(&self, key: &str, bytes: u64) -> Result<(), StoreError> {
        self.reserve_ahead(key, bytes, 0).await.map(drop)
    }

    /// Like [`Self::reserve`], but reserves `ahead` more bytes if they fit. Returns the size of the reservation.
    pub(super) async fn reserve_ahead(
        &self,
        key: &str,
        bytes: u64,
        ahead: u64,
    ) -> Result<u64, StoreError> {
        // Most data fits without a look at the disk.
        let generous = bytes.saturating_add(ahead);
        if self.take(key, generous, self.size.unwrap_or(MIN_DEFAULT_SIZE)) {
            return Ok(generous);
        }

        let limit = self.measure_limit().await?;
        for wanted in [generous, bytes] {
            if self.take(key, wanted, limit) {
                return Ok(wanted);
            }
        }
        tracing::warn!(
            project.id = self.find_image_owner(key),
            bytes,
            reserved = self.reserved_bytes(),
            limit,
            "refused data beyond import.staging_size, or beyond a project's three quarters of it"
        );
        Err(StoreError::StagingFull)
    }

    async fn measure_limit(&self) -> Result<u64, StoreError> {
        if let Some(size) = self.size {
            return Ok(size);
        }
        let dir = self.dir.clone();
        let measured = blocking(move || {
            // A reservation takes no disk space until its data arrives, so only the files tell what staging uses.
            let used = disk_usage(&dir);
            let DiskSpace { free, total, .. } = DiskSpace::of(&dir)?;
            Ok(default_space_limit(MIN_DEFAULT_SIZE, used, free, total))
        });
        measured.await.map_err(|error| StoreError::from_io(&error))
    }

    /// Sets the reservation of `key` to `bytes`. Returns `false` if it would grow beyond `limit` or a project's share.
    fn take(&self, key: &str, bytes: u64, limit: u64) -> bool {
        let owner = self.find_image_owner(key);
        let mut taken = self.reserved.lock();
        // A deleted image has no record, but its file still counts against its owner.
        let owner = owner.or_else(|| taken.get(key)?.owner.clone());

        let image = reserving_image(key);
        let mut total = bytes;
        let mut own = bytes;
        let mut is_only_image = true;
        for (other_key, other) in taken.iter().filter(|(other, _)| *other != key) {
            total = total.saturating_add(other.bytes);
            if other.owner == owner && other.bytes > 0 {
                own = own.saturating_add(other.bytes);
                is_only_image = is_only_image && reserving_image(other_key) == image;
            }
        }

        // A project's only image may exceed the share, because the project has nothing to remove to make room for it.
        let is_within_share = owner.is_none() || is_only_image || own <= limit - limit / 4;
        let before = taken.get(key).map_or(0, |reserved| reserved.bytes);
        let fits = (total <= limit && is_within_share) || bytes <= before;
        if fits {
            taken.insert(key.to_owned(), Reserved { bytes, owner });
        }
        fits
    }

    /// Records space that `key` already uses, even if that exceeds the limit.
    pub fn count(&self, key: &str, bytes: u64) {
        self.take(key, bytes, u64::MAX);
    }

    /// Returns whether `key` has a reservation.
    pub fn holds(&self, key: &str) -> bool {
        self.reserved.lock().contains_key(key)
    }

    /// Releases the reservation of `key`.
    pub fn release(&self, key: &str) {
        self.reserved.lock().remove(key);
    }

    /// Returns the size of all reservations.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let taken = self.reserved.lock();
        taken
            .values()
            .map(|reservation| reservation.bytes)
            .fold(0, u64::saturating_add)
    }
}
