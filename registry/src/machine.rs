//! The pure state machine: given a view of the state and a command, it returns the changes to make and the outcome.
//!
//! It uses no clock, randomness or hash iteration order, and does no I/O except reading the view. Every node that
//! applies the same log therefore reaches the same state and the same outcomes. A rejection is an ordinary outcome. The
//! only faults are an unreadable view and running out of row or sequence numbers.

mod cluster;
mod copies;
mod data;
mod events;
mod images;
mod maintenance;
mod members;
mod metadef_events;
mod metadefs;
mod outbox;
mod tasks;
mod uploads;

use std::{
    collections::{BTreeMap, btree_map},
    sync::Arc,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Bounds, Image, Location, Member, PendingDelete, Upload, Version},
    import::{Import, TaskId},
    status::Status,
};
use glimpse_replication::{Fault, LogIndex, planted::is_planted};

pub(crate) use self::cluster::add_or_update_cluster_node;
pub use self::metadefs::{MetadefChange, MetadefView};
use crate::{
    cluster::{Cluster, ClusterCommand},
    command::{Command, CommandId, Envelope},
    encoding::fault,
    outcome::{CountedThing, Outcome, Rejection, Remembered},
    registry::conditional_notes,
    rewind,
    tables::CLOSED,
    task::Task,
};
pub use crate::{
    events::stored::Outbox,
    tables::{Counters, UploadState, Usage},
};

/// The state machine's read access to the registry's state.
pub trait StateView {
    /// Returns the global counters.
    fn counters(&self) -> Counters;
    /// If the registry is closed for a migration to another backend, returns the reason (see [`crate::moving`]).
    fn closed(&self) -> Option<&str>;
    /// Returns the recorded outcome of the command with this id, if it was already applied.
    fn remembered(&self, id: CommandId) -> Result<Option<Remembered>, Fault>;
    /// Returns an image's record, without its upload.
    fn image(&self, id: ImageId) -> Result<Option<Arc<Image>>, Fault>;
    /// Returns true if the id belongs to a deleted image.
    fn deleted(&self, id: ImageId) -> Result<bool, Fault>;
    /// Returns one member of the image in this row.
    fn member(&self, row: u32, member: &str) -> Result<Option<Member>, Fault>;
    /// Returns all members of the image in this row, ordered by member id.
    fn members(&self, row: u32) -> Result<Vec<Member>, Fault>;
    /// Returns the number of members of the image in this row.
    fn member_count(&self, row: u32) -> Result<u64, Fault>;
    /// Returns the image's upload in progress, even if the image has been deleted.
    fn upload(&self, id: ImageId) -> Result<Option<UploadState>, Fault>;
    /// Returns true if data of the image is still queued for deletion from `store`.
    fn is_leaving(&self, id: ImageId, store: &str) -> Result<bool, Fault>;
    /// Returns the task with this id.
    fn task(&self, id: TaskId) -> Result<Option<Task>, Fault>;
    /// Returns an owner's usage counters.
    fn usage(&self, owner: Option<&str>) -> Result<Usage, Fault>;
    /// Returns a view of the metadata definitions.
    fn metadefs(&self) -> &dyn MetadefView;
    /// Returns true if an internal key-value record exists under `key`.
    fn has_note(&self, key: &str) -> Result<bool, Fault>;
    /// Returns the cluster's nodes and singleton task leases.
    fn cluster(&self) -> Result<Cluster, Fault>;
    /// Recomputes an owner's usage from its records. Returns `None` if the owner has more than `most` images.
    fn recounted_usage(&self, owner: Option<&str>, most: u64) -> Result<Option<Usage>, Fault>;
    /// Recomputes the global counters from the records.
    fn recounted_totals(&self) -> Result<Counters, Fault>;
    /// Returns true if the image was deleted earlier than `before` and only its tombstone remains.
    fn may_purge(&self, id: ImageId, before: Timestamp) -> Result<bool, Fault>;
    /// Returns the state of the event queue.
    fn outbox(&self) -> &Outbox;
    /// Returns the value of an internal key-value record.
    fn note(&self, key: &str) -> Result<Option<String>, Fault>;
    /// Returns the next changes that set the registry's time back to `to`, and whether they are the last.
    fn rewind(&self, to: Timestamp, index: LogIndex) -> Result<(Vec<Change>, bool), Fault>;
    /// Returns true if the registry is in a database. Only the proposer then applies a command, and the other nodes
    /// read the resulting records, so a rule may differ between releases.
    fn is_database(&self) -> bool;
}

