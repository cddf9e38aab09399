//! Applies the task commands: begin, claim, step, end, cancel and expire.
//!
//! Beginning a task locks its image. The lock makes an import safe: while a task holds it, nothing else writes under
//! the image's key in any store. If the image is deleted, the task stays open until its process has removed the data it
//! wrote, as an upload does.

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Attributes, Image},
    import::{Import, Progress, Staged, TaskId},
    status::Status,
};

use super::{Change, CommandContext, Decision, StateView, image_bytes_against_quota};
use crate::{
    command::UploadedData,
    outcome::{Outcome, Rejection},
    task::{ImageChange, NewTask, Run, Source, Step, Task, TaskCommand, TaskStatus},
};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_task(&mut self, id: TaskId, command: &TaskCommand) -> Decision {
        match command {
            TaskCommand::Begin {
                image,
                task,
                quota,
                steal_after,
                most,
            } => {
                if self.counters.open_tasks >= *most {
                    return Err(Rejection::TooManyTasks.into());
                }
                self.begin_task(id, *image, task, *quota, *steal_after)
            }

            TaskCommand::Claim {
                node,
                incarnation,
                lease_until,
            } => self.claim_task(id, *node, *incarnation, *lease_until),
            TaskCommand::Step {
                incarnation,
                lease_until,
                step,
            } => self.record_task_step(id, *incarnation, *lease_until, step),
            TaskCommand::End {
                incarnation,
                success,
                message,
            } => self.end_task(id, *incarnation, *success, message),

            TaskCommand::Cancel => {
                let before = self.require_open_task(id)?;
                let mut after = before.clone();
                after.run.cancelled = true;
                Ok(self.put_task(Some(before), after))
            }
            TaskCommand::Expire => {
                if let Some(task) = self.view.task(id)?
                    && task.expires_at.is_some_and(|at| at <= self.now)
                {
                    self.changes.push(Change::RemoveTask(Box::new(task)));
                }
                Ok(Outcome::Done)
            }
        }
    }

    fn begin_task(
        &mut self,
        id: TaskId,
        image: ImageId,
        new: &NewTask,
        quota: Option<u64>,
        steal_after: u64,
    ) -> Decision {
        let before = self.require_image(image)?;
        if self.view.task(id)?.is_some() {
            return Err(Rejection::IdTaken.into());
        }

        let plan = &new.plan;
        let origin = plan.origin();
        let is_copy = *origin == Source::Store;
        let mut import = before.import.as_deref().cloned().unwrap_or_default();
        let staged = import.staged.as_ref();
        let (expected, size) = match origin {
            Source::Staged => (Status::Uploading, staged.map_or(0, |s| s.manifest.length)),
            Source::Store => (Status::Active, before.size.unwrap_or(0)),
            Source::Web { .. }
            | Source::Region { .. }
            | Source::Signed { .. }
            | Source::Location { .. } => (Status::Queued, 0),
        };
        // The status `uploading` does not prove that staging has finished, so check for the staged data too.
        let missing = *origin == Source::Staged && staged.is_none();
        if before.status != expected || missing {
            let from = before.status;
            let to = Status::Importing;
            return Err(Rejection::ForbiddenMove { from, to }.into());
        }

        let attributes = &before.attributes;
        if attributes.disk_format.is_none() || attributes.container_format.is_none() {
            return Err(Rejection::FormatsUnset.into());
        }
        if let Some(store) = plan.stores.iter().find(|store| before.is_in(store)) {
            return Err(Rejection::StoreHolds(store.clone()).into());
        }
        // Refuse a store in which earlier data of this image is queued for deletion. The new data would get the same
        // object name, and the reaper would delete it.
        for store in &plan.stores {
            if self.view.is_leaving(image, store)? {
                return Err(Rejection::StoreLeaving(store.clone()).into());
            }
        }

        let stolen = self.fail_stale_locking_task(&import, steal_after)?;
        let owner = attributes.owner.clone();
        let stores = u64::try_from(plan.stores.len()).unwrap_or(u64::MAX);
        let reserved = size.saturating_mul(stores);
        let freed = staged_quota_bytes(&before).saturating_add(match &stolen {
            Some(old) if old.owner == owner => old.reserved,
            Some(_) | None => 0,
        });
        self.check_storage_quota(owner.as_deref(), freed, reserved, quota)?;
        self.change_reserved_quota_bytes(owner.as_deref(), freed, reserved)?;
        if let Some(old) = stolen.filter(|old| old.owner != owner) {
            self.change_reserved_quota_bytes(old.owner.as_deref(), old.reserved, 0)?;
        }

        import.task = Some(id);
        let moves_data = !matches!(plan.source, Source::Location { .. });
        import.progress = moves_data.then(|| Progress {
            importing: plan.stores.clone(),
            failed: Vec::new(),
        });
        let mut after = Image::clone(&before);
        after.import = Some(Box::new(import));
        if !is_copy {
            after.status = Status::Importing;
            after.locations.clear();
        }
        self.put_image(before, after)?;

        let task = Task {
            id,
            sequence: self.index,
            image,
            made: new.clone(),
            status: TaskStatus::Pending,
            message: String::new(),
            created_at: self.now,
            updated_at: self.now,
            expires_at: None,
            run: Run {
                reserved,
                owner,
                ..Run::default()
            },
        };
        Ok(self.put_task(None, task))
    }

    /// Fails the task that holds the image's lock if it has been inactive for too long, so that a new task can take the
    /// lock. Returns the failed task's execution state, including the bytes it had reserved.
    fn fail_stale_locking_task(&mut self, import: &Import, after: u64) -> Decision<Option<Run>> {
        let holder = import.task.map(|holder| self.view.task(holder));
        let Some(old) = holder.transpose()?.flatten() else {
            return Ok(None);
        };
        let timeout = match old.status {
            TaskStatus::Pending => after.saturating_mul(2),
            TaskStatus::Processing | TaskStatus::Success | TaskStatus::Failure => after,
        };
        if self.now.0.saturating_sub(old.updated_at.0) < timeout {
            return Err(Rejection::ImportLocked.into());
        }
        let mut ended = old.clone();
        ended.run.reserved = 0;
        let message = "The lock of the image was taken by another task.";
        self.mark_task_ended(&mut ended, false, message);
        self.put_task(Some(old.clone()), ended);
        Ok(Some(old.run))
    }

    fn claim_task(
        &mut self,
        id: TaskId,
        node: u64,
        incarnation: u128,
        lease_until: Timestamp,
    ) -> Decision {
        let before = self.require_open_task(id)?;
        let run = &before.run;
        let is_on_other_node = run.incarnation != 0 && run.node != node;
        if is_on_other_node && self.now <= run.lease_until {
            return Err(Rejection::TaskLost.into());
        }
        let mut after = before.clone();
        after.status = TaskStatus::Processing;
        after.updated_at = self.now;
        after.run.node = node;
        after.run.incarnation = incarnation;
        after.run.lease_until = lease_until;
        Ok(self.put_task(Some(before), after))
    }

    fn record_task_step(
        &mut self,
        id: TaskId,
        incarnation: u128,
        lease_until: Timestamp,
        step: &Step,
    ) -> Decision {
        let before = self.require_claimed_task(id, incarnation)?;
        if before.run.cancelled {
            return Err(Rejection::TaskCancelled.into());
        }
        let image = self.require_image(before.image)?;

        let mut after = before.clone();
        after.updated_at = self.now;
        after.run.lease_until = after.run.lease_until.max(lease_until);

        match step {
            Step::Progress { message } => after.message.clone_from(message),
            Step::Staged {
                staged,
                plugins,
                change,
                quota,
            } => {
                after.run.plugins = *plugins;
                self.record_staged_import_data(&mut after, image, staged.as_ref(), change, *quota)?;
            }
            Step::Sized { size, quota } => {
                self.reserve_task_quota(&mut after, *size, *quota)?;
                let mut sized = Image::clone(&image);
                sized.size = Some(*size);
                self.put_image(image, sized)?;
            }
            Step::Stored { data } => self.record_stored_location(&mut after, image, data)?,
            Step::StoreFailed { store } if before.run.failed.contains(store) => {}
            Step::StoreFailed { store } => {
                after.run.failed.push(store.clone());
                let mut changed = Image::clone(&image);
                let progress = import_progress_mut(&mut changed);
                progress.importing.retain(|other| other != store);
                progress.failed.push(store.clone());
                self.put_image(image, changed)?;
            }
            // The location is already there: the response to this step was lost and this is a retry, so do nothing.
            Step::Located { .. } if !image.locations.is_empty() => {}
            Step::Located { data, quota } => {
                let (version, attributes) = (image.version, &image.attributes);
                self.set_data(image.id, version, attributes, data, *quota, Some(id))?;
            }
        }

        Ok(self.put_task(Some(before), after))
    }

    fn record_staged_import_data(
        &mut self,
        task: &mut Task,
        before: Arc<Image>,
        staged: Option<&Staged>,
        change: &ImageChange,
        quota: Option<u64>,
    ) -> Decision<()> {
        let mut after = Image::clone(&before);
        if let Some(staged) = staged {
            let size = staged.manifest.length;
            self.reserve_task_quota(task, size, quota)?;
            import_state_mut(&mut after).staged = Some(staged.clone());
            if after.status == Status::Importing {
                after.size = Some(size);
            }
        }
        // Copying an active image must not change its formats or properties.
        if after.status == Status::Importing {
            let earlier = before.import.as_ref().and_then(|i| i.staged.as_ref());
            if let Some(staged) = &mut import_state_mut(&mut after).staged {
                save_attributes_for_import_rollback(&before.attributes, change, earlier, staged);
            }
            let attributes = &mut after.attributes;
            attributes.disk_format = change.disk_format.clone().or(attributes.disk_format.take());
            let container = change.container_format.clone();
            attributes.container_format = container.or(attributes.container_format.take());
            let properties = change.properties.iter();
            attributes
                .properties
                .extend(properties.map(|(key, value)| (key.clone(), Some(value.clone()))));
        }
        self.put_image(before, after)?;
        Ok(())
    }

    /// Replaces the task's reservation with `size` bytes for each remaining store.
    fn reserve_task_quota(
        &mut self,
        task: &mut Task,
        size: u64,
        quota: Option<u64>,
    ) -> Decision<()> {
        let stores = u64::try_from(task.remaining().count()).unwrap_or(u64::MAX);
        let old = task.run.reserved;
        let reserved = size.saturating_mul(stores);
        self.check_storage_quota(task.run.owner.as_deref(), old, reserved, quota)?;
        self.change_reserved_quota_bytes(task.run.owner.as_deref(), old, reserved)?;
        task.run.reserved = reserved;
        Ok(())
    }

    fn record_stored_location(
        &mut self,
        task: &mut Task,
        before: Arc<Image>,
        data: &UploadedData,
    ) -> Decision<()> {
        let store = &data.location.store;
        // The store is already recorded: the response to this step was lost and this is a retry, so do nothing.
        if task.run.done.contains(store) {
            return Ok(());
        }
        let mut after = Image::clone(&before);
        import_progress_mut(&mut after)
            .importing
            .retain(|other| other != store);
        task.run.done.push(store.clone());
        if task.made.plan.must_succeed {
            task.run.held.push(data.clone());
        } else {
            add_image_location(&mut after, data);
            let added = image_bytes_against_quota(&after)
                .saturating_sub(image_bytes_against_quota(&before));
            let freed = added.min(task.run.reserved);
            task.run.reserved -= freed;
            self.change_reserved_quota_bytes(task.run.owner.as_deref(), freed, 0)?;
            self.update_usage(after.attributes.owner.as_deref(), |usage| {
                usage.live = usage.live.saturating_add(added);
            })?;
        }
        self.put_image(before, after)?;
        Ok(())
    }

    fn end_task(
        &mut self,
        id: TaskId,
        incarnation: u128,
        success: bool,
        message: &str,
    ) -> Decision {
        let before = self.require_claimed_task(id, incarnation)?;
        if success && before.run.cancelled {
            return Err(Rejection::TaskCancelled.into());
        }

        let mut after = before.clone();
        let held = std::mem::take(&mut after.run.held);
        let reserved = std::mem::take(&mut after.run.reserved);
        self.mark_task_ended(&mut after, success, message);

        let image = self.view.image(before.image)?;
        let Some(image) = image.filter(|image| image.locking_task_id() == Some(id)) else {
            if success {
                return Err(Rejection::ImageNotFound.into());
            }
            self.change_reserved_quota_bytes(before.run.owner.as_deref(), reserved, 0)?;
            return Ok(self.put_task(Some(before), after));
        };

        let mut changed = Image::clone(&image);
        let import = import_state_mut(&mut changed);
        import.task = None;
        let staged = import.staged.take();
        import.failure = (!success).then(|| message.to_owned());
        if let Some(progress) = &mut import.progress {
            let importing = std::mem::take(&mut progress.importing);
            // A failure before the first store was tried counts as a failure for every store.
            if !success && progress.failed.is_empty() && after.run.done.is_empty() {
                progress.failed = importing;
            }
        }

        if success {
            for data in &held {
                add_image_location(&mut changed, data);
            }
        }
        match (changed.status, success) {
            (Status::Importing, true) if !changed.locations.is_empty() => {
                changed.status = Status::Active;
            }
            (Status::Importing, true) => {
                let from = Status::Importing;
                let to = Status::Active;
                return Err(Rejection::ForbiddenMove { from, to }.into());
            }
            (Status::Importing, false) => {
                if let Some(staged) = &staged {
                    restore_attributes_after_failed_import(staged, &mut changed.attributes);
                }
                // As in Glance, a location whose data was rejected stays on the image until other data arrives. Drop it
                // if a node could delete its object, which belongs to someone else and would be deleted with the image.
                changed
                    .locations
                    .retain(|location| !is_remote_store_url(&location.url));
                changed = Image {
                    status: Status::Queued,
                    size: None,
                    virtual_size: None,
                    checksum: None,
                    os_hash_algo: None,
                    os_hash_value: None,
                    manifest: None,
                    ..changed
                };
            }
            _ => {}
        }

        self.change_reserved_quota_bytes(before.run.owner.as_deref(), reserved, 0)?;
        let owner = changed.attributes.owner.as_deref();
        self.update_storage_usage(&image, owner, image_bytes_against_quota(&changed))?;
        self.put_image(image, changed)?;
        Ok(self.put_task(Some(before), after))
    }

    /// Marks a task as ended and sets the time at which its record expires.
    fn mark_task_ended(&self, task: &mut Task, success: bool, message: &str) {
        task.status = if success {
            TaskStatus::Success
        } else {
            TaskStatus::Failure
        };
        message.clone_into(&mut task.message);
        task.updated_at = self.now;
        task.expires_at = Some(Timestamp(self.now.0.saturating_add(task.made.plan.keep)));
    }

    fn require_open_task(&self, id: TaskId) -> Decision<Task> {
        match self.view.task(id)? {
            Some(task) if task.is_open() => Ok(task),
            Some(_) => Err(Rejection::TaskEnded.into()),
            None => Err(Rejection::TaskNotFound.into()),
        }
    }

    /// Returns the task if it is open and claimed by this process.
    fn require_claimed_task(&self, id: TaskId, incarnation: u128) -> Decision<Task> {
        match self.view.task(id)? {
            Some(task) if task.is_open() && task.run.incarnation == incarnation => Ok(task),
            Some(_) | None => Err(Rejection::TaskLost.into()),
        }
    }

    fn put_task(&mut self, before: Option<Task>, after: Task) -> Outcome {
        let open = |task: &Task| u64::from(task.is_ours_to_do());
        let was = before.as_ref().map_or(0, open);
        let count = &mut self.counters.open_tasks;
        *count = count.saturating_add(open(&after)).saturating_sub(was);
        self.changes.push(Change::PutTask {
            before: before.map(Box::new),
            after: Box::new(after.clone()),
        });
        Outcome::Task(Box::new(after))
    }
}

