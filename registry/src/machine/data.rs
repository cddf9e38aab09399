//! Applies changes to an image's locations, size, hashes and manifest. They are set together with the attributes, so a
//! PATCH that changes both is atomic.
//!
//! The proposer supplies the image's complete new state and the version it read. This module enforces the rules that
//! must hold for every proposer:
//! - The status transition is valid.
//! - The owner stays within its storage quota.
//! - An image that has data keeps at least one location (OSSA-2016-006).
//! - Data that no location refers to any more is queued for deletion.

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Attributes, Image, Version},
    import::{STAGING, TaskId},
    status::Status,
};

use super::{
    Change, CommandContext, Decision, StateView, image_bytes_against_quota, image_outcome,
    tasks::staged_quota_bytes,
};
use crate::{command::ImageData, outcome::Rejection};

impl<V: StateView> CommandContext<'_, V> {
    /// Replaces an image's attributes, status, size, hashes, locations and manifest. `task` is the task that makes the
    /// change, if any.
    pub(super) fn set_data(
        &mut self,
        id: ImageId,
        expected: Version,
        attributes: &Attributes,
        data: &ImageData,
        quota: Option<u64>,
        task: Option<TaskId>,
    ) -> Decision {
        // An image that Glance has deleted needs a manifest before it can be copied. Nothing else in it may change.
        // Earlier releases reject this, so the members of a replicated registry must do the same.
        if self.view.is_database()
            && data.status == Status::PendingDelete
            && let Some(kept) = self.view.image(id)?.filter(|image| image.is_deleted())
        {
            super::check_expected_version(Some(expected), kept.version)?;
            let after = Image {
                manifest: data.manifest,
                ..Image::clone(&kept)
            };
            if only_adds_manifest(&kept, &after)
                && *data == ImageData::from_image(&after)
                && *attributes == after.attributes
            {
                let after = self.put_image_keeping_time(kept, after)?;
                return Ok(image_outcome(after, None));
            }
        }

        let before = self.require_image_at_version(id, expected)?;
        let from = before.status;
        let to = data.status;
        let is_allowed = |status| {
            use Status::{Active, Deactivated, Importing, Queued};
            matches!(status, Queued | Importing | Active | Deactivated)
        };
        if !is_allowed(from) || !is_allowed(to) {
            return Err(Rejection::ForbiddenMove { from, to }.into());
        }
        if from != to {
            // While a task holds the image's lock, only that task may change the status.
            let holder = before.locking_task_id();
            if holder.is_some() && holder != task {
                return Err(Rejection::ImportLocked.into());
            }
            self.check_status_transition(from, to)?;
        }

        let formats_set = attributes.disk_format.is_some() && attributes.container_format.is_some();
        if from == Status::Queued && to != Status::Queued && !formats_set {
            return Err(Rejection::FormatsUnset.into());
        }
        super::images::check_format_change_allowed(&before, attributes)?;
        let has_data = matches!(to, Status::Active | Status::Deactivated);
        if has_data && data.locations.is_empty() && !before.locations.is_empty() {
            return Err(Rejection::LastLocation.into());
        }

        let after = Image {
            status: to,
            attributes: attributes.clone(),
            size: data.size,
            checksum: data.checksum.clone(),
            os_hash_algo: data.os_hash_algo.clone(),
            os_hash_value: data.os_hash_value.clone(),
            locations: data.locations.clone(),
            manifest: data.manifest,
            ..Image::clone(&before)
        };
        // Refuse a change that leaves only defective copies. Clients cannot see defects, so they cannot avoid it.
        if after.is_lost() && !before.is_lost() {
            return Err(Rejection::LastLocation.into());
        }

        let bytes = image_bytes_against_quota(&after);
        let added = bytes.saturating_sub(image_bytes_against_quota(&before));
        if added > 0 {
            self.check_storage_quota(attributes.owner.as_deref(), 0, added, quota)?;
        }
        self.update_storage_usage(&before, attributes.owner.as_deref(), bytes)?;

        for location in &before.locations {
            if !after.locations.iter().any(|kept| kept.url == location.url) {
                self.queue_location_deletion(id, location)?;
            }
        }

        // Glance's images get a manifest at their first read, which must not look like a change to clients. The
        // members of a replicated registry must all set the time, because earlier releases do.
        let after = if self.view.is_database() && only_adds_manifest(&before, &after) {
            self.put_image_keeping_time(before, after)?
        } else {
            self.put_image(before, after)?
        };
        let upload = self.view.upload(id)?.map(|state| state.upload);
        Ok(image_outcome(after, upload))
    }

    /// Updates the storage usage so that the image counts as `bytes` for `owner`, instead of what `before` counted. If
    /// the owner has changed, the image's quota reservations move to the new owner too.
    pub(super) fn update_storage_usage(
        &mut self,
        before: &Image,
        owner: Option<&str>,
        bytes: u64,
    ) -> Decision<()> {
        let old_owner = before.attributes.owner.as_deref();
        let old_bytes = image_bytes_against_quota(before);
        if old_owner == owner {
            if old_bytes != bytes {
                self.update_usage(owner, |usage| {
                    usage.live = usage.live.saturating_sub(old_bytes).saturating_add(bytes);
                })?;
            }
            return Ok(());
        }
        let upload = self.view.upload(before.id)?;
        let reserved = upload.as_ref().map_or(0, |state| state.upload.reserved);
        let staging = upload
            .as_ref()
            .filter(|state| state.upload.store == STAGING);
        let staged = staging.map_or(0, |state| state.upload.reserved);
        let reserved = reserved.saturating_add(staged_quota_bytes(before));
        self.update_usage(old_owner, |usage| {
            usage.live = usage.live.saturating_sub(old_bytes);
            usage.reserved = usage.reserved.saturating_sub(reserved);
            usage.staged = usage.staged.saturating_sub(staged);
        })?;
        self.update_usage(owner, |usage| {
            usage.live = usage.live.saturating_add(bytes);
            usage.reserved = usage.reserved.saturating_add(reserved);
            usage.staged = usage.staged.saturating_add(staged);
        })?;
        if let Some(mut state) = upload {
            state.owner = owner.map(str::to_owned);
            self.changes.push(Change::PutUpload(before.id, state));
        }
        Ok(())
    }
}

fn only_adds_manifest(before: &Image, after: &Image) -> bool {
    let without_manifest = Image {
        manifest: None,
        ..after.clone()
    };
    after.manifest.is_some() && *before == without_manifest
}