/// A single change to the state, produced by the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Creates or replaces an image and updates its indexes.
    PutImage {
        /// The previous record, or `None` for a new image.
        before: Option<Arc<Image>>,
        /// The new record, without its upload.
        after: Arc<Image>,
    },
    /// Removes an image with its members and index entries, and leaves a tombstone.
    RemoveImage {
        /// The record to remove.
        image: Arc<Image>,
        /// The members to remove.
        members: Vec<Member>,
        /// The time of deletion.
        at: Timestamp,
    },
    /// Creates or replaces an image member.
    PutMember {
        /// The image's row number.
        row: u32,
        /// The previous member record, or `None` for a new member.
        before: Option<Member>,
        /// The new member record.
        after: Member,
    },
    /// Removes an image member.
    RemoveMember {
        /// The image's row number.
        row: u32,
        /// The member to remove.
        member: Member,
    },
    /// Creates or replaces an image's upload record.
    PutUpload(ImageId, UploadState),
    /// Removes an image's upload record.
    RemoveUpload(ImageId),
    /// Creates or replaces a task and updates its indexes.
    PutTask {
        /// The previous record, or `None` for a new task.
        before: Option<Box<Task>>,
        /// The new record.
        after: Box<Task>,
    },
    /// Removes a task and its index entries.
    RemoveTask(Box<Task>),
    /// Sets an owner's usage counters.
    PutUsage(Option<String>, Usage),
    /// Queues data for the reaper to delete.
    PutPendingDelete(PendingDelete),
    /// Removes the pending delete with this sequence number. Does nothing if it is already gone.
    RemovePendingDelete(u64),
    /// Changes metadata definitions.
    Metadef(MetadefChange),
    /// Replaces the cluster's nodes and singleton task leases.
    PutCluster(Cluster),
    /// Sets or removes an internal key-value record.
    PutNote(String, Option<String>),
    /// Rebuilds the index bitmap entries of the image with this row number. If the key of a bitmap is given, also
    /// removes the row from that bitmap unless it belongs there.
    Reindex(u32, Option<Vec<u8>>),
    /// Repairs a table row, identified by table number and key.
    Mend(usize, Vec<u8>),
    /// Frees the id of a deleted image.
    RemoveTombstone(ImageId),
    /// Sets the global counters.
    PutCounters(Counters),
    /// Records a command's outcome for deduplication.
    Remember(CommandId, Remembered),
}

/// Computes the changes and the outcome of the command at log position `index`. Does not modify the state.
pub(crate) fn decide(
    view: &impl StateView,
    index: LogIndex,
    envelope: &Envelope,
) -> Result<(Vec<Change>, Outcome), Fault> {
    if let Some(remembered) = view.remembered(envelope.id)?
        && !is_planted("a command is applied as often as it comes")
    {
        return Ok((Vec::new(), duplicate_command_outcome(view, remembered)?));
    }
    if view.is_database() && conditional_notes::is_outdated(envelope, view)? {
        return Ok((Vec::new(), Outcome::Done));
    }

    let mut counters = view.counters();
    counters.time = envelope
        .time
        .max(Timestamp(counters.time.0.saturating_add(1)));
    let mut context = CommandContext {
        view,
        index,
        now: counters.time,
        counters,
        changes: Vec::new(),
        usages: BTreeMap::new(),
    };

    let outcome = match context.run_with_checks_and_events(envelope) {
        Ok(outcome) => outcome,
        Err(CommandError::Rejected(rejection)) => {
            context.changes.clear();
            context.usages.clear();
            context.counters = Counters {
                time: context.now,
                ..view.counters()
            };
            Outcome::Rejected(rejection)
        }
        Err(CommandError::Fault(fault)) => return Err(fault),
    };

    let mut changes = context.changes;
    for (owner, (before, usage)) in context.usages {
        if usage != before {
            changes.push(Change::PutUsage(owner, usage));
        }
    }
    changes.push(Change::PutCounters(context.counters));
    let remembered = Remembered::from_outcome(&outcome);
    changes.push(Change::Remember(envelope.id, remembered));
    Ok((changes, outcome))
}

/// Returns true if `command` may run while the registry is closed for `reason`. Only a command that reopens the
/// registry, or closes it again for the same reason, may run.
fn is_allowed_in_closed_registry(command: &Command, reason: &str) -> bool {
    let Command::Cluster(ClusterCommand::PutNote { key, note }) = command else {
        return false;
    };
    key == CLOSED && note.as_deref().is_none_or(|note| note == reason)
}

