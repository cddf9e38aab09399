//! The purger removes what deleted images leave behind outside the stores and caches.
//!
//! It deletes their encryption keys if the delete request could not, and frees their IDs if the operator has enabled
//! that.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_config::PurgerConfig;
use glimpse_data::{key_deletion::Debt, services::Services};
use glimpse_registry::{
    Error, View,
    image::{ImageId, Timestamp},
    outcome::Rejection,
    upkeep::UpkeepCommand,
};
use tokio::time::{Instant, sleep};

use crate::{Finding, Pace, Progress, Report, Retries, StepError, Work, Worker, framework::notes};

/// What to do with a pending key deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The image's deletion may still be in progress, or may be undone.
    Wait,
    /// The image's deletion failed or the image was restored, so the key must be kept.
    Void,
    Pay,
    GiveUp,
}

/// The state of the image whose key is pending deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The image still exists, although its deletion was requested at this time.
    Alive(Timestamp),
    /// The image is soft-deleted and can be restored.
    Kept,
    /// The image was permanently deleted at this time.
    Gone(Timestamp),
}

impl State {
    fn of(view: &View, image: ImageId, debt: &Debt) -> Result<Self, Error> {
        Ok(match view.image(image)? {
            Some(image) if image.is_deleted() => Self::Kept,
            Some(_) => Self::Alive(debt.since),
            None => Self::Gone(view.deleted_at(image)?.unwrap_or(debt.since)),
        })
    }
}

fn fate(state: State, now: Timestamp, config: &PurgerConfig) -> Fate {
    match state {
        State::Kept => Fate::Wait,
        State::Alive(since) if now.since(since) < config.delete_patience => Fate::Wait,
        State::Alive(_) => Fate::Void,
        State::Gone(since) if now.since(since) < config.secret_patience => Fate::Pay,
        State::Gone(_) => Fate::GiveUp,
    }
}

/// The worker that deletes the keys and frees the IDs of deleted images.
pub struct Purger {
    services: Arc<Services>,
    config: PurgerConfig,
    /// The pending key deletions that this node is responsible for.
    debts: BTreeMap<ImageId, Debt>,
    /// The reason why each key has not been deleted yet.
    causes: BTreeMap<ImageId, String>,
    retries: Retries<ImageId>,
    next_pass: Instant,
    /// The last ID processed by the current pass.
    after: Option<ImageId>,
    /// The number of IDs that a dry run would have freed.
    spared: u64,
    done: Report,
}

impl Purger {
    /// Creates a purger whose first pass is due immediately.
    pub fn from_services(services: Arc<Services>) -> Self {
        Self {
            config: services.config.workers.purger.clone(),
            debts: BTreeMap::new(),
            causes: BTreeMap::new(),
            retries: Retries::new(&services.config.workers),
            next_pass: Instant::now(),
            after: None,
            spared: 0,
            done: Report::default(),
            services,
        }
    }

    fn is_dry(&self) -> bool {
        notes::settings(&self.services.registry, Self::NAME).dry_run
    }

    /// Loads the pending key deletions of this node and of nodes that have left the cluster. Those of restorable images
    /// are not due, and do not count as backlog.
    fn pick(&mut self) -> Result<(), Error> {
        let (registry, tokens) = (&self.services.registry, &self.services.key_manager.tokens);
        // Take a fresh view for each token, because a token is stored after its note is written.
        tokens.retain(|image| {
            !matches!(
                glimpse_data::key_deletion::debt(&registry.read_local(), image),
                Ok(None)
            )
        });
        let view = registry.read_local();
        let (cluster, mut debts) = (view.cluster()?, glimpse_data::key_deletion::debts(&view)?);
        let is_others =
            |node| node != registry.node() && cluster.live().any(|it| it.raft_id == node);
        debts.retain(|image, debt| !is_others(debt.node) && !tokens.is_in_use(*image));
        debts.retain(|image, debt| {
            match State::of(&view, *image, debt) {
                Ok(State::Kept) => return false,
                Ok(State::Alive(since) | State::Gone(since)) => debt.since = since,
                // The error is reported when this entry is processed.
                Err(_) => {}
            }
            true
        });
        let new = debts.keys().filter(|it| !self.debts.contains_key(it));
        self.done.found += new.count() as u64;
        self.retries.retain(|image| debts.contains_key(image));
        self.causes.retain(|image, _| debts.contains_key(image));
        self.debts = debts;
        Ok(())
    }

