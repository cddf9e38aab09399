//! The pure machine: a view of the state and a command give changes and an outcome.
//!
//! No clock, no randomness, no IO but reading the view, no hash order: every node that applies the
//! same log comes to the same state and the same answers. A refusal is an outcome; only a view that
//! cannot be read, or a log that ends its number space, is a fault.

mod cluster;
mod copies;
mod data;
mod images;
mod members;
mod metadefs;
mod tasks;
mod upkeep;
mod uploads;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use glimpse_replication::{Fault, LogIndex, planted::is_planted};

pub use self::metadefs::{MetadefChange, MetadefView};
pub use crate::tables::{Counters, UploadState, Usage};
use crate::{
    cluster::{Cluster, ClusterCommand},
    command::{Bounds, Command, CommandId, Envelope},
    encoding::fault,
    image::{Image, ImageId, Location, Member, PendingDelete, Timestamp, Upload},
    moving::CLOSED,
    outcome::{CountedThing, Outcome, Rejection, Remembered},
    status::Status,
    task::{Import, Task, TaskId},
};

/// The state as the machine reads it.
pub trait StateView {
    /// What the machine counts.
    fn counters(&self) -> Counters;
    /// Why it is closed ([`crate::moving`]).
    fn closed(&self) -> Option<&str>;
    /// What is remembered of a command that was applied before.
    fn remembered(&self, id: CommandId) -> Result<Option<Remembered>, Fault>;
    /// A live image, without its upload.
    fn image(&self, id: ImageId) -> Result<Option<Arc<Image>>, Fault>;
    /// Whether the id belonged to an image that is deleted.
    fn deleted(&self, id: ImageId) -> Result<bool, Fault>;
    /// A member of the image in this row.
    fn member(&self, row: u32, member: &str) -> Result<Option<Member>, Fault>;
    /// All members of the image in this row, by id.
    fn members(&self, row: u32) -> Result<Vec<Member>, Fault>;
    /// The upload to this image, also if the image is deleted.
    fn upload(&self, id: ImageId) -> Result<Option<UploadState>, Fault>;
    /// Whether data of the image is still to be removed from that store.
    fn is_leaving(&self, id: ImageId, store: &str) -> Result<bool, Fault>;
    /// A task.
    fn task(&self, id: TaskId) -> Result<Option<Task>, Fault>;
    /// What an owner has.
    fn usage(&self, owner: Option<&str>) -> Result<Usage, Fault>;
    /// The metadata definitions.
    fn metadefs(&self) -> &dyn MetadefView;
    /// Whether there is a note under that key.
    fn has_note(&self, key: &str) -> Result<bool, Fault>;
    /// Nodes and duties.
    fn cluster(&self) -> Result<Cluster, Fault>;
    /// What an owner has by its records; `None`: more than `most` images.
    fn recounted_usage(&self, owner: Option<&str>, most: u64) -> Result<Option<Usage>, Fault>;
    /// The counters by the records.
    fn recounted_totals(&self) -> Result<Counters, Fault>;
    /// Whether the image was deleted before that time, and nothing is left of it but its id.
    fn may_purge(&self, id: ImageId, before: Timestamp) -> Result<bool, Fault>;
}

