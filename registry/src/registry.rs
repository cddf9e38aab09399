//! The handle to a running registry. Its typed methods propose a command and return the outcome, and its views provide
//! read access.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

#[cfg(any(test, feature = "testing"))]
use glimpse_replication::testing::Driven;
use glimpse_replication::{
    Clock, Handle, LogIndex, MemberChange, Seams, Syncs, Unavailable,
    disk::RealDisk,
    transport::{Message, NoPeers, Transport},
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Config, Error, OpenError, Result,
    cluster::{Cluster, ClusterCommand, Duty, NOTES, Node},
    command::{Bounds, Command, CommandId, Envelope, ImageData, UploadedData},
    encoding::fault,
    home::Home,
    image::{Attributes, Image, ImageId, Member, MemberStatus, Timestamp, UploadId, Version},
    metadef::{Definition, MetadefCommand, Namespace},
    moving,
    outcome::{Outcome, Rejection},
    replicated::Replicated,
    status::Status,
    store::{Reader, Remember, Store},
    task::{NewTask, Step, Task, TaskCommand, TaskId},
    view::View,
};

/// Interval between progress messages during a long log replay.
const SAY_EVERY: Duration = Duration::from_secs(3);

/// A handle to the registry. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    pub(crate) home: Arc<dyn Home>,
    /// The Raft group, if that is the backend. Used for operations that only Raft supports.
    group: Option<Handle<Outcome>>,
    pub(crate) reader: Reader,
    confirmed: Arc<Mutex<Option<Confirmed>>>,
    syncs: Arc<Syncs>,
    proposer: Arc<Proposer>,
    bounds: Bounds,
    only_at: Option<(ImageId, Version)>,
    lease: Duration,
    /// How long a leader may be silent before a new election starts.
    election: Duration,
}

/// A confirmed read position: every write acknowledged before `asked` is at or below `index` in the log, and this node
/// has applied it.
#[derive(Debug, Clone, Copy)]
pub struct Confirmed {
    asked: Instant,
    index: LogIndex,
}

/// The identity, clock and sequence counter that this process puts in command envelopes.
struct Proposer {
    clock: Arc<dyn Clock>,
    raft_id: u64,
    incarnation: u128,
    sequence: AtomicU64,
}

impl Registry {
    /// Opens or creates the registry of a standalone node on real disks, replays the log entries that the tables lack,
    /// and starts the Raft group.
    pub fn open(config: Config, clock: Arc<dyn Clock>) -> Result<Self, OpenError> {
        Self::open_among(config, clock, Box::new(NoPeers))
    }

    /// Opens or creates the registry of a node that has peers. Pass their messages to [`Registry::receive`]. The leader
    /// is not known yet when this returns.
    pub fn open_among(
        config: Config,
        clock: Arc<dyn Clock>,
        transport: Box<dyn Transport>,
    ) -> Result<Self, OpenError> {
        let log = config.dir.join("log");
        let disk = RealDisk::new(&log).map_err(|error| OpenError::Io { path: log, error })?;
        let syncs = disk.syncs();
        let store = Store::open(
            &config.dir.join(crate::TABLES),
            config.table_cache_bytes,
            Remember::STANDARD,
        )?;
        let seams = Seams {
            clock,
            // The incarnation is random and differs on every start.
            seed: config.incarnation as u64,
            disk: Arc::new(disk),
            transport,
        };
        // Log progress during a long replay. The thread exits when the replay ends.
        std::thread::scope(|scope| {
            let (done, ended) = mpsc::channel::<()>();
            let reader = store.reader();
            let tell = move || {
                let from = reader.applied_index();
                while ended.recv_timeout(SAY_EVERY) == Err(RecvTimeoutError::Timeout) {
                    let applied = reader.applied_index();
                    tracing::info!(from, applied, "opening the registry: replaying its log");
                }
            };
            let thread = std::thread::Builder::new().name("progress".to_owned());
            // If the thread cannot start, only the progress messages are lost.
            let _ = thread.spawn_scoped(scope, tell);
            let opened = Self::start(config, seams, store);
            drop(done);
            opened.map(|registry| Self { syncs, ..registry })
        })
    }

