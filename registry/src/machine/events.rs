//! Decides which events a successful command has. They are those that Glance sends for the same operation.
//!
//! Only commands have events. A change that another service makes in a shared database reaches the tables without a
//! command, and that service announces it.

use glimpse_model::{image::Image, import::STAGING, status::Status};
use glimpse_replication::Fault;

use super::{Change, CommandContext, StateView, metadef_events};
use crate::{
    command::{Command, Envelope},
    events::{batch::EventBatch, payloads, stored::CHANGES},
    task::{Step, Task, TaskCommand, TaskStatus},
};

impl<V: StateView> CommandContext<'_, V> {
    /// Appends the events of the command's changes to the queue, if recording is on.
    pub(super) fn record_events(&mut self, envelope: &Envelope) -> Result<(), Fault> {
        let view = self.view;
        let outbox = view.outbox();
        let Some(queue) = outbox.queue.as_deref() else {
            return Ok(());
        };
        let mut events = EventBatch {
            settings: &queue.settings,
            command: (envelope.id.client, envelope.id.sequence),
            now: self.now,
            encoded: Vec::new(),
        };
        add_command_events(&mut events, view, &envelope.command, &self.changes)?;
        if !events.encoded.is_empty() {
            let events = events.encoded.into_iter().map(|text| (CHANGES, text));
            self.append_events(queue, outbox, events)?;
        }
        Ok(())
    }
}

/// Adds the events of a command. `view` shows the state before the `changes`.
fn add_command_events(
    events: &mut EventBatch<'_>,
    view: &impl StateView,
    command: &Command,
    changes: &[Change],
) -> Result<(), Fault> {
    if let Command::Metadef(command) = command {
        return metadef_events::add_metadef_events(events, view.metadefs(), command, changes);
    }
    // Glance announces the addition of a tag even if the image has it already.
    if let Command::AddTag { id, .. } = command
        && changes.is_empty()
        && let Some(image) = view.image(*id)?
    {
        return events.add_image_event("image.update", &image);
    }

    // A new task is announced before the image that it locks, and the end of a task after the image.
    for change in changes {
        if let Change::PutTask { before, after } = change
            && let Command::Task { command, .. } = command
            && !matches!(command, TaskCommand::End { .. })
        {
            add_task_status_events(events, before.as_deref(), after)?;
        }
    }

    for change in changes {
        if let Change::PutImage { before, after } = change {
            match before {
                Some(before) => add_image_change_events(events, view, command, before, after)?,
                None => events.add_image_event("image.create", after)?,
            }
        } else if let Change::RemoveImage { image, at, .. } = change {
            // An image in `pending_delete` was announced as deleted when it got that status.
            if !image.is_deleted() {
                let deleted = Image {
                    status: Status::Deleted,
                    updated_at: *at,
                    ..Image::clone(image)
                };
                events.add_image_event("image.delete", &deleted)?;
            }
        } else if let Change::PutMember { before, after, .. } = change {
            let event_type = match before {
                Some(_) => "image.member.update",
                None => "image.member.create",
            };
            let payload = payloads::member_event_payload(after);
            events.add(event_type, Some(after.image_id), payload)?;
        } else if let Change::RemoveMember { member, .. } = change {
            let payload = payloads::member_event_payload(member);
            events.add("image.member.delete", Some(member.image_id), payload)?;
        } else if let Change::RemoveTask(task) = change {
            add_task_event(events, "task.delete", task)?;
        } else if let Change::PutTask { before, after } = change
            && let Command::Task { command, .. } = command
            && matches!(command, TaskCommand::End { .. })
        {
            add_task_status_events(events, before.as_deref(), after)?;
        }
    }
    Ok(())
}

