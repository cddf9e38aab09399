//! The names of staged files, and the space that is reserved for each of them.

use std::{collections::HashMap, sync::OnceLock};

use glimpse_base::ImageId;
use glimpse_registry::Registry;
use parking_lot::Mutex;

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

/// Tracks the staging space reserved for each file.
pub struct StagingSpace {
    size: u64,
    reserved: Mutex<HashMap<String, Reserved>>,
    /// Used to look up an image's owner. If it is set, a project with several images gets three quarters of the space.
    registry: OnceLock<Registry>,
}

struct Reserved {
    bytes: u64,
    owner: Option<String>,
}

impl StagingSpace {
    pub(super) fn new(size: u64) -> Self {
        Self {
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

    /// Grows or shrinks the reservation of `key` to `bytes`. Returns `false` if there is not enough room.
    pub fn take(&self, key: &str, bytes: u64) -> bool {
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
        let is_within_share = owner.is_none() || is_only_image || own <= self.size - self.size / 4;
        let before = taken.get(key).map_or(0, |reserved| reserved.bytes);
        let fits = (total <= self.size && is_within_share) || bytes <= before;
        if fits {
            taken.insert(key.to_owned(), Reserved { bytes, owner });
        } else if total <= self.size {
            tracing::warn!(
                project.id = owner,
                "refused data beyond a project's three quarters of import.staging_size"
            );
        }
        fits
    }

    /// Records space that `key` already uses, even if that exceeds the limit.
    pub fn count(&self, key: &str, bytes: u64) {
        let owner = self.find_image_owner(key);
        self.reserved
            .lock()
            .insert(key.to_owned(), Reserved { bytes, owner });
    }

    /// Returns whether `key` has a reservation.
    pub fn holds(&self, key: &str) -> bool {
        self.reserved.lock().contains_key(key)
    }

    /// Releases the reservation of `key`.
    pub fn release(&self, key: &str) {
        self.reserved.lock().remove(key);
    }

    /// Returns the number of unreserved bytes.
    pub fn left(&self) -> u64 {
        let taken = self.reserved.lock();
        taken
            .values()
            .map(|reservation| reservation.bytes)
            .fold(self.size, u64::saturating_sub)
    }
}
