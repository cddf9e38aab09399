//! Applies the upload commands (begin, extend, finish and abort) and enforces the owner's storage quota.
//!
//! An upload cannot finish once state machine time has passed the end of its lease. The uploading process can still
//! renew the lease, so a clock jump, such as after a host was suspended, does not kill a live upload. A worker that
//! finds an expired lease must therefore revoke it (`CondemnUpload`) before deleting the data. Whichever of renewal and
//! revocation is applied first wins, and a revoked upload can only be aborted.
//!
//! The upload of a deleted image keeps its record and its reservation until it is aborted, because its bytes are in the
//! store until then.

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::REVOKED_LEASE;
use glimpse_model::{
    image::{Image, Upload, UploadId},
    import::{STAGE_HOST, STAGING, Staged},
    status::Status,
};

use super::{
    Change, CommandContext, Decision, StateView, UploadState, image_outcome,
    tasks::{add_image_location, staged_quota_bytes},
};
use crate::{
    command::UploadedData,
    outcome::{Outcome, Rejection},
};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn begin_upload(
        &mut self,
        id: ImageId,
        upload: Upload,
        quota: Option<u64>,
    ) -> Decision {
        let before = self.require_image(id)?;
        let staging = upload.store == STAGING;
        let to = if staging {
            Status::Uploading
        } else {
            Status::Saving
        };
        if before.status != Status::Queued {
            let from = before.status;
            return Err(Rejection::ForbiddenMove { from, to }.into());
        }
        self.check_status_transition(before.status, to)?;

        let attributes = &before.attributes;
        let unset = attributes.disk_format.is_none() || attributes.container_format.is_none();
        // Staged data is validated at import, so its formats are not needed yet.
        if unset && !staging {
            return Err(Rejection::FormatsUnset.into());
        }

        let owner = attributes.owner.clone();
        self.check_storage_quota(owner.as_deref(), 0, upload.reserved, quota)?;
        self.change_upload_reservation(owner.as_deref(), &upload, 0, upload.reserved)?;
        let state = UploadState {
            upload: upload.clone(),
            owner,
        };
        self.changes.push(Change::PutUpload(id, state));

        // Drop the location that a failed request to add a location may have left, and release its quota.
        self.update_storage_usage(&before, before.attributes.owner.as_deref(), 0)?;
        let after = Image {
            status: to,
            locations: Vec::new(),
            ..Image::clone(&before)
        };
        let after = self.put_image(before, after)?;
        Ok(image_outcome(after, Some(upload)))
    }

    /// Renews an upload's lease and raises its reservation. The image record is not modified, because leases are not
    /// visible to clients.
    pub(super) fn extend_upload(
        &mut self,
        id: ImageId,
        upload: UploadId,
        reserve: u64,
        quota: Option<u64>,
        lease_until: Timestamp,
    ) -> Decision {
        let mut state = self.require_upload(id, upload)?;
        if state.upload.is_revoked() || self.view.image(id)?.is_none() {
            return Err(Rejection::UploadLost.into());
        }
        let previous = state.upload.reserved;
        let reserved = previous.max(reserve);
        // Check the quota only when the reservation grows, so that a lowered quota does not block a lease renewal.
        if reserved > previous {
            self.check_storage_quota(state.owner.as_deref(), previous, reserved, quota)?;
        }
        self.change_upload_reservation(state.owner.as_deref(), &state.upload, previous, reserved)?;
        state.upload.reserved = reserved;
        state.upload.lease_until = state.upload.lease_until.max(lease_until);
        self.changes.push(Change::PutUpload(id, state));
        Ok(Outcome::Done)
    }

    pub(super) fn finish_upload(
        &mut self,
        id: ImageId,
        upload: UploadId,
        data: &UploadedData,
        quota: Option<u64>,
    ) -> Decision {
        // `Registry::adopt_staged_data` sends a node's ID, whereas the IDs of uploads use all 128 bits.
        if self.view.is_database()
            && data.location.store == STAGING
            && let Ok(node) = u64::try_from(upload.0)
            && self.view.upload(id)?.is_none()
        {
            return self.adopt_staged_data(id, node, data);
        }

        let state = self.require_upload(id, upload)?;
        if self.now > state.upload.lease_until {
            return Err(Rejection::UploadLost.into());
        }
        let before = self.view.image(id)?.ok_or(Rejection::UploadLost)?;
        if data.location.store == STAGING {
            return self.finish_staging(before, &state, data, quota);
        }
        self.check_status_transition(before.status, Status::Active)?;
        let reserved = state.upload.reserved;
        self.check_storage_quota(state.owner.as_deref(), reserved, data.size, quota)?;
        self.update_usage(state.owner.as_deref(), |usage| {
            usage.reserved = usage.reserved.saturating_sub(reserved);
            usage.live = usage.live.saturating_add(data.size);
        })?;
        self.changes.push(Change::RemoveUpload(id));
        let mut after = Image::clone(&before);
        after.status = Status::Active;
        after.locations.clear();
        add_image_location(&mut after, data);
        self.put_image(before, after).map(Outcome::Image)
    }

    /// Completes an upload to staging. The image stays `uploading`, and the staged bytes stay reserved.
    fn finish_staging(
        &mut self,
        before: Arc<Image>,
        state: &UploadState,
        data: &UploadedData,
        quota: Option<u64>,
    ) -> Decision {
        let (reserved, owner) = (state.upload.reserved, state.owner.as_deref());
        self.check_storage_quota(owner, reserved, data.size, quota)?;
        self.change_reserved_quota_bytes(owner, reserved, data.size)?;
        self.update_usage(owner, |usage| {
            // Stop counting the upload's reservation as staged: from now on, the image's size is counted instead.
            usage.staged = usage.staged.saturating_sub(reserved);
        })?;
        self.changes.push(Change::RemoveUpload(before.id));
        let mut after = Image::clone(&before);
        after.size = Some(data.size);
        after.import.get_or_insert_default().staged = Some(Staged {
            node: state.upload.node,
            location: data.location.clone(),
            manifest: data.manifest,
        });
        self.put_image(before, after).map(Outcome::Image)
    }

    /// Records that `node` has the data that Glance staged.
    fn adopt_staged_data(&mut self, id: ImageId, node: u64, data: &UploadedData) -> Decision {
        let before = self.view.image(id)?.ok_or(Rejection::UploadLost)?;
        if !before.is_staged_by_glance() || before.size != Some(data.size) {
            return Err(Rejection::UploadLost.into());
        }

        let mut after = Image::clone(&before);
        after.attributes.properties.remove(STAGE_HOST);
        after.import.get_or_insert_default().staged = Some(Staged {
            node,
            location: data.location.clone(),
            manifest: data.manifest,
        });
        self.change_reserved_quota_bytes(
            before.attributes.owner.as_deref(),
            0,
            staged_quota_bytes(&after),
        )?;
        self.put_image(before, after).map(Outcome::Image)
    }

    /// Revokes an upload's lease so that the upload can never finish. Rejected if the lease now expires later than
    /// `seen`, the expiry that the proposer observed.
    pub(super) fn revoke_upload(
        &mut self,
        id: ImageId,
        upload: UploadId,
        seen: Timestamp,
    ) -> Decision {
        let mut state = self.require_upload(id, upload)?;
        if !state.upload.is_revoked() {
            if state.upload.lease_until > seen {
                return Err(Rejection::UploadAlive.into());
            }
            state.upload.lease_until = REVOKED_LEASE;
            self.changes.push(Change::PutUpload(id, state));
        }
        Ok(Outcome::Done)
    }

    pub(super) fn abort_upload(&mut self, id: ImageId, upload: UploadId) -> Decision {
        let state = self.require_upload(id, upload)?;
        let reserved = state.upload.reserved;
        self.change_upload_reservation(state.owner.as_deref(), &state.upload, reserved, 0)?;
        self.changes.push(Change::RemoveUpload(id));
        if let Some(before) = self.view.image(id)? {
            self.check_status_transition(before.status, Status::Queued)?;
            let after = Image {
                status: Status::Queued,
                size: None,
                virtual_size: None,
                ..Image::clone(&before)
            };
            self.put_image(before, after)?;
        }
        Ok(Outcome::Done)
    }

    /// Changes an upload's reservation in its owner's usage. For an upload to staging, the bytes also count as staged.
    fn change_upload_reservation(
        &mut self,
        owner: Option<&str>,
        upload: &Upload,
        from: u64,
        to: u64,
    ) -> Decision<()> {
        self.update_usage(owner, |usage| {
            let moved = |bytes: u64| bytes.saturating_sub(from).saturating_add(to);
            usage.reserved = moved(usage.reserved);
            if upload.store == STAGING {
                usage.staged = moved(usage.staged);
            }
        })
    }

    /// Returns the image's upload if it has the given upload id.
    fn require_upload(&self, id: ImageId, upload: UploadId) -> Decision<UploadState> {
        match self.view.upload(id)? {
            Some(state) if state.upload.id == upload => Ok(state),
            Some(_) | None => Err(Rejection::UploadLost.into()),
        }
    }
}
