//! Applies the repair and purge commands, and defines how images, uploads and tasks count toward an owner's usage.

use glimpse_model::{
    image::{Image, Upload},
    import::STAGING,
};

use super::{
    Change, CommandContext, Counters, Decision, StateView, Usage, image_bytes_against_quota,
    image_bytes_in_staging, is_task_transferring_data, tasks::staged_quota_bytes,
};
use crate::{moving::remains_of, outcome::Outcome, record::Key, task::Task, upkeep::UpkeepCommand};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_maintenance(&mut self, command: &UpkeepCommand) -> Decision {
        match command {
            UpkeepCommand::RecountUsage { owner, most } => {
                if let Some(usage) = self.view.recounted_usage(owner.as_deref(), *most)? {
                    self.changes.push(Change::PutUsage(owner.clone(), usage));
                }
            }
            UpkeepCommand::RecountTotals => {
                self.counters = Counters {
                    time: self.now,
                    ..self.view.recounted_totals()?
                };
            }

            UpkeepCommand::Reindex { row, stale } => {
                self.changes.push(Change::Reindex(*row, stale.clone()));
            }
            UpkeepCommand::Mend { table, key } => {
                self.changes.push(Change::Mend(*table, key.clone()));
            }

            UpkeepCommand::DropDuty(duty) => {
                let mut cluster = self.view.cluster()?;
                if cluster.duties.contains(duty) {
                    cluster.duties.retain(|other| other != duty);
                    self.changes.push(Change::PutCluster(cluster));
                }
            }
            UpkeepCommand::Purge { ids, before } => {
                for id in ids {
                    if self.view.may_purge(*id, *before)? {
                        self.changes.push(Change::RemoveTombstone(*id));
                        let remains = remains_of(&Key::Image(*id));
                        if self.view.has_note(&remains)? {
                            self.changes.push(Change::PutNote(remains, None));
                        }
                    }
                }
            }

            #[cfg(any(test, feature = "testing"))]
            UpkeepCommand::Miscount { owner, bytes } => {
                self.update_usage(owner.as_deref(), |usage| {
                    usage.live = usage.live.saturating_add(*bytes);
                })?;
            }
        }

        Ok(Outcome::Done)
    }
}

impl Usage {
    pub(crate) fn add_image(&mut self, image: &Image) {
        self.live = self.live.saturating_add(image_bytes_against_quota(image));
        self.reserved = self.reserved.saturating_add(staged_quota_bytes(image));
        if !image.is_deleted() {
            self.images += 1;
            self.transfers +=
                u64::from(image.status.transfers() || is_task_transferring_data(image));
            self.staged = self.staged.saturating_add(image_bytes_in_staging(image));
        }
    }

    pub(crate) fn add_upload(&mut self, upload: &Upload) {
        self.reserved = self.reserved.saturating_add(upload.reserved);
        if upload.store == STAGING {
            self.staged = self.staged.saturating_add(upload.reserved);
        }
    }

    pub(crate) const fn add_task(&mut self, task: &Task) {
        self.reserved = self.reserved.saturating_add(task.run.reserved);
    }
}