    /// Starts a node's registry with the given clock, log disk, transport and tables.
    pub fn start(config: Config, seams: Seams, store: Store) -> Result<Self, OpenError> {
        let (clock, reader) = (Arc::clone(&seams.clock), store.reader());
        let group = glimpse_replication::start(config.replication.clone(), seams, store)?;
        Ok(Self::on(group, &config, clock, reader))
    }

    /// Starts a registry without a Raft thread. The caller drives the returned group.
    #[cfg(any(test, feature = "testing"))]
    pub fn start_driven(
        config: &Config,
        seams: Seams,
        store: Store,
    ) -> Result<(Self, Driven<Store>), OpenError> {
        let (clock, reader) = (Arc::clone(&seams.clock), store.reader());
        let (group, driven) = Driven::start(config.replication.clone(), seams, store)?;
        Ok((Self::on(group, config, clock, reader), driven))
    }

    fn on(group: Handle<Outcome>, config: &Config, clock: Arc<dyn Clock>, reader: Reader) -> Self {
        let home = Replicated {
            group: group.clone(),
            timeout: config.replication.timeout,
            election: config.replication.election(),
        };
        Self {
            group: Some(group),
            ..Self::at_home(Arc::new(home), reader, config, clock)
        }
    }

    /// Creates a registry on the given metadata backend. `reader` must read that backend's tables.
    pub fn at_home(
        home: Arc<dyn Home>,
        reader: Reader,
        config: &Config,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let proposer = Proposer {
            clock,
            raft_id: config.replication.raft_id,
            incarnation: config.incarnation,
            sequence: AtomicU64::new(0),
        };
        Self {
            home,
            group: None,
            reader,
            confirmed: Arc::default(),
            syncs: Arc::default(),
            proposer: Arc::new(proposer),
            bounds: Bounds::default(),
            only_at: None,
            lease: config.upload_lease,
            election: config.replication.election(),
        }
    }

    /// Passes a peer's message to the Raft group. The message may be dropped.
    pub fn receive(&self, message: Message) {
        if let Some(group) = &self.group {
            group.receive(message);
        }
    }

    /// Shuts down gracefully: responds to pending requests, writes a checkpoint and stops the thread.
    pub async fn stop(&self) -> Result<()> {
        self.home.stop().await
    }

    /// Resolves with the reason once the registry has stopped because of a fault.
    pub async fn faulted(&self) -> String {
        self.home.faulted().await
    }

    /// Returns the backend's status. A closed or damaged registry is reported as unavailable.
    pub fn status(&self) -> glimpse_replication::Status {
        let mut status = self.home.status();
        status.away = self.closed().or(status.away).or(self.reader.damage());
        status
    }

    /// Returns the sync latency statistics of the log's disk. They are empty for a simulated disk.
    pub fn syncs(&self) -> &Syncs {
        &self.syncs
    }

    /// Proposes a command with a new id and waits for its outcome. A rejection is returned as an error.
    pub async fn propose(&self, command: Command) -> Result<Outcome> {
        let proposer = &self.proposer;
        let envelope = Envelope {
            id: CommandId {
                client: proposer.incarnation,
                sequence: proposer.sequence.fetch_add(1, Ordering::Relaxed),
            },
            proposer: proposer.raft_id,
            time: proposer.now(),
            command,
            bounds: self.bounds,
            only_at: self.only_at,
        };
        let outcome = self.home.apply(envelope).await?;
        if let Outcome::Rejected(rejection) = outcome {
            return Err(match rejection == Rejection::Closed {
                true => moving::refusal(self.closed()).into(),
                false => rejection.into(),
            });
        }
        Ok(outcome)
    }

    /// Returns a handle whose commands are rejected if they would raise an owner's usage above `bounds`.
    pub fn within(&self, bounds: Bounds) -> Self {
        Self {
            bounds,
            ..self.clone()
        }
    }

    /// Returns a handle whose commands are rejected unless `image` is still at `version`.
    pub fn while_at(&self, image: ImageId, version: Version) -> Self {
        Self {
            only_at: Some((image, version)),
            ..self.clone()
        }
    }

