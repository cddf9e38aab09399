//! Audits each owner's usage counters against the totals of its images, uploads and tasks.

use std::collections::BTreeMap;

use glimpse_model::image::Image;
use glimpse_replication::Fault;

use super::{Audit, Remedy, manual_remedy};
use crate::{
    encoding::decode_table_value,
    tables::{self, UploadState, Usage},
    task::Task,
    upkeep::UpkeepCommand,
};

type Owner = Option<String>;

/// The batch of owners whose usage is being added up: the first `Terms::max_owners` in sort order, starting at `from`.
#[derive(Default)]
pub(super) struct Owners {
    pub(super) from: Owner,
    /// The first owner that did not fit in this batch.
    until: Option<Owner>,
    sums: BTreeMap<Owner, Sums>,
}

#[derive(Default)]
struct Sums {
    counted: Usage,
    actual: Usage,
}

impl Audit {
    fn update_owner_usage_sums(&mut self, owner: &Owner, add: impl FnOnce(&mut Sums)) {
        let Owners { from, until, sums } = &mut self.owners;
        if *owner < *from || until.as_ref().is_some_and(|until| owner >= until) {
            return;
        }
        add(sums.entry(owner.clone()).or_default());
        if sums.len() > self.terms.max_owners.max(1) {
            *until = sums.pop_last().map(|(owner, _)| owner);
        }
    }

    pub(super) fn add_image_usage(&mut self, _: &[u8], value: &[u8]) -> Result<(), Fault> {
        let image: Image = decode_table_value(tables::RECORDS.read_context, value)?;
        self.update_owner_usage_sums(&image.attributes.owner, |sums| {
            sums.actual.add_image(&image)
        });
        Ok(())
    }

    pub(super) fn add_upload_usage(&mut self, _: &[u8], value: &[u8]) -> Result<(), Fault> {
        let state: UploadState = decode_table_value(tables::UPLOADS.read_context, value)?;
        self.update_owner_usage_sums(&state.owner, |sums| sums.actual.add_upload(&state.upload));
        Ok(())
    }

    pub(super) fn add_task_usage(&mut self, _: &[u8], value: &[u8]) -> Result<(), Fault> {
        let task: Task = decode_table_value(tables::TASKS.read_context, value)?;
        if task.is_ours_to_do() {
            self.update_owner_usage_sums(&task.run.owner, |sums| sums.actual.add_task(&task));
        }
        Ok(())
    }

    pub(super) fn load_stored_usage(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let counted = decode_table_value(tables::USAGE.read_context, value)?;
        let name = key.get(1..).map(String::from_utf8_lossy);
        self.update_owner_usage_sums(&name.map(String::from), |sums| sums.counted = counted);
        Ok(())
    }

    /// Reports each owner in the current batch whose stored usage counters differ from the recomputed ones. Returns
    /// true if more owners remain.
    pub(super) fn report_usage_mismatches(&mut self) -> bool {
        let Owners { until, sums, .. } = std::mem::take(&mut self.owners);
        let most = self.terms.max_recount;
        for (owner, Sums { counted, actual }) in sums {
            if counted == actual {
                continue;
            }
            let subject = format!("usage of {}", owner.as_deref().unwrap_or("no owner"));
            let remedy = if actual.images <= most {
                Remedy::Command(UpkeepCommand::RecountUsage { owner, most })
            } else {
                manual_remedy(
                    "raise workers.registry_auditor.max_recount above the owner's number of images",
                )
            };
            let wrong = format!("found {counted:?}, expected {actual:?}");
            self.add_finding(&subject, wrong, remedy);
        }
        let Some(next) = until else {
            return false;
        };
        self.owners.from = next;
        true
    }
}