/// One change to the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Makes or replaces an image and its indexes.
    PutImage {
        /// As it was; `None`: new.
        before: Option<Arc<Image>>,
        /// As it is now, without its upload.
        after: Arc<Image>,
    },
    /// Removes an image, its members and indexes, and leaves a tombstone.
    RemoveImage {
        /// As it was.
        image: Arc<Image>,
        /// As they were.
        members: Vec<Member>,
        /// When.
        at: Timestamp,
    },
    /// Makes or replaces a member.
    PutMember {
        /// Of the image.
        row: u32,
        /// As it was; `None`: new.
        before: Option<Member>,
        /// As it is now.
        after: Member,
    },
    /// Removes a member.
    RemoveMember {
        /// Of the image.
        row: u32,
        /// As it was.
        member: Member,
    },
    /// Makes or replaces the upload to an image.
    PutUpload(ImageId, UploadState),
    /// Ends the upload to an image.
    RemoveUpload(ImageId),
    /// Makes or replaces a task and its indexes.
    PutTask {
        /// As it was; `None`: new.
        before: Option<Box<Task>>,
        /// As it is now.
        after: Box<Task>,
    },
    /// Removes a task and its indexes.
    RemoveTask(Box<Task>),
    /// Sets what an owner has.
    PutUsage(Option<String>, Usage),
    /// Queues data for the reaper.
    PutPendingDelete(PendingDelete),
    /// The reaper is done with this one; absent already is fine.
    RemovePendingDelete(u64),
    /// Changes metadata definitions.
    Metadef(MetadefChange),
    /// Replaces nodes and duties.
    PutCluster(Cluster),
    /// Replaces or removes the note under a key.
    PutNote(String, Option<String>),
    /// Indexes a row anew, and takes it out of the set under a key unless it belongs there.
    Reindex(u32, Option<Vec<u8>>),
    /// Mends the row under a key in the table of that number.
    Mend(usize, Vec<u8>),
    /// Frees the id of a deleted image.
    RemoveTombstone(ImageId),
    /// Sets the counters.
    PutCounters(Counters),
    /// Remembers a command.
    Remember(CommandId, Remembered),
}

/// Decides what a command does to the state.
pub fn decide(
    view: &impl StateView,
    index: LogIndex,
    envelope: &Envelope,
) -> Result<(Vec<Change>, Outcome), Fault> {
    if let Some(remembered) = view.remembered(envelope.id)?
        && !is_planted("a command is applied as often as it comes")
    {
        return Ok((Vec::new(), again(view, remembered)?));
    }
    let mut counters = view.counters();
    counters.time = envelope
        .time
        .max(Timestamp(counters.time.0.saturating_add(1)));
    let mut draft = Draft {
        view,
        index,
        now: counters.time,
        counters,
        changes: Vec::new(),
        usages: BTreeMap::new(),
    };
    let held = match envelope.only_at {
        _ if view
            .closed()
            .is_some_and(|why| !passes(&envelope.command, why)) =>
        {
            Err(Rejection::Closed.into())
        }
        Some((image, version)) => draft.at_version(image, version).map(drop),
        None => Ok(()),
    };
    let done = held.and_then(|()| draft.run(&envelope.command));
    let outcome = match done.and_then(|outcome| draft.within(envelope.bounds).map(|()| outcome)) {
        Ok(outcome) => outcome,
        Err(Refusal::Rejected(rejection)) => {
            draft.changes.clear();
            draft.usages.clear();
            draft.counters = Counters {
                time: draft.now,
                ..view.counters()
            };
            Outcome::Rejected(rejection)
        }
        Err(Refusal::Fault(fault)) => return Err(fault),
    };
    let Draft {
        mut changes,
        counters,
        usages,
        ..
    } = draft;
    for (owner, (before, usage)) in usages {
        if usage != before {
            changes.push(Change::PutUsage(owner, usage));
        }
    }
    changes.push(Change::PutCounters(counters));
    changes.push(Change::Remember(envelope.id, Remembered::of(&outcome)));
    Ok((changes, outcome))
}

/// Whether a command opens a registry that is closed for that reason, or closes it once more for the same.
fn passes(command: &Command, why: &str) -> bool {
    let Command::Cluster(ClusterCommand::PutNote { key, note }) = command else {
        return false;
    };
    key == CLOSED && note.as_deref().is_none_or(|note| note == why)
}

/// An image as it is now, with its upload.
fn shown(image: Arc<Image>, upload: Option<Upload>) -> Outcome {
    Outcome::Image(match upload {
        None => image,
        upload => Arc::new(Image {
            upload,
            ..Image::clone(&image)
        }),
    })
}

