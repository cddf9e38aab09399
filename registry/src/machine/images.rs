//! Applies the commands that create, update, delete, deactivate and tag images.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Attributes, Image, Version},
    status::Status,
};

use super::{
    Change, CommandContext, Decision, StateView, check_count_limit, check_expected_version,
    image_bytes_against_quota, image_outcome, tasks::staged_quota_bytes,
};
use crate::{
    encoding::fault,
    outcome::{CountedThing, Outcome, Rejection},
};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn create_image(&mut self, id: ImageId, attributes: &Attributes) -> Decision {
        if self.view.image(id)?.is_some() || self.view.deleted(id)? {
            return Err(Rejection::IdTaken.into());
        }
        let row = self.counters.next_row;
        self.counters.next_row = row
            .checked_add(1)
            .ok_or_else(|| fault("creating an image")("out of rows"))?;
        self.counters.images += 1;
        let image = Image {
            id,
            row,
            version: self.index,
            status: Status::Queued,
            attributes: attributes.clone(),
            size: None,
            virtual_size: None,
            checksum: None,
            os_hash_algo: None,
            os_hash_value: None,
            created_at: self.now,
            updated_at: self.now,
            locations: Vec::new(),
            manifest: None,
            upload: None,
            import: None,
        };
        self.update_image_usage(None, Some(&image))?;
        let image = Arc::new(image);
        self.changes.push(Change::PutImage {
            before: None,
            after: Arc::clone(&image),
        });
        Ok(Outcome::Image(image))
    }

    pub(super) fn update_image(
        &mut self,
        id: ImageId,
        expected: Version,
        attributes: &Attributes,
    ) -> Decision {
        let before = self.require_image_at_version(id, expected)?;
        check_format_change_allowed(&before, attributes)?;
        self.update_storage_usage(
            &before,
            attributes.owner.as_deref(),
            image_bytes_against_quota(&before),
        )?;
        let upload = if before.status.has_upload() {
            self.view.upload(id)?
        } else {
            None
        };
        let after = before.with_attributes(attributes.clone());
        let after = self.put_image(before, after)?;
        Ok(image_outcome(after, upload.map(|state| state.upload)))
    }

    /// Returns the image, or rejects the command if the image is not at version `expected`.
    pub(super) fn require_image_at_version(
        &self,
        id: ImageId,
        expected: Version,
    ) -> Decision<Arc<Image>> {
        let image = self.require_image(id)?;
        check_expected_version(Some(expected), image.version)?;
        Ok(image)
    }

    /// Deletes an image. Its upload record, if any, is kept so that the uploaded bytes can still be found and removed.
    pub(super) fn delete_image(&mut self, id: ImageId, expected: Option<Version>) -> Decision {
        // An image in `pending_delete` is deleted only if the command names its version. Clients never see that
        // version, so they cannot end the retention period early.
        let due = |image: &Arc<Image>| image.is_deleted() && Some(image.version) == expected;
        let image = match self.view.image(id)?.filter(due) {
            Some(image) => image,
            None => self.require_deletable_image(id, expected)?,
        };
        self.check_status_transition(image.status, Status::Deleted)?;
        for location in &image.locations {
            self.queue_location_deletion(id, location)?;
        }
        self.update_image_usage(Some(&image), None)?;
        if let Some(staged) = image.import.as_ref().and_then(|i| i.staged.as_ref()) {
            self.queue_location_deletion(id, &staged.location)?;
        }
        let live = image_bytes_against_quota(&image);
        let reserved = staged_quota_bytes(&image);
        if live > 0 || reserved > 0 {
            self.update_usage(image.attributes.owner.as_deref(), |usage| {
                usage.live = usage.live.saturating_sub(live);
                usage.reserved = usage.reserved.saturating_sub(reserved);
            })?;
        }
        self.counters.images = self.counters.images.saturating_sub(1);
        let members = self.view.members(image.row)?;
        let at = self.now;
        self.changes
            .push(Change::RemoveImage { image, members, at });
        Ok(Outcome::Done)
    }

    /// Returns the image if it is not protected and is at the expected version, if one is given.
    fn require_deletable_image(
        &self,
        id: ImageId,
        expected: Option<Version>,
    ) -> Decision<Arc<Image>> {
        let image = self.require_image(id)?;
        check_expected_version(expected, image.version)?;
        if image.attributes.protected {
            Err(Rejection::Protected.into())
        } else {
            Ok(image)
        }
    }

    /// Moves an active image to `pending_delete`, and deletes any other image immediately. An image without data has
    /// nothing to keep, and a deactivated one would be restored as active.
    pub(super) fn delay_delete(&mut self, id: ImageId, expected: Option<Version>) -> Decision {
        let before = self.require_deletable_image(id, expected)?;
        if before.status != Status::Active {
            return self.delete_image(id, expected);
        }
        self.change_status(before, Status::PendingDelete)?;
        Ok(Outcome::Done)
    }

    pub(super) fn restore_image(&mut self, id: ImageId) -> Decision {
        let deleted = self.view.image(id)?.filter(|image| image.is_deleted());
        let before = deleted.ok_or(Rejection::ImageNotFound)?;
        self.change_status(before, Status::Active)?;
        Ok(Outcome::Done)
    }

    /// Changes only the status of an image, and updates what the image counts against its owner's quota.
    fn change_status(&mut self, before: Arc<Image>, to: Status) -> Decision<Arc<Image>> {
        self.check_status_transition(before.status, to)?;
        let after = Image {
            status: to,
            ..Image::clone(&before)
        };
        let owner = before.attributes.owner.as_deref();
        self.update_storage_usage(&before, owner, image_bytes_against_quota(&after))?;
        self.put_image(before, after)
    }

    pub(super) fn set_status(&mut self, id: ImageId, to: Status) -> Decision {
        let before = self.require_image(id)?;
        let from = before.status;
        let has_data = |status| matches!(status, Status::Active | Status::Deactivated);
        if !has_data(from) || !has_data(to) {
            return Err(Rejection::ForbiddenMove { from, to }.into());
        }
        if from == to {
            return Ok(Outcome::Image(before));
        }
        self.change_status(before, to).map(Outcome::Image)
    }

    pub(super) fn add_tag(&mut self, id: ImageId, tag: &str, quota: Option<u64>) -> Decision {
        let before = self.require_image(id)?;
        if before.attributes.tags.contains(tag) {
            return Ok(Outcome::Done);
        }
        let count = before.attributes.tags.len() as u64 + 1;
        check_count_limit(CountedThing::Tag, count, quota)?;
        let mut after = Image::clone(&before);
        after.attributes.tags.insert(tag.to_owned());
        self.put_image(before, after)?;
        Ok(Outcome::Done)
    }

    pub(super) fn remove_tag(&mut self, id: ImageId, tag: &str) -> Decision {
        let before = self.require_image(id)?;
        let mut after = Image::clone(&before);
        if !after.attributes.tags.remove(tag) {
            return Err(Rejection::TagNotFound.into());
        }
        self.put_image(before, after)?;
        Ok(Outcome::Done)
    }

    /// Rejects a status transition that is not allowed.
    pub(super) fn check_status_transition(&self, from: Status, to: Status) -> Decision<()> {
        if from.may_become(to) {
            Ok(())
        } else {
            Err(Rejection::ForbiddenMove { from, to }.into())
        }
    }
}

/// Rejects a change of disk or container format that the image's status does not allow.
pub(super) fn check_format_change_allowed(before: &Image, attributes: &Attributes) -> Decision<()> {
    let frozen = |old: &Option<String>, new: &Option<String>| {
        old != new && !before.status.takes_format(old.is_some())
    };
    let old = &before.attributes;
    if frozen(&old.disk_format, &attributes.disk_format)
        || frozen(&old.container_format, &attributes.container_format)
    {
        Err(Rejection::FormatsFrozen.into())
    } else {
        Ok(())
    }
}