/// Builds an `Outcome::Image` from an image record and its upload, which is stored separately.
fn image_outcome(image: Arc<Image>, upload: Option<Upload>) -> Outcome {
    Outcome::Image(match upload {
        None => image,
        upload => Arc::new(Image {
            upload,
            ..Image::clone(&image)
        }),
    })
}

/// Builds the outcome of a repeated command: the current state of the item that the first attempt changed.
fn duplicate_command_outcome(
    view: &impl StateView,
    remembered: Remembered,
) -> Result<Outcome, Fault> {
    let current = match remembered {
        Remembered::Image(id) => match view.image(id)? {
            Some(image) if image.status.has_upload() => {
                let upload = view.upload(id)?.map(|state| state.upload);
                Some(image_outcome(image, upload))
            }
            image => image.map(Outcome::Image),
        },
        Remembered::Member(id, member) => match view.image(id)? {
            Some(image) => view.member(image.row, &member)?.map(Outcome::Member),
            None => None,
        },
        Remembered::Namespace(id) => {
            let namespace = view.metadefs().namespace(id)?;
            namespace.map(Box::new).map(Outcome::Namespace)
        }
        Remembered::Definition(id, kind, name) => {
            let definition = view.metadefs().definition(id, kind, &name)?;
            definition.map(|definition| Outcome::Definition(id, kind, Box::new(definition)))
        }
        Remembered::Done => None,
        Remembered::Rejected(rejection) => Some(Outcome::Rejected(rejection)),
        Remembered::Task(id) => view.task(id)?.map(Box::new).map(Outcome::Task),
    };
    Ok(current.unwrap_or(Outcome::Done))
}

/// The reason why a command stopped early.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// The result of applying a command, or a part of it.
type Decision<T = Outcome> = Result<T, CommandError>;

/// The working state of one command, including the changes it has produced so far.
struct CommandContext<'v, V> {
    view: &'v V,
    index: LogIndex,
    now: Timestamp,
    counters: Counters,
    changes: Vec<Change>,
    /// The usage before and after the command, for each affected owner.
    usages: BTreeMap<Option<String>, (Usage, Usage)>,
}