/// The answer to a repeated command: what the first time changed, as it is now.
fn again(view: &impl StateView, remembered: Remembered) -> Result<Outcome, Fault> {
    Ok(match remembered {
        Remembered::Image(id) => match view.image(id)? {
            Some(image) => {
                let mut image = Image::clone(&image);
                if image.status.has_upload() {
                    image.upload = view.upload(id)?.map(|state| state.upload);
                }
                Outcome::Image(Arc::new(image))
            }
            None => Outcome::Done,
        },
        Remembered::Member(id, member) => match view.image(id)? {
            Some(image) => view
                .member(image.row, &member)?
                .map_or(Outcome::Done, Outcome::Member),
            None => Outcome::Done,
        },
        Remembered::Namespace(id) => view
            .metadefs()
            .namespace(id)?
            .map_or(Outcome::Done, |namespace| {
                Outcome::Namespace(Box::new(namespace))
            }),
        Remembered::Definition(id, kind, name) => view
            .metadefs()
            .definition(id, kind, &name)?
            .map_or(Outcome::Done, |definition| {
                Outcome::Definition(id, kind, Box::new(definition))
            }),
        Remembered::Done => Outcome::Done,
        Remembered::Rejected(rejection) => Outcome::Rejected(rejection),
        Remembered::Task(id) => match view.task(id)? {
            Some(task) => Outcome::Task(Box::new(task)),
            None => Outcome::Done,
        },
    })
}

/// Why a command does not run to its end.
enum Refusal {
    Rejected(Rejection),
    Fault(Fault),
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

type Step<T = Outcome> = Result<T, Refusal>;

/// One command on its way: what it read and what it will change.
struct Draft<'v, V> {
    view: &'v V,
    index: LogIndex,
    now: Timestamp,
    counters: Counters,
    changes: Vec<Change>,
    /// What owners had and will have, of those that the command concerns.
    usages: BTreeMap<Option<String>, (Usage, Usage)>,
}