    /// Processes one pending key deletion. Returns true if one was due.
    async fn key(&mut self) -> Result<bool, Error> {
        self.pick()?;
        let due = self.debts.keys().find(|image| self.retries.is_due(image));
        let Some(image) = due.copied().filter(|_| !self.is_dry()) else {
            return Ok(false);
        };
        let services = Arc::clone(&self.services);
        let (view, now) = (services.registry.read().await?, services.registry.clock());
        let Some(debt) = glimpse_data::key_deletion::debt(&view, image)? else {
            return Ok(true);
        };
        if services.key_manager.tokens.is_in_use(image) {
            return Ok(true);
        }
        let state = State::of(&view, image, &debt)?;
        drop(view);
        let outcome = match fate(state, now, &self.config) {
            Fate::Wait => Err("its image is not deleted yet".to_owned()),
            Fate::Void => Ok(()),
            Fate::Pay => {
                let paid = debt.pay(&services, image).await;
                self.done.healed += u64::from(paid.is_ok());
                paid.map_err(|error| error.to_string())
            }
            Fate::GiveUp => {
                tracing::error!(image.id = %image, secret = debt.secret, "the encryption key of a deleted image is given up");
                services.metrics.purger_left_keys.inc();
                Ok(())
            }
        };
        match outcome {
            Ok(()) => glimpse_data::key_deletion::strike(&services, image)
                .await
                .map(|()| true),
            Err(cause) => {
                let is_put_off = self.retries.failed(image, &cause);
                self.causes.insert(image, cause);
                Ok(is_put_off)
            }
        }
    }

    /// Frees a batch of IDs, and returns true if there are more to examine. Any node may do this, because the registry
    /// decides on each ID.
    async fn ids(&mut self) -> Result<bool, Error> {
        let (registry, keep) = (self.services.registry.clone(), self.config.keep_ids);
        if keep.is_zero() || Instant::now() < self.next_pass {
            return Ok(false);
        }
        let before = registry.clock().minus(keep);
        let batch = self.services.config.workers.reaper.batch;
        let seen = registry
            .read_local()
            .tombstones(self.after, batch, before)?;
        let ids = Vec::from_iter(seen.iter().filter(|(_, may)| *may).map(|(id, _)| *id));
        let count = ids.len() as u64;
        if self.after.is_none() {
            self.spared = 0;
        }
        self.done.found += count;
        if self.is_dry() {
            self.spared += count;
        } else if count > 0 {
            match registry.upkeep(UpkeepCommand::Purge { ids, before }).await {
                Ok(()) => self.done.healed += count,
                Err(Error::Rejected(Rejection::NodeTooOld)) => {}
                Err(error) => return Err(error),
            }
        }
        self.after = seen.last().map(|(id, _)| *id);
        if self.after.is_none() {
            self.next_pass = Instant::now() + self.config.interval;
            self.done.passes += 1;
            self.done.last_pass = Some(registry.clock());
        }
        Ok(self.after.is_some())
    }
}

impl Worker for Purger {
    const NAME: &'static str = "purger";
    /// A cancelled step is simply repeated later.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let (key, ids) = (self.key().await, self.ids().await);
        Ok(match key? | ids? {
            true => Progress::Did(Work { bytes: 0, items: 1 }),
            false => Progress::Idle,
        })
    }

    async fn wait(&mut self) {
        sleep(self.services.config.workers.reaper.interval).await;
    }

    fn hurry(&mut self) {
        self.next_pass = Instant::now();
        self.retries.hurry();
    }

    fn pace(&self) -> Pace {
        Pace {
            items_per_second: Some(self.config.steps_per_second),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        let left = self.next_pass.saturating_duration_since(Instant::now());
        let next_pass = self.services.registry.clock().plus(left);
        let ids = (self.spared > 0).then(|| {
            let wrong = format!("{} are older than keep_ids", self.spared);
            Finding::new("ids of deleted images", wrong, "the purger frees them")
        });
        let keys = self.debts.iter().map(|(image, Debt { secret, .. })| {
            let cause = self.causes.get(image).map_or("not tried", String::as_str);
            Finding::new(
                format!("encryption key of image {image}"),
                format!("it is not deleted: {cause}"),
                format!("the purger tries again; if it is refused, have its owner delete secret {secret}"),
            )
        });
        let findings = ids.into_iter().chain(keys).take(Report::MOST_FINDINGS);
        Report {
            next_pass: (!self.config.keep_ids.is_zero()).then_some(next_pass),
            quarantined: self.retries.quarantined().count() as u64,
            cursor: self.after.map(|id| id.to_string()),
            backlog: self.debts.len() as u64,
            backlog_since: self.debts.values().map(|debt| debt.since).min(),
            findings: findings.collect(),
            ..self.done.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_key_goes_only_after_its_image_and_no_debt_stays_for_ever() {
        let config = PurgerConfig::default();
        let now = Timestamp(1 << 50);
        let ago = |time: Duration| now.minus(time);
        for (state, expected) in [
            (State::Alive(ago(Duration::ZERO)), Fate::Wait),
            (State::Alive(ago(config.delete_patience)), Fate::Void),
            (State::Alive(ago(config.secret_patience)), Fate::Void),
            (State::Kept, Fate::Wait),
            (State::Gone(ago(Duration::ZERO)), Fate::Pay),
            (State::Gone(ago(config.delete_patience)), Fate::Pay),
            (State::Gone(ago(config.secret_patience)), Fate::GiveUp),
        ] {
            assert_eq!(fate(state, now, &config), expected, "{state:?}");
        }
    }
}