    /// Returns a handle that grants and renews leases for the given duration.
    pub fn leasing(&self, lease: Duration) -> Self {
        Self {
            lease,
            ..self.clone()
        }
    }

    /// Creates an image in status `queued`.
    pub async fn create_image(&self, id: ImageId, attributes: Attributes) -> Result<Image> {
        self.image(Command::CreateImage { id, attributes }).await
    }

    /// Replaces the attributes of an image, if it is still at version `expected`.
    pub async fn update_image(
        &self,
        id: ImageId,
        expected: Version,
        attributes: Attributes,
    ) -> Result<Image> {
        self.image(Command::UpdateImage {
            id,
            expected,
            attributes,
        })
        .await
    }

    /// Replaces an image's attributes and the description of its data, if the image is still at version `expected`.
    pub async fn set_data(
        &self,
        id: ImageId,
        expected: Version,
        attributes: Attributes,
        data: ImageData,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.image(Command::SetData {
            id,
            expected,
            attributes,
            data,
            quota,
        })
        .await
    }

    /// Deletes an image.
    pub async fn delete_image(&self, id: ImageId, expected: Option<Version>) -> Result<()> {
        self.done(Command::DeleteImage { id, expected }).await
    }

    /// Hides an image from clients as if deleted. Its data is kept until the image is deleted at its resulting version.
    pub async fn delay_delete(&self, id: ImageId, expected: Option<Version>) -> Result<()> {
        self.done(Command::DelayDelete { id, expected }).await
    }

    /// Restores an image that is in `pending_delete`.
    pub async fn restore_image(&self, id: ImageId) -> Result<()> {
        self.done(Command::RestoreImage { id }).await
    }

    /// Deactivates or reactivates an image.
    pub async fn set_status(&self, id: ImageId, to: Status) -> Result<Image> {
        self.image(Command::SetStatus { id, to }).await
    }

    /// Adds a tag to an image.
    pub async fn add_tag(&self, id: ImageId, tag: String, quota: Option<u64>) -> Result<()> {
        self.done(Command::AddTag { id, tag, quota }).await
    }

    /// Removes a tag from an image.
    pub async fn remove_tag(&self, id: ImageId, tag: String) -> Result<()> {
        self.done(Command::RemoveTag { id, tag }).await
    }

    /// Shares an image with a project.
    pub async fn add_member(
        &self,
        id: ImageId,
        member: String,
        quota: Option<u64>,
    ) -> Result<Member> {
        self.member(Command::AddMember { id, member, quota }).await
    }

    /// Sets the status of an image member.
    pub async fn set_member_status(
        &self,
        id: ImageId,
        member: String,
        status: MemberStatus,
    ) -> Result<Member> {
        self.member(Command::SetMemberStatus { id, member, status })
            .await
    }

    /// Stops sharing an image with a project.
    pub async fn remove_member(&self, id: ImageId, member: String) -> Result<()> {
        self.done(Command::RemoveMember { id, member }).await
    }