/// Adds a location to the image. The first location also sets the size and hashes, and makes an importing image active.
pub(super) fn add_image_location(image: &mut Image, data: &UploadedData) {
    if image.locations.is_empty() {
        image.size = Some(data.size);
        image.virtual_size = data.virtual_size;
        image.checksum = Some(data.checksum.clone());
        image.os_hash_algo = Some(data.os_hash_algo.clone());
        image.os_hash_value = Some(data.os_hash_value.clone());
        image.manifest = Some(data.manifest);
    }
    image.locations.push(data.location.clone());
    if image.status == Status::Importing {
        image.status = Status::Active;
    }
}

/// Keys in the metadata of staged data that save the image's original formats and properties. A failed import restores
/// them.
const SAVED_DISK_FORMAT: &str = "before/disk_format";
const SAVED_CONTAINER_FORMAT: &str = "before/container_format";
const SAVED_PROPERTY_PREFIX: &str = "before/property/";
/// Key prefix for a property that was null before the import.
const SAVED_NULL_PREFIX: &str = "before/null/";
/// Key prefix for a property that did not exist before the import.
const SAVED_ABSENT_PREFIX: &str = "before/absent/";

/// Saves the image's formats, and the properties that `change` overwrites, in the metadata of `staged`, so that a
/// failed import can restore them. Values already saved with the `earlier` staged data take precedence. Other
/// properties are not saved, because users may change them during the import.
fn save_attributes_for_import_rollback(
    current: &Attributes,
    change: &ImageChange,
    earlier: Option<&Staged>,
    staged: &mut Staged,
) {
    let metadata = &mut staged.location.metadata;
    if let Some(earlier) = earlier {
        let notes = earlier.location.metadata.iter();
        let notes = notes.filter(|(key, _)| key.starts_with("before/"));
        metadata.extend(notes.map(|(key, value)| (key.clone(), value.clone())));
    }
    for (key, format) in [
        (SAVED_DISK_FORMAT, &current.disk_format),
        (SAVED_CONTAINER_FORMAT, &current.container_format),
    ] {
        if let (Some(format), false) = (format, metadata.contains_key(key)) {
            metadata.insert(key.to_owned(), format.clone());
        }
    }
    for name in change.properties.keys() {
        let is_saved = |kind: &str| metadata.contains_key(&format!("{kind}{name}"));
        if is_saved(SAVED_PROPERTY_PREFIX)
            || is_saved(SAVED_NULL_PREFIX)
            || is_saved(SAVED_ABSENT_PREFIX)
        {
            continue;
        }
        let (kind, value) = match current.properties.get(name) {
            Some(Some(value)) => (SAVED_PROPERTY_PREFIX, value.clone()),
            Some(None) => (SAVED_NULL_PREFIX, String::new()),
            None => (SAVED_ABSENT_PREFIX, String::new()),
        };
        metadata.insert(format!("{kind}{name}"), value);
    }
}

