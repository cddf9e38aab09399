//! The purger removes what deleted images leave behind outside the stores and caches.
//!
//! It deletes their encryption keys if the delete request could not, and frees their IDs if the operator has enabled
//! that.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::PurgerConfig;
use glimpse_data::{
    records::key_deletion::{self, PendingKeyDeletion},
    services::Services,
};
use glimpse_registry::{Error, View, upkeep::UpkeepCommand};
use tokio::time::sleep;

use crate::{
    Finding, Progress, RateLimit, Report, RetryTable, StepError, Work, Worker,
    framework::{notes, pass_schedule::PassSchedule},
};

/// What to do about an encryption key whose deletion is pending because its image was to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyAction {
    /// Keep the key for now, because the image's deletion may still be in progress, or may be undone.
    Wait,
    /// The image's deletion failed or the image was restored, so the key must be kept.
    Cancel,
    Delete,
    GiveUp,
}

/// The state of the image whose key is pending deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImageState {
    /// The image still exists, although its deletion was requested at this time.
    Alive(Timestamp),
    /// The image is soft-deleted and can be restored.
    SoftDeleted,
    /// The image was permanently deleted at this time.
    Gone(Timestamp),
}

impl ImageState {
    fn load(view: &View, image: ImageId, deletion: &PendingKeyDeletion) -> Result<Self, Error> {
        Ok(match view.image(image)? {
            Some(image) if image.is_deleted() => Self::SoftDeleted,
            Some(_) => Self::Alive(deletion.since),
            None => Self::Gone(view.deleted_at(image)?.unwrap_or(deletion.since)),
        })
    }
}

fn decide_key_deletion(state: ImageState, now: Timestamp, config: &PurgerConfig) -> KeyAction {
    match state {
        ImageState::SoftDeleted => KeyAction::Wait,
        ImageState::Alive(since) if now.since(since) < config.image_delete_timeout => {
            KeyAction::Wait
        }
        ImageState::Alive(_) => KeyAction::Cancel,
        ImageState::Gone(since) if now.since(since) < config.secret_retry_timeout => {
            KeyAction::Delete
        }
        ImageState::Gone(_) => KeyAction::GiveUp,
    }
}

/// The worker that deletes the keys and frees the IDs of deleted images.
pub struct Purger {
    services: Arc<Services>,
    config: PurgerConfig,
    /// The pending deletions of encryption keys that this node is responsible for, by image.
    pending_deletions: BTreeMap<ImageId, PendingKeyDeletion>,
    /// The reason why each image's encryption key has not been deleted yet.
    causes: BTreeMap<ImageId, String>,
    retries: RetryTable<ImageId>,
    schedule: PassSchedule,
    /// The last ID that the current pass over the IDs of deleted images has examined.
    after: Option<ImageId>,
    /// The number of IDs of deleted images that a dry run would have freed for reuse.
    would_free: u64,
    found: u64,
    healed: u64,
}

impl Purger {
    /// Creates a purger whose first pass over the IDs of deleted images is due immediately.
    pub fn from_services(services: Arc<Services>) -> Self {
        Self {
            config: services.config.workers.purger.clone(),
            pending_deletions: BTreeMap::new(),
            causes: BTreeMap::new(),
            retries: RetryTable::new(&services.config.workers),
            schedule: PassSchedule::periodic_starting_now(services.config.workers.purger.interval),
            after: None,
            would_free: 0,
            found: 0,
            healed: 0,
            services,
        }
    }

    fn is_dry_run(&self) -> bool {
        notes::settings(&self.services.registry, Self::NAME).dry_run
    }

    /// Loads the pending key deletions of this node and of nodes that have left the cluster. Skips the keys of
    /// soft-deleted images, which may still be restored, so that they do not count as backlog.
    fn load_pending_key_deletions(&mut self) -> Result<(), Error> {
        let registry = &self.services.registry;
        let tokens = &self.services.key_manager.tokens;
        // Drop the saved auth tokens whose key deletion is no longer pending. A token is saved after its deletion is
        // recorded, so read the registry anew for each token: an older view could make a new token look unneeded.
        tokens.retain(|image| {
            let pending = key_deletion::pending_key_deletion(&registry.read_local(), image);
            !matches!(pending, Ok(None))
        });
        let view = registry.read_local();
        let cluster = view.cluster()?;
        let mut deletions = key_deletion::pending_key_deletions(&view)?;
        let is_others =
            |node| node != registry.node() && cluster.live().any(|member| member.raft_id == node);
        deletions.retain(|image, deletion| !is_others(deletion.node) && !tokens.is_in_use(*image));
        deletions.retain(|image, deletion| {
            match ImageState::load(&view, *image, deletion) {
                Ok(ImageState::SoftDeleted) => return false,
                Ok(ImageState::Alive(since) | ImageState::Gone(since)) => deletion.since = since,
                // Keep the deletion in the list. `process_key_deletion` reads the state again and reports the error.
                Err(_) => {}
            }
            true
        });
        let new = deletions
            .keys()
            .filter(|key| !self.pending_deletions.contains_key(key));
        self.found += new.count() as u64;
        self.retries.retain(|image| deletions.contains_key(image));
        self.causes.retain(|image, _| deletions.contains_key(image));
        self.pending_deletions = deletions;
        Ok(())
    }