    /// Starts an upload on this node, which moves the image from `queued` to `saving` (or `uploading` for staging). The
    /// upload gets a lease of this handle's lease duration.
    pub async fn begin_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        store: String,
        reserve: u64,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.image(Command::BeginUpload {
            id,
            upload,
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            store,
            reserve,
            quota,
            lease_until: self.lease(),
        })
        .await
    }

    /// Raises the total reservation to `reserve` bytes and renews the lease. Call this well before each lease expires,
    /// even if no more space is needed. A lease that expired because of a clock jump is also renewed, unless it has
    /// been revoked in the meantime.
    pub async fn extend_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        reserve: u64,
        quota: Option<u64>,
    ) -> Result<()> {
        self.done(Command::ExtendUpload {
            id,
            upload,
            reserve,
            quota,
            lease_until: self.lease(),
        })
        .await
    }

    /// Completes an upload. The image becomes active, unless the data went to staging.
    pub async fn finish_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        data: UploadedData,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.image(Command::FinishUpload {
            id,
            upload,
            data,
            quota,
        })
        .await
    }

    /// Revokes an upload whose lease was seen to expire at `lease_seen`, so that it can never finish and its bytes can
    /// be deleted. Rejected if the lease has been renewed since.
    pub async fn condemn_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        lease_seen: Timestamp,
    ) -> Result<()> {
        self.done(Command::CondemnUpload {
            id,
            upload,
            lease_seen,
        })
        .await
    }

    /// Aborts an upload and returns the image to `queued`. Also ends the upload of a deleted image.
    pub async fn abort_upload(&self, id: ImageId, upload: UploadId) -> Result<()> {
        self.done(Command::AbortUpload { id, upload }).await
    }

    /// Removes pending deletes from the queue after the reaper has deleted their data.
    pub async fn data_reaped(&self, sequences: Vec<u64>) -> Result<()> {
        self.done(Command::DataReaped { sequences }).await
    }

    /// Proposes a command that creates or updates a metadata definition namespace, and returns the namespace.
    pub async fn change_namespace(&self, command: MetadefCommand) -> Result<Namespace> {
        match self.propose(Command::Metadef(command)).await? {
            Outcome::Namespace(namespace) => Ok(*namespace),
            // An earlier attempt succeeded, and the namespace was deleted before the retry.
            Outcome::Done => Err(Rejection::NamespaceNotFound.into()),
            outcome @ (Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Definition(..)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    /// Proposes a command that creates or updates one metadata definition, and returns the definition.
    pub async fn change_definition(&self, command: MetadefCommand) -> Result<Definition> {
        match self.propose(Command::Metadef(command)).await? {
            Outcome::Definition(_, _, definition) => Ok(*definition),
            Outcome::Done => Err(Rejection::DefinitionNotFound.into()),
            outcome @ (Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Namespace(_)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    /// Proposes a metadata definition command that returns no record.
    pub async fn change_metadefs(&self, command: MetadefCommand) -> Result<()> {
        self.done(Command::Metadef(command)).await
    }

    /// Creates a task and locks its image. See [`TaskCommand::Begin`].
    pub async fn begin_task(
        &self,
        id: TaskId,
        image: ImageId,
        task: NewTask,
        quota: Option<u64>,
        steal_after: Duration,
        most: u64,
    ) -> Result<Task> {
        let begin = TaskCommand::Begin {
            image,
            task: Box::new(task),
            quota,
            steal_after: micros(steal_after),
            most,
        };
        self.task(id, begin).await
    }

    /// Claims a task for this process.
    pub async fn claim_task(&self, id: TaskId) -> Result<Task> {
        let claim = TaskCommand::Claim {
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            lease_until: self.lease(),
        };
        self.task(id, claim).await
    }

    /// Records a step of a task that this process has claimed, and renews its lease.
    pub async fn step_task(&self, id: TaskId, step: Step) -> Result<Task> {
        let step = TaskCommand::Step {
            incarnation: self.proposer.incarnation,
            lease_until: self.lease(),
            step,
        };
        self.task(id, step).await
    }

    /// Ends a task that this process has claimed. Success commits its results; failure declares that its work has been
    /// rolled back.
    pub async fn end_task(&self, id: TaskId, success: bool, message: String) -> Result<Task> {
        let end = TaskCommand::End {
            incarnation: self.proposer.incarnation,
            success,
            message,
        };
        self.task(id, end).await
    }

    /// Requests the cancellation of a task.
    pub async fn cancel_task(&self, id: TaskId) -> Result<Task> {
        self.task(id, TaskCommand::Cancel).await
    }

    /// Removes a task's record if it has expired.
    pub async fn expire_task(&self, id: TaskId) -> Result<()> {
        let command = TaskCommand::Expire;
        self.done(Command::Task { id, command }).await
    }

    /// Registers a cluster node or updates its details. If `replaces` is true, the node replaces any other node with
    /// the same name.
    pub async fn put_node(&self, node: Node, replaces: bool) -> Result<()> {
        self.cluster(ClusterCommand::PutNode { node, replaces })
            .await
    }

    /// Permanently removes a node from the cluster.
    pub async fn remove_node(&self, raft_id: u64) -> Result<()> {
        self.cluster(ClusterCommand::RemoveNode { raft_id }).await
    }

    /// Acquires or renews the lease on a singleton task for this process. The caller must count the lease period from
    /// before this call.
    ///
    /// Fails with [`Rejection::DutyHeld`] if another process holds the lease. For `stood_still`, see
    /// [`ClusterCommand::TakeDuty`].
    pub async fn take_duty(
        &self,
        name: &str,
        lease: Duration,
        stood_still: Option<Timestamp>,
    ) -> Result<()> {
        let duty = Duty {
            name: name.to_owned(),
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            lease_until: self.leasing(lease).lease(),
        };
        self.cluster(ClusterCommand::TakeDuty { duty, stood_still })
            .await
    }

    /// Releases the lease on a singleton task, so that other nodes need not wait for it to expire.
    pub async fn leave_duty(&self, name: &str) -> Result<()> {
        self.cluster(ClusterCommand::LeaveDuty {
            name: name.to_owned(),
            incarnation: self.proposer.incarnation,
        })
        .await
    }

    /// Stores an internal key-value record for a worker, or removes it if `note` is `None`. Fails with `NodeTooOld`
    /// while any node cannot decode the command.
    pub async fn put_note(&self, key: &str, note: Option<String>) -> Result<()> {
        self.require(NOTES).await?;
        let key = key.to_owned();
        self.cluster(ClusterCommand::PutNote { key, note }).await
    }

    /// Fails with `NodeTooOld` unless all nodes support this feature level.
    pub(crate) async fn require(&self, features: u32) -> Result<()> {
        match self.all_know(features, &self.read().await?.cluster()?) {
            true => Ok(()),
            false => Err(Rejection::NodeTooOld.into()),
        }
    }

    pub(crate) fn all_know(&self, features: u32, known: &Cluster) -> bool {
        let is_alone = known.live().next().is_none() && self.status().members.len() <= 1;
        known.features >= features || is_alone
    }

    async fn cluster(&self, command: ClusterCommand) -> Result<()> {
        self.done(Command::Cluster(command)).await
    }

    /// Changes the membership of the underlying Raft group. See [`Handle::change_members`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<()> {
        let group = self.group.as_ref().ok_or(Unavailable::NoLeader)?;
        Ok(group.change_members(change).await?)
    }

    /// Transfers leadership to another node. See [`Handle::hand_over`].
    pub async fn hand_over(&self, to: Option<u64>, patience: Duration) -> bool {
        match &self.group {
            Some(group) => group.hand_over(to, patience).await,
            None => false,
        }
    }

    /// Reports that a node's process has exited. See [`Handle::gone`].
    pub fn gone(&self, node: u64) {
        if let Some(group) = &self.group {
            group.gone(node);
        }
    }

    /// Returns how long a leader may be silent before a new one is elected.
    pub fn election(&self) -> Duration {
        self.election
    }

    /// Returns the Raft id of this node.
    pub fn node(&self) -> u64 {
        self.proposer.raft_id
    }

    /// Confirms the current read position with the backend (Raft's ReadIndex), and caches it for
    /// [`Registry::read_within`]. Afterwards, [`Registry::image_local`] reflects every write that any node acknowledged
    /// before this call.
    pub async fn confirm(&self) -> Result<Confirmed> {
        let asked = Instant::now();
        let index = self.home.read_index().await?;
        if let why @ Some(_) = self.closed() {
            return Err(moving::refusal(why).into());
        }
        let now = Confirmed { asked, index };
        let mut confirmed = self.confirmed.lock();
        if confirmed.is_none_or(|last| last.asked < asked) {
            *confirmed = Some(now);
        }
        Ok(now)
    }

    /// Returns a view that includes every write acknowledged before this call.
    pub async fn read(&self) -> Result<View> {
        self.read_at(self.confirm().await?)
    }

    /// Returns a view at least as new as the confirmed position `now`.
    pub fn read_at(&self, now: Confirmed) -> Result<View> {
        let view = self.read_up_to(now.index);
        Ok(view.ok_or_else(|| fault("reading")("what is confirmed is not applied"))?)
    }

    /// Returns the start time of the last confirmed read. In a cluster, one happens every second.
    pub fn last_read(&self) -> Option<Instant> {
        self.confirmed.lock().map(|confirmed| confirmed.asked)
    }

    /// Returns a view and an instant, such that the view includes every write acknowledged before that instant. The
    /// instant is at most `most` ago, unless a new confirmation was needed and took longer than that.
    pub async fn read_within(&self, most: Duration) -> Result<(View, Instant)> {
        let confirmed = *self.confirmed.lock();
        if let Some(Confirmed { asked, index }) = confirmed
            && asked.elapsed() <= most
            && let Some(view) = self.read_up_to(index)
        {
            return Ok((view, asked));
        }
        let now = self.confirm().await?;
        Ok((self.read_at(now)?, now.asked))
    }

    /// Returns a view that includes the entry at `index`, if this node has applied it.
    fn read_up_to(&self, index: LogIndex) -> Option<View> {
        Some(self.reader.view()).filter(|view| view.applied_index() >= index)
    }

    /// Returns an image from this node's local state. Under concurrent writes this is cheaper than
    /// [`Registry::read_local`].
    pub fn image_local(&self, id: ImageId) -> Result<Option<Arc<Image>>> {
        self.reader.image(id)
    }

    /// Returns the state machine time of the last entry that this node has applied.
    pub fn time(&self) -> Timestamp {
        self.reader.time()
    }

    /// Returns a view of this node's local state without contacting the backend, so it may be stale. Meant for workers
    /// and metrics.
    pub fn read_local(&self) -> View {
        self.reader.view()
    }

    /// Returns the wall-clock time that this node's next command would carry. State machine time, by contrast, does not
    /// advance between commands.
    pub fn clock(&self) -> Timestamp {
        self.proposer.now()
    }

    /// Returns this process's incarnation: the random id that identifies it in uploads and leases.
    pub fn incarnation(&self) -> u128 {
        self.proposer.incarnation
    }

    async fn image(&self, command: Command) -> Result<Image> {
        match self.propose(command).await? {
            // There is normally no other reference, so this does not clone.
            Outcome::Image(image) => Ok(Arc::unwrap_or_clone(image)),
            // An earlier attempt succeeded, and the image was deleted before the retry.
            Outcome::Done => Err(Rejection::ImageNotFound.into()),
            outcome @ (Outcome::Member(_)
            | Outcome::Namespace(_)
            | Outcome::Definition(..)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    async fn member(&self, command: Command) -> Result<Member> {
        match self.propose(command).await? {
            Outcome::Member(member) => Ok(member),
            Outcome::Done => Err(Rejection::MemberNotFound.into()),
            outcome @ (Outcome::Image(_)
            | Outcome::Namespace(_)
            | Outcome::Definition(..)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    async fn done(&self, command: Command) -> Result<()> {
        match self.propose(command).await? {
            Outcome::Done => Ok(()),
            outcome @ (Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Namespace(_)
            | Outcome::Definition(..)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    async fn task(&self, id: TaskId, command: TaskCommand) -> Result<Task> {
        match self.propose(Command::Task { id, command }).await? {
            Outcome::Task(task) => Ok(*task),
            Outcome::Done => Err(Rejection::TaskNotFound.into()),
            outcome @ (Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Namespace(_)
            | Outcome::Definition(..)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    /// Returns the expiry of a lease that starts now. It counts from state machine time if that is ahead of the local
    /// clock.
    fn lease(&self) -> Timestamp {
        let now = self.proposer.now().max(self.reader.time());
        let lease = micros(self.lease);
        Timestamp(now.0.saturating_add(lease))
    }
}

impl Proposer {
    fn now(&self) -> Timestamp {
        Timestamp(micros(self.clock.wall()))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Returns the error for an outcome of a kind that the command should never produce.
fn unexpected(outcome: &Outcome) -> Error {
    let kind = match outcome {
        Outcome::Image(_) => "an image",
        Outcome::Member(_) => "a member",
        Outcome::Namespace(_) => "a namespace",
        Outcome::Definition(..) => "a definition",
        Outcome::Done => "nothing",
        Outcome::Rejected(_) => "a rejection",
        Outcome::Task(_) => "a task",
    };
    fault("answering a command")(format!("unexpected outcome: {kind}")).into()
}