impl<V: StateView> Draft<'_, V> {
    fn run(&mut self, command: &Command) -> Step {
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
                crate::image::Upload {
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
            } => self.condemn_upload(*id, *upload, *lease_seen),
            Command::Metadef(command) => self.metadef(command),
            Command::SetData {
                id,
                expected,
                attributes,
                data,
                quota,
            } => self.set_data(*id, *expected, attributes, data, *quota, None),
            Command::DataReaped { sequences } => {
                self.changes.extend(
                    sequences
                        .iter()
                        .map(|sequence| Change::RemovePendingDelete(*sequence)),
                );
                Ok(Outcome::Done)
            }
            Command::Task { id, command } => self.task(*id, command),
            Command::Cluster(command) => self.cluster(command),
            Command::Upkeep(command) => self.upkeep(command),
            Command::Copies(command) => self.copies(command),
        }
    }

    /// The image, or the refusal that there is none; one that waits for its deletion is none.
    fn image(&self, id: ImageId) -> Step<Arc<Image>> {
        let image = self.view.image(id)?.filter(|image| !image.is_deleted());
        Ok(image.ok_or(Rejection::ImageNotFound)?)
    }

    /// Writes a changed image under a new version, and gives it back.
    fn put_image(&mut self, before: Arc<Image>, mut after: Image) -> Step<Arc<Image>> {
        after.version = self.index;
        after.updated_at = self.now;
        after.upload = None;
        self.recount(Some(&before), Some(&after))?;
        let after = Arc::new(after);
        self.changes.push(Change::PutImage {
            before: Some(before),
            after: Arc::clone(&after),
        });
        Ok(after)
    }

    /// Queues each copy of a location for the reaper.
    fn queue_delete(&mut self, image_id: ImageId, location: &Location) -> Step<()> {
        for location in location.copies() {
            self.counters.last_sequence = self
                .counters
                .last_sequence
                .checked_add(1)
                .ok_or_else(|| fault("queueing a delete")("out of sequence numbers"))?;
            self.changes.push(Change::PutPendingDelete(PendingDelete {
                sequence: self.counters.last_sequence,
                image_id,
                location,
                queued_at: self.now,
            }));
        }
        Ok(())
    }

    /// Changes what an owner has.
    fn put_usage(&mut self, owner: Option<&str>, change: impl FnOnce(&mut Usage)) -> Step<()> {
        let owner = owner.map(str::to_owned);
        let (_, usage) = match self.usages.entry(owner) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let usage = self.view.usage(place.key().as_deref())?;
                place.insert((usage, usage))
            }
        };
        change(usage);
        Ok(())
    }

    /// Counts an image that comes, goes, or changes its owner, status or staged bytes, with its owner's.
    fn recount(&mut self, before: Option<&Image>, after: Option<&Image>) -> Step<()> {
        let counted = |image: &Image| {
            let transfers = u64::from(image.status.transfers() || is_copied(image));
            (!image.is_deleted())
                .then(|| (image.attributes.owner.clone(), transfers, staged(image)))
        };
        let (before, after) = (before.and_then(counted), after.and_then(counted));
        if before == after {
            return Ok(());
        }
        if let Some((owner, transfers, staged)) = before {
            self.put_usage(owner.as_deref(), |usage| {
                usage.images = usage.images.saturating_sub(1);
                usage.transfers = usage.transfers.saturating_sub(transfers);
                usage.staged = usage.staged.saturating_sub(staged);
            })?;
        }
        if let Some((owner, transfers, staged)) = after {
            self.put_usage(owner.as_deref(), |usage| {
                usage.images = usage.images.saturating_add(1);
                usage.transfers = usage.transfers.saturating_add(transfers);
                usage.staged = usage.staged.saturating_add(staged);
            })?;
        }
        Ok(())
    }

    /// Refuses a command after which an owner has more than it may. What it had already is not held
    /// against it, and those without an owner count against nobody.
    fn within(&self, bounds: Bounds) -> Step<()> {
        let owners = self.usages.iter().filter(|(owner, _)| owner.is_some());
        for (_, (before, after)) in owners {
            for (what, before, after, bound) in [
                (
                    CountedThing::Image,
                    before.images,
                    after.images,
                    bounds.images,
                ),
                (
                    CountedThing::Transfer,
                    before.transfers,
                    after.transfers,
                    bounds.transfers,
                ),
                (
                    CountedThing::StagedByte,
                    before.staged,
                    after.staged,
                    bounds.staged,
                ),
            ] {
                if let Some(limit) = bound.filter(|limit| after > before && after > *limit) {
                    return Err(Rejection::CountQuota {
                        what,
                        attempted: after,
                        limit,
                    }
                    .into());
                }
            }
        }
        Ok(())
    }
}

/// Bytes of an image that are on their way through staging, or from one store to others. Data at a location that
/// is added moves nowhere: its task shows no progress.
fn staged(image: &Image) -> u64 {
    let comes = matches!(image.status, Status::Uploading | Status::Importing);
    let passes = comes && image.locations.is_empty();
    match passes || is_copied(image) {
        true => image.size.unwrap_or(0),
        false => 0,
    }
}

/// Whether a task moves the image's data.
fn is_copied(image: &Image) -> bool {
    let copies = |import: &Import| import.task.is_some() && import.progress.is_some();
    image.import.as_deref().is_some_and(copies)
}

/// Bytes that an image counts against its owner's quota: its data, once per location; nothing once it waits
/// for its deletion.
fn charged(image: &Image) -> u64 {
    if image.is_deleted() {
        return 0;
    }
    let locations = u64::try_from(image.locations.len()).unwrap_or(u64::MAX);
    image.size.unwrap_or(0).saturating_mul(locations)
}
