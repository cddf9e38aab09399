//! Brings one image at a remote site in line with the current state of the registry.

use std::{sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_client::{
    Record,
    replicate::{copier::Copier, plan::CopyConflict, report::Outcome, retry::RunOptions},
    transfer::TransferError,
};
use glimpse_config::SiteConfig;
use glimpse_data::services::Services;
use glimpse_model::image::{Image, Member};
use glimpse_registry::lost_changes;
use serde_json::json;
use tokio::sync::Mutex;

use super::{
    decide::{LocalState, SyncAction, decide_site_sync_action, was_replicated_from_here},
    ledger::{Entry, SiteLedger},
    local::{LocalSource, build_image_record},
    survey::compute_local_sync_state,
};

/// Options that make the copier try only once, because the worker does its own retries and backoff.
const SINGLE_ATTEMPT: RunOptions = RunOptions {
    is_dry_run: false,
    retry_for: Duration::ZERO,
    on_retry: |_| {},
};

/// Part of the message with which Glimpse and Glance refuse to delete a deactivated image that they would retain.
const DEACTIVATED_REFUSAL: &str = "from deactivated to pending_delete";

/// The reason why an image could not be synchronized.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyncError {
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    #[error("{0}")]
    Site(String),
}

fn site_error(cause: impl ToString) -> SyncError {
    SyncError::Site(cause.to_string())
}

impl From<TransferError> for SyncError {
    fn from(error: TransferError) -> Self {
        Self::Site(error.cause())
    }
}

pub(super) struct ImageSync<'a> {
    pub(super) services: &'a Arc<Services>,
    pub(super) site: &'a SiteConfig,
    pub(super) copier: &'a Copier,
    /// Serializes writes to the ledger, the registry's list of this cluster's images at the remote site.
    pub(super) ledger_lock: Mutex<()>,
}

impl ImageSync<'_> {
    /// Synchronizes one image. Returns true if anything was changed at the site.
    pub(super) async fn sync_image(&self, id: ImageId) -> Result<bool, SyncError> {
        let view = self.services.registry.read().await?;
        let image = view.image(id)?;
        let entry = SiteLedger(&self.site.name).entry(&view, id)?;
        let now = self.services.registry.clock();
        let (local, members) = match &image {
            Some(image) => compute_local_sync_state(self.services, self.site, &view, image, now)?,
            None if lost_changes::keeps_data(&view, id)? => (LocalState::Unsettled, None),
            None => (LocalState::Gone, None),
        };
        drop(view);
        match (decide_site_sync_action(local, entry.as_ref()), local, image) {
            (Some(SyncAction::Delete), ..) => {
                self.delete_at_remote_site(id, entry.unwrap_or_default())
                    .await
            }
            (Some(_), LocalState::Settled { state, .. }, Some(image)) => {
                self.copy_or_update(&image, members, state, entry.unwrap_or_default())
                    .await
            }
            _ => Ok(false),
        }
    }

    async fn copy_or_update(
        &self,
        image: &Arc<Image>,
        members: Option<Vec<Member>>,
        state: u64,
        before: Entry,
    ) -> Result<bool, SyncError> {
        let id = image.id;
        let target = &self.copier.target;
        let wanted = build_image_record(image, members);
        let remote = target.show_image(id).await?;

        let has_its_data = remote
            .as_ref()
            .is_some_and(|remote| remote.has_data_of(&wanted));
        if remote.as_ref().is_some_and(Record::has_data) && !has_its_data {
            return Err(site_error(CopyConflict::DataDiffers));
        }
        if remote.is_none() && before.agreed.is_some() && !before.is_ours {
            // Someone else created the image at the site, and it is now deleted there. It may have been replicated from
            // there to here, with its deletion still to follow, so do not copy it back.
            let cause = "the image was deleted at the site and was not created there by this cloud, so it is not \
                copied again";
            return Err(site_error(cause));
        }

        let mut entry = Entry {
            is_ours: before.is_ours || remote.is_none() || self.site.adopt && has_its_data,
            size: image.size,
            checksum: image.checksum.clone(),
            agreed: before.agreed,
        };
        let mut has_changed = false;
        if entry.is_ours {
            // Write the ledger entry before copying, or a crash could leave an untracked image at the site.
            self.save_replication_record(id, Some(entry.clone()))
                .await?;
            let source = LocalSource::new(self.services, image);
            let line = self
                .copier
                .sync_image(&source, &wanted, remote, SINGLE_ATTEMPT)
                .await;
            if matches!(line.result, Outcome::Conflict | Outcome::Failed) {
                return Err(SyncError::Site(line.detail));
            }
            has_changed = line.result != Outcome::Equal;
            if image.checksum.is_none() {
                // The data was never hashed locally, so record the site's size and checksum.
                let remote = target.show_image(id).await?;
                entry.size = remote.as_ref().and_then(Record::size);
                entry.checksum =
                    remote.and_then(|remote| Some(remote.text("checksum")?.to_owned()));
            }
        } else if !has_its_data {
            return Err(site_error(
                "the image was created at the site by someone else and has no data",
            ));
        }

        entry.agreed = Some(state);
        self.save_replication_record(id, Some(entry)).await?;
        Ok(has_changed)
    }

    async fn delete_at_remote_site(&self, id: ImageId, entry: Entry) -> Result<bool, SyncError> {
        let site = &self.site.name;
        let target = &self.copier.target;
        let shown = target.show_image(id).await?;
        let mut remote = if entry.is_ours { shown } else { None };
        // Cancel an interrupted upload, which would otherwise wait a day for its remaining data.
        let is_saving = remote.as_ref().map(Record::status) == Some("saving");
        if is_saving && target.cancel_resumable(id).await? {
            remote = target.show_image(id).await?;
        }
        let is_deleted = match remote {
            None => false,
            Some(remote) if !remote.is_settled() => {
                let conflict = CopyConflict::InTransition(remote.status().to_owned());
                return Err(site_error(conflict));
            }
            Some(remote) if !was_replicated_from_here(&entry, &remote) => {
                tracing::warn!(image.id = %id, site, "kept a deleted image at a site because its data differs there");
                false
            }
            Some(remote) => {
                // The image must have been unprotected to be deleted here, but that change may not have reached the
                // site. If it has not, unprotect the image there first.
                if remote.image["protected"] == true {
                    let unprotect =
                        [json!({"op": "replace", "path": "/protected", "value": false})];
                    target.patch_image(id, &unprotect).await?;
                }
                self.delete_remote_image(id).await?;
                tracing::info!(image.id = %id, site, "replicated the deletion of an image to a site");
                true
            }
        };
        self.save_replication_record(id, None).await?;
        Ok(is_deleted)
    }

    /// Deletes an image at the site. A site that retains deleted images refuses that for a deactivated one, which is
    /// then made private and reactivated first.
    async fn delete_remote_image(&self, id: ImageId) -> Result<(), TransferError> {
        let target = &self.copier.target;
        match target.delete_image(id).await {
            Err(TransferError::Refused(cause)) if cause.contains(DEACTIVATED_REFUSAL) => {}
            result => return result,
        }

        let make_private = [json!({"op": "replace", "path": "/visibility", "value": "private"})];
        target.patch_image(id, &make_private).await?;
        target.run_image_action(id, "reactivate").await?;
        target.delete_image(id).await
    }

    async fn save_replication_record(
        &self,
        id: ImageId,
        entry: Option<Entry>,
    ) -> Result<(), SyncError> {
        let _guard = self.ledger_lock.lock().await;
        let ledger = SiteLedger(&self.site.name);
        Ok(ledger.set(&self.services.registry, id, entry).await?)
    }
}
