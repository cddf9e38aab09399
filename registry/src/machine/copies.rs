//! Applies workers' changes to the copies of an image.
//!
//! Each change is conditional on the image version that the worker read. If two nodes each try to drop their own copy
//! because the other node has one, only one succeeds.

use std::sync::Arc;

use glimpse_model::{image::Image, status::Status};
use glimpse_replication::planted::is_planted;

use super::{
    Change, CommandContext, Decision, StateView, check_expected_version, image_bytes_against_quota,
};
use crate::{
    command::CopyCommand,
    outcome::{Outcome, Rejection},
};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_image_copy_command(&mut self, command: &CopyCommand) -> Decision {
        match command {
            CopyCommand::Set {
                id,
                expected,
                locations,
                discarded,
            } => {
                let before = if is_planted("copies change whatever the version") {
                    self.require_image(*id)?
                } else {
                    self.require_image_at_version(*id, *expected)?
                };
                let status = before.status;
                if !matches!(status, Status::Active | Status::Deactivated) {
                    let to = Status::Active;
                    return Err(Rejection::ForbiddenMove { from: status, to }.into());
                }
                // A running task may delete any object of this image in its target stores, including a new copy, so
                // allow no changes while it holds the lock.
                if before.locking_task_id().is_some() {
                    return Err(Rejection::ImportLocked.into());
                }
                if locations.is_empty() {
                    return Err(Rejection::LastLocation.into());
                }

                let after = Image {
                    locations: locations.clone(),
                    ..Image::clone(&before)
                };
                let owner = before.attributes.owner.as_deref();
                self.update_storage_usage(&before, owner, image_bytes_against_quota(&after))?;
                for copy in discarded {
                    self.queue_location_deletion(*id, copy)?;
                }
                self.put_image(before, after)?;
            }

            CopyCommand::SetKept {
                id,
                expected,
                locations,
                discarded,
            } => {
                let kept = self.view.image(*id)?.filter(|image| image.is_deleted());
                let before = kept.ok_or(Rejection::ImageNotFound)?;
                check_expected_version(Some(*expected), before.version)?;
                if locations.is_empty() {
                    return Err(Rejection::LastLocation.into());
                }

                for copy in discarded {
                    self.queue_location_deletion(*id, copy)?;
                }
                // Keep `updated_at`: it is the time of deletion, from which `workers.reaper.keep_deleted` counts.
                let after = Arc::new(Image {
                    locations: locations.clone(),
                    version: self.index,
                    ..Image::clone(&before)
                });
                let before = Some(before);
                self.changes.push(Change::PutImage { before, after });
            }

            CopyCommand::Reaped {
                duty,
                incarnation,
                sequences,
            } => {
                let duties = self.view.cluster()?.duties;
                let mut duties = duties.iter();
                if !duties.any(|held| (&held.name, held.incarnation) == (duty, *incarnation)) {
                    return Err(Rejection::DutyHeld.into());
                }
                let removals = sequences.iter().copied().map(Change::RemovePendingDelete);
                self.changes.extend(removals);
            }
        }
        Ok(Outcome::Done)
    }
}