fn restore_attributes_after_failed_import(staged: &Staged, attributes: &mut Attributes) {
    let saved = &staged.location.metadata;
    // An image under import always has both formats, so if they are missing, nothing was saved.
    let Some(disk) = saved.get(SAVED_DISK_FORMAT) else {
        return;
    };
    let Some(container) = saved.get(SAVED_CONTAINER_FORMAT) else {
        return;
    };
    attributes.disk_format = Some(disk.clone());
    attributes.container_format = Some(container.clone());
    let properties = &mut attributes.properties;
    for (key, value) in saved {
        if let Some(name) = key.strip_prefix(SAVED_PROPERTY_PREFIX) {
            properties.insert(name.to_owned(), Some(value.clone()));
        } else if let Some(name) = key.strip_prefix(SAVED_NULL_PREFIX) {
            properties.insert(name.to_owned(), None);
        } else if let Some(name) = key.strip_prefix(SAVED_ABSENT_PREFIX) {
            properties.remove(name);
        }
    }
}

fn import_state_mut(image: &mut Image) -> &mut Import {
    image.import.get_or_insert_default()
}

fn import_progress_mut(image: &mut Image) -> &mut Progress {
    import_state_mut(image).progress.get_or_insert_default()
}

/// Returns the bytes that an image's staged data reserves in its owner's storage quota. This is zero once a task has
/// locked the image, because the task's own reservation covers the data.
pub(super) fn staged_quota_bytes(image: &Image) -> u64 {
    let unlocked = image
        .import
        .as_deref()
        .filter(|import| import.task.is_none());
    let staged = unlocked.and_then(|import| import.staged.as_ref());
    staged.map_or(0, |staged| staged.manifest.length)
}

/// Returns true if the URL points to an RBD, S3 or Swift object, which a client may have supplied and a node is able to
/// delete.
fn is_remote_store_url(url: &str) -> bool {
    matches!(url.split([':', '+']).next(), Some("rbd" | "s3" | "swift"))
}