impl<V: StateView> CommandContext<'_, V> {
    /// Checks the envelope's preconditions, runs its command, checks the resulting usage against its limits, and
    /// records the command's events.
    fn run_with_checks_and_events(&mut self, envelope: &Envelope) -> Decision {
        let closed = self.view.closed();
        if closed.is_some_and(|reason| !is_allowed_in_closed_registry(&envelope.command, reason)) {
            return Err(Rejection::Closed.into());
        }
        if let Some((image, version)) = envelope.only_at {
            self.require_image_at_version(image, version)?;
        }
        let outcome = self.run(envelope.id, &envelope.command)?;
        self.check_owner_usage_limits(envelope.bounds)?;
        self.record_events(envelope)?;

        // This comes last, because redating a record is not an event.
        if let Command::Rewind { to } = envelope.command
            && rewind::is_needed(envelope.time, self.now)
        {
            let (changes, is_complete) = self.view.rewind(to, self.index)?;
            self.changes.extend(changes);
            if is_complete {
                self.counters.time = envelope.time.max(to);
            }
        }
        Ok(outcome)
    }

    fn run(&mut self, command_id: CommandId, command: &Command) -> Decision {
        match command {
            Command::CreateImage { id, attributes } => self.create_image(*id, attributes),
            Command::UpdateImage {
                id,
                expected,
                attributes,
            } => self.update_image(*id, *expected, attributes),
            Command::DeleteImage { id, expected } => self.delete_image(*id, *expected),
            Command::DelayDelete { id, expected } => self.delay_delete(*id, *expected),
            Command::RestoreImage { id } => self.restore_image(*id),
            Command::SetStatus { id, to } => self.set_status(*id, *to),
            Command::AddTag { id, tag, quota } => self.add_tag(*id, tag, *quota),
            Command::RemoveTag { id, tag } => self.remove_tag(*id, tag),
            Command::AddMember { id, member, quota } => self.add_member(*id, member, *quota),
            Command::SetMemberStatus { id, member, status } => {
                self.set_member_status(*id, member, *status)
            }
            Command::RemoveMember { id, member } => self.remove_member(*id, member),
            Command::BeginUpload {
                id,
                upload,
                node,
                incarnation,
                store,
                reserve,
                quota,
                lease_until,
            } => self.begin_upload(
                *id,
                Upload {
                    id: *upload,
                    node: *node,
                    incarnation: *incarnation,
                    store: store.clone(),
                    reserved: *reserve,
                    lease_until: *lease_until,
                },
                *quota,
            ),
            Command::ExtendUpload {
                id,
                upload,
                reserve,
                quota,
                lease_until,
            } => self.extend_upload(*id, *upload, *reserve, *quota, *lease_until),
            Command::FinishUpload {
                id,
                upload,
                data,
                quota,
            } => self.finish_upload(*id, *upload, data, *quota),
            Command::AbortUpload { id, upload } => self.abort_upload(*id, *upload),
            Command::CondemnUpload {
                id,
                upload,
                lease_seen,
            } => self.revoke_upload(*id, *upload, *lease_seen),
            Command::Metadef(command) => self.apply_metadef(command),
            Command::SetData {
                id,
                expected,
                attributes,
                data,
                quota,
            } => self.set_data(*id, *expected, attributes, data, *quota, None),
            Command::DataReaped { sequences } => {
                let removals = sequences.iter().copied().map(Change::RemovePendingDelete);
                self.changes.extend(removals);
                Ok(Outcome::Done)
            }
            Command::Task { id, command } => self.apply_task(*id, command),
            Command::Cluster(command) => self.apply_cluster_command(command),
            Command::Upkeep(command) => self.apply_maintenance(command),
            Command::Copies(command) => self.apply_image_copy_command(command),
            Command::Events(command) => self.apply_event_command(command_id, command),
            Command::Rewind { to } => self.apply_cluster_command(&rewind::note_command(*to)),
        }
    }

    /// Returns the image, or rejects the command if it does not exist or is in `pending_delete`.
    fn require_image(&self, id: ImageId) -> Decision<Arc<Image>> {
        let image = self.view.image(id)?.filter(|image| !image.is_deleted());
        Ok(image.ok_or(Rejection::ImageNotFound)?)
    }

    /// Records a changed image with a new version and update time, and returns it.
    fn put_image(&mut self, before: Arc<Image>, mut after: Image) -> Decision<Arc<Image>> {
        after.updated_at = self.now;
        self.put_image_keeping_time(before, after)
    }

    /// Records a changed image with a new version, and returns it.
    fn put_image_keeping_time(
        &mut self,
        before: Arc<Image>,
        mut after: Image,
    ) -> Decision<Arc<Image>> {
        after.version = self.index;
        after.upload = None;
        self.update_image_usage(Some(&before), Some(&after))?;
        let after = Arc::new(after);
        self.changes.push(Change::PutImage {
            before: Some(before),
            after: Arc::clone(&after),
        });
        Ok(after)
    }

    /// Queues each copy of a location for the reaper.
    fn queue_location_deletion(&mut self, image_id: ImageId, location: &Location) -> Decision<()> {
        for location in location.copies() {
            let next = self.counters.last_sequence.checked_add(1);
            self.counters.last_sequence =
                next.ok_or_else(|| fault("queueing a delete")("out of sequence numbers"))?;
            self.changes.push(Change::PutPendingDelete(PendingDelete {
                sequence: self.counters.last_sequence,
                image_id,
                location,
                queued_at: self.now,
            }));
        }
        Ok(())
    }

    /// Applies `change` to an owner's usage counters.
    fn update_usage(
        &mut self,
        owner: Option<&str>,
        change: impl FnOnce(&mut Usage),
    ) -> Decision<()> {
        let owner = owner.map(str::to_owned);
        let (_, usage) = match self.usages.entry(owner) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(entry) => {
                let usage = self.view.usage(entry.key().as_deref())?;
                entry.insert((usage, usage))
            }
        };
        change(usage);
        Ok(())
    }

    /// Updates the owners' image, transfer and staging counters when an image is created or deleted, or changes its
    /// owner, status or staged size.
    fn update_image_usage(
        &mut self,
        before: Option<&Image>,
        after: Option<&Image>,
    ) -> Decision<()> {
        let counted = |image: &Image| {
            let transfers = u64::from(image.status.transfers() || is_task_transferring_data(image));
            let owner = &image.attributes.owner;
            (!image.is_deleted()).then(|| (owner.clone(), transfers, image_bytes_in_staging(image)))
        };
        let before = before.and_then(counted);
        let after = after.and_then(counted);
        if before == after {
            return Ok(());
        }
        if let Some((owner, transfers, staged)) = before {
            self.update_usage(owner.as_deref(), |usage| {
                usage.images = usage.images.saturating_sub(1);
                usage.transfers = usage.transfers.saturating_sub(transfers);
                usage.staged = usage.staged.saturating_sub(staged);
            })?;
        }
        if let Some((owner, transfers, staged)) = after {
            self.update_usage(owner.as_deref(), |usage| {
                usage.images = usage.images.saturating_add(1);
                usage.transfers = usage.transfers.saturating_add(transfers);
                usage.staged = usage.staged.saturating_add(staged);
            })?;
        }
        Ok(())
    }

    /// Rejects the command if it raises an owner's usage and the result exceeds `bounds`. Existing usage above a limit
    /// is tolerated, and images without an owner are exempt.
    fn check_owner_usage_limits(&self, bounds: Bounds) -> Decision<()> {
        use CountedThing::{Image, StagedByte, Transfer};
        let check = |what, before: u64, after: u64, limit: Option<u64>| {
            let limit = if after > before { limit } else { None };
            check_count_limit(what, after, limit)
        };
        let owners = self.usages.iter().filter(|(owner, _)| owner.is_some());
        for (_, (old, new)) in owners {
            check(Image, old.images, new.images, bounds.images)?;
            check(Transfer, old.transfers, new.transfers, bounds.transfers)?;
            check(StagedByte, old.staged, new.staged, bounds.staged)?;
        }
        Ok(())
    }

    /// Rejects the command if `requested` more bytes would exceed the owner's storage quota. The `released` bytes that
    /// the command frees do not count as used.
    fn check_storage_quota(
        &self,
        owner: Option<&str>,
        released: u64,
        requested: u64,
        quota: Option<u64>,
    ) -> Decision<()> {
        let used = self.view.usage(owner)?.used().saturating_sub(released);
        match quota {
            Some(limit) if used.saturating_add(requested) > limit => Err(Rejection::StorageQuota {
                used,
                requested,
                limit,
            }
            .into()),
            Some(_) | None => Ok(()),
        }
    }

    /// Changes one reservation in the owner's storage usage from `from` bytes to `to` bytes.
    fn change_reserved_quota_bytes(
        &mut self,
        owner: Option<&str>,
        from: u64,
        to: u64,
    ) -> Decision<()> {
        self.update_usage(owner, |usage| {
            usage.reserved = usage.reserved.saturating_sub(from).saturating_add(to);
        })
    }
}