fn add_image_change_events(
    events: &mut EventBatch<'_>,
    view: &impl StateView,
    command: &Command,
    before: &Image,
    after: &Image,
) -> Result<(), Fault> {
    // Workers that move copies or compute a manifest change nothing that a payload shows.
    let only_adds_manifest = || {
        before.manifest != after.manifest
            && (before.status, before.size) == (after.status, after.size)
            && before.checksum == after.checksum
            && before.attributes == after.attributes
            && before.locations == after.locations
    };
    if matches!(command, Command::Copies(_)) || only_adds_manifest() {
        return Ok(());
    }

    if after.is_deleted() {
        return if before.is_deleted() {
            Ok(())
        } else {
            events.add_image_event("image.delete", after)
        };
    }
    if let Command::Task { id, command } = command
        && let Some(task) = view.task(*id)?
    {
        return add_import_progress_events(events, &task, command, before, after);
    }

    if matches!(command, Command::FinishUpload { .. }) && after.status == Status::Active {
        events.add_upload_finished_events(after, true)?;
    }
    events.add_image_event("image.update", after)?;
    if let Command::BeginUpload { store, .. } = command
        && store != STAGING
    {
        events.add_upload_prepare_event(after, store)?;
    }
    Ok(())
}

/// Adds the events of a change that a running task makes to its image. `task` is the record before the command.
///
/// The registry learns of a write to a store when it has ended, so `image.prepare` is recorded only then.
fn add_import_progress_events(
    events: &mut EventBatch<'_>,
    task: &Task,
    command: &TaskCommand,
    before: &Image,
    after: &Image,
) -> Result<(), Fault> {
    let activates = before.status != Status::Active && after.status == Status::Active;
    // Glance announces an upload while its store is still listed as importing.
    let mut written = Image {
        import: before.import.clone(),
        ..after.clone()
    };

    if let TaskCommand::Step { step, .. } = command {
        match step {
            Step::Stored { data } => {
                events.add_upload_prepare_event(before, &data.location.store)?;
                // If all stores must succeed, the end of the task adds the data and announces the last upload.
                if task.made.plan.must_succeed && task.remaining().count() <= 1 {
                    return Ok(());
                }
                if written.locations.is_empty() {
                    (written.size, written.virtual_size) = (Some(data.size), data.virtual_size);
                    written.checksum = Some(data.checksum.clone());
                }
                events.add_upload_finished_events(&written, activates)?;
            }
            Step::StoreFailed { store } => {
                events.add_upload_prepare_event(before, store)?;
                events.add_upload_failed_event(before.id, store)?;
            }
            Step::Staged { .. } | Step::Sized { .. } | Step::Progress { .. } => {
                if before.attributes == after.attributes {
                    return Ok(());
                }
            }
            Step::Located { .. } => {}
        }
    } else if matches!(command, TaskCommand::End { success: true, .. })
        && let Some(last) = task.run.held.last()
    {
        let stored = written.clone();
        let progress = written
            .import
            .as_mut()
            .and_then(|import| import.progress.as_mut());
        if let Some(progress) = progress {
            progress.importing = vec![last.location.store.clone()];
        }
        events.add_upload_finished_events(&written, activates)?;
        events.add_image_event("image.update", &stored)?;
    }

    events.add_image_event("image.update", after)
}

/// Adds the events of a task's creation or new status. Heartbeats and progress messages have none.
fn add_task_status_events(
    events: &mut EventBatch<'_>,
    before: Option<&Task>,
    after: &Task,
) -> Result<(), Fault> {
    let Some(before) = before else {
        return add_task_event(events, "task.create", after);
    };
    match after.status {
        status if status == before.status => Ok(()),
        TaskStatus::Pending => Ok(()),
        TaskStatus::Processing => {
            add_task_event(events, "task.run", before)?;
            add_task_event(events, "task.processing", after)
        }
        TaskStatus::Success => add_task_event(events, "task.success", after),
        TaskStatus::Failure => add_task_event(events, "task.failure", after),
    }
}

fn add_task_event(events: &mut EventBatch<'_>, event_type: &str, task: &Task) -> Result<(), Fault> {
    let payload = payloads::task_event_payload(task, events.now);
    events.add(event_type, Some(task.image), payload)
}