    /// Processes one pending key deletion. Returns true if one was due.
    async fn process_key_deletion(&mut self) -> Result<bool, Error> {
        self.load_pending_key_deletions()?;
        let mut images = self.pending_deletions.keys();
        let due = images.find(|image| self.retries.is_due(image));
        let Some(image) = due.copied() else {
            return Ok(false);
        };
        if self.is_dry_run() {
            return Ok(false);
        }

        let services = Arc::clone(&self.services);
        let view = services.registry.read().await?;
        let longest = self
            .config
            .secret_retry_timeout
            .max(self.config.image_delete_timeout);
        let now = services.registry.expiry_clock(longest);
        let Some(deletion) = key_deletion::pending_key_deletion(&view, image)? else {
            return Ok(true);
        };
        if services.key_manager.tokens.is_in_use(image) {
            return Ok(true);
        }
        let state = ImageState::load(&view, image, &deletion)?;
        drop(view);

        let outcome = match decide_key_deletion(state, now, &self.config) {
            KeyAction::Wait => Err("the image is not deleted yet".to_owned()),
            KeyAction::Cancel => Ok(()),
            KeyAction::Delete => {
                let deleted = deletion.delete_key(&services, image).await;
                self.healed += u64::from(deleted.is_ok());
                deleted.map_err(|error| error.to_string())
            }
            KeyAction::GiveUp => {
                tracing::error!(
                    image.id = %image,
                    secret = deletion.secret,
                    "gave up deleting the encryption key of a deleted image"
                );
                services.data.metrics.purger_left_keys.inc();
                Ok(())
            }
        };

        if let Err(cause) = outcome {
            let is_deferred = self.retries.record_failure(image, &cause);
            self.causes.insert(image, cause);
            return Ok(is_deferred);
        }
        key_deletion::remove_pending_deletion(&services, image).await?;
        Ok(true)
    }

    /// Frees a batch of deleted images' IDs for reuse, and returns true if there are more to examine. No lease is
    /// needed, because the registry itself checks whether each ID may be freed.
    async fn free_deleted_image_ids(&mut self) -> Result<bool, Error> {
        let registry = self.services.registry.clone();
        let keep = self.config.keep_ids;
        if keep.is_zero() || !self.schedule.is_interval_over() {
            return Ok(false);
        }
        let before = registry.expiry_clock(keep).minus(keep);
        let batch = self.services.config.workers.reaper.batch;
        let seen = registry
            .read_local()
            .tombstones(self.after, batch, before)?;
        let ids = Vec::from_iter(seen.iter().filter(|(_, may)| *may).map(|(id, _)| *id));
        let count = ids.len() as u64;
        if self.after.is_none() {
            self.would_free = 0;
        }
        self.found += count;
        if self.is_dry_run() {
            self.would_free += count;
        } else if count > 0 {
            registry
                .upkeep(UpkeepCommand::Purge { ids, before })
                .await?;
            self.healed += count;
        }
        self.after = seen.last().map(|(id, _)| *id);
        if self.after.is_none() {
            self.schedule.record_pass(registry.clock());
        }
        Ok(self.after.is_some())
    }
}

impl Worker for Purger {
    const NAME: &'static str = "purger";
    /// Shutdown may cancel a step, because the step is simply repeated later.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let key = self.process_key_deletion().await;
        let ids = self.free_deleted_image_ids().await;
        Ok(if key? | ids? {
            Progress::Did(Work { bytes: 0, items: 1 })
        } else {
            Progress::Idle
        })
    }

    async fn wait(&mut self) {
        sleep(self.services.config.workers.reaper.interval).await;
    }

    fn hurry(&mut self) {
        self.schedule.request_pass();
        self.retries.retry_all_now();
    }

    fn pace(&self) -> RateLimit {
        RateLimit::from_items_per_second(self.config.steps_per_second)
    }

    fn report(&self) -> Report {
        let passes = self.schedule.report(self.services.registry.clock());
        let ids = (self.would_free > 0).then(|| {
            let wrong = format!("{} are older than keep_ids", self.would_free);
            Finding::new("IDs of deleted images", wrong, "the purger would free them")
        });
        let keys = self.pending_deletions.iter().map(|(image, PendingKeyDeletion { secret, .. })| {
            let cause = self.causes.get(image).map_or("not attempted yet", String::as_str);
            Finding::new(
                format!("encryption key of image {image}"),
                format!("has not been deleted: {cause}"),
                format!("the purger retries; if the key manager refuses, ask the key's owner to delete secret \
                    {secret}"),
            )
        });
        let findings = ids.into_iter().chain(keys).take(Report::MOST_FINDINGS);
        Report {
            next_pass: if self.config.keep_ids.is_zero() {
                None
            } else {
                passes.next_pass
            },
            found: self.found,
            healed: self.healed,
            quarantined: self.retries.quarantined().count() as u64,
            cursor: self.after.map(|id| id.to_string()),
            backlog: self.pending_deletions.len() as u64,
            backlog_since: self
                .pending_deletions
                .values()
                .map(|deletion| deletion.since)
                .min(),
            findings: findings.collect(),
            ..passes
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn encryption_key_is_deleted_only_after_its_image() {
        let config = PurgerConfig::default();
        let now = Timestamp(1 << 50);
        let ago = |time: Duration| now.minus(time);
        for (state, expected) in [
            (ImageState::Alive(ago(Duration::ZERO)), KeyAction::Wait),
            (
                ImageState::Alive(ago(config.image_delete_timeout)),
                KeyAction::Cancel,
            ),
            (
                ImageState::Alive(ago(config.secret_retry_timeout)),
                KeyAction::Cancel,
            ),
            (ImageState::SoftDeleted, KeyAction::Wait),
            (ImageState::Gone(ago(Duration::ZERO)), KeyAction::Delete),
            (
                ImageState::Gone(ago(config.image_delete_timeout)),
                KeyAction::Delete,
            ),
            (
                ImageState::Gone(ago(config.secret_retry_timeout)),
                KeyAction::GiveUp,
            ),
        ] {
            assert_eq!(
                decide_key_deletion(state, now, &config),
                expected,
                "{state:?}"
            );
        }
    }
}