/// Rejects the command if a resulting count would exceed its limit.
fn check_count_limit(what: CountedThing, attempted: u64, limit: Option<u64>) -> Decision<()> {
    match limit {
        Some(limit) if attempted > limit => Err(Rejection::CountQuota {
            what,
            attempted,
            limit,
        }
        .into()),
        Some(_) | None => Ok(()),
    }
}

/// Rejects the command if it expects a version other than `current`.
fn check_expected_version(expected: Option<Version>, current: Version) -> Decision<()> {
    match expected {
        Some(expected) if expected != current => Err(Rejection::VersionConflict { current }.into()),
        _ => Ok(()),
    }
}

/// Returns the bytes that an image counts against its owner's staging limit: its size while its data passes through
/// staging or is copied between stores. A task that only adds a location moves no data, so it counts nothing.
fn image_bytes_in_staging(image: &Image) -> u64 {
    let is_receiving = matches!(image.status, Status::Uploading | Status::Importing);
    let is_staging = is_receiving && image.locations.is_empty();
    if is_staging || is_task_transferring_data(image) {
        image.size.unwrap_or(0)
    } else {
        0
    }
}

/// Returns true if a running task is transferring the image's data.
fn is_task_transferring_data(image: &Image) -> bool {
    let copies = |import: &Import| import.task.is_some() && import.progress.is_some();
    image.import.as_deref().is_some_and(copies)
}

/// Returns the bytes that an image counts against its owner's quota: its size once per location, or zero in
/// `pending_delete`.
fn image_bytes_against_quota(image: &Image) -> u64 {
    if image.is_deleted() {
        return 0;
    }
    let locations = u64::try_from(image.locations.len()).unwrap_or(u64::MAX);
    image.size.unwrap_or(0).saturating_mul(locations)
}
