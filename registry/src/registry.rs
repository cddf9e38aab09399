//! The handle on a running registry: typed calls that propose a command and give back its outcome,
//! and views to read from.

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

/// How often a long replay says how far it is.
const SAY_EVERY: Duration = Duration::from_secs(3);

/// A handle on the registry; cheap to clone.
#[derive(Clone)]
pub struct Registry {
    pub(crate) home: Arc<dyn Home>,
    /// Where that is a group: for what only a group has.
    group: Option<Handle<Outcome>>,
    pub(crate) reader: Reader,
    confirmed: Arc<Mutex<Option<Confirmed>>>,
    syncs: Arc<Syncs>,
    proposer: Arc<Proposer>,
    bounds: Bounds,
    only_at: Option<(ImageId, Version)>,
    lease: Duration,
    /// How long a leader may be silent.
    election: Duration,
}

/// How far the group is: everything acknowledged before `asked` is in the log up to `index`, and applied here.
#[derive(Debug, Clone, Copy)]
pub struct Confirmed {
    asked: Instant,
    index: LogIndex,
}

/// What envelopes are made of.
struct Proposer {
    clock: Arc<dyn Clock>,
    raft_id: u64,
    incarnation: u128,
    sequence: AtomicU64,
}

impl Registry {
    /// Opens or makes the registry of a node that is alone, on real disks, replays what the tables lack, and
    /// starts its group.
    pub fn open(config: Config, clock: Arc<dyn Clock>) -> Result<Self, OpenError> {
        Self::open_among(config, clock, Box::new(NoPeers))
    }

    /// The same of a node with peers, whose messages go to [`Registry::receive`]. Who leads is not known yet on
    /// return.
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
            // The incarnation is random, and another one at every start.
            seed: config.incarnation as u64,
            disk: Arc::new(disk),
            transport,
        };
        // A long replay is not silent. The thread ends with it.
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
            // Without it nothing is said.
            let _ = thread.spawn_scoped(scope, tell);
            let opened = Self::start(config, seams, store);
            drop(done);
            opened.map(|registry| Self { syncs, ..registry })
        })
    }

    /// Starts the registry of a node on whatever clock, log, transport and tables are given.
    pub fn start(config: Config, seams: Seams, store: Store) -> Result<Self, OpenError> {
        let (clock, reader) = (Arc::clone(&seams.clock), store.reader());
        let group = glimpse_replication::start(config.replication.clone(), seams, store)?;
        Ok(Self::on(group, &config, clock, reader))
    }

    /// The same without a thread: whoever holds the group lets it do its work.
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

    /// The registry that is kept in that home, which has the tables behind `reader`.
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

    /// Takes a message from a peer, or drops it.
    pub fn receive(&self, message: Message) {
        if let Some(group) = &self.group {
            group.receive(message);
        }
    }

    /// Ends it in order: pending answers, checkpoint, thread.
    pub async fn stop(&self) -> Result<()> {
        self.home.stop().await
    }

    /// Resolves when the registry has stopped on a fault, with the reason.
    pub async fn faulted(&self) -> String {
        self.home.faulted().await
    }

    /// What its home says of itself.
    pub fn status(&self) -> glimpse_replication::Status {
        let mut status = self.home.status();
        status.away = self.closed().or(status.away).or(self.reader.damage());
        status
    }

    /// How long the disk of the log takes; nothing on a simulated one.
    pub fn syncs(&self) -> &Syncs {
        &self.syncs
    }

    /// Proposes a command under a fresh id and waits for its outcome. A rejection is an error.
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

    /// The same registry, where what this handle does leaves no owner with more than that.
    pub fn within(&self, bounds: Bounds) -> Self {
        Self {
            bounds,
            ..self.clone()
        }
    }

    /// The same registry, where what this handle does is refused once the image is at another version.
    pub fn while_at(&self, image: ImageId, version: Version) -> Self {
        Self {
            only_at: Some((image, version)),
            ..self.clone()
        }
    }

    /// The same registry, where the leases that this handle gives or renews last so long.
    pub fn leasing(&self, lease: Duration) -> Self {
        Self {
            lease,
            ..self.clone()
        }
    }

    /// Makes a queued image.
    pub async fn create_image(&self, id: ImageId, attributes: Attributes) -> Result<Image> {
        self.image(Command::CreateImage { id, attributes }).await
    }

    /// Replaces the attributes of an image that is still at `expected`.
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

    /// Replaces the attributes of an image that is still at `expected`, and what is known of its data.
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

    /// Deletes an image for its users; its data stays until it is deleted at the version that it has then.
    pub async fn delay_delete(&self, id: ImageId, expected: Option<Version>) -> Result<()> {
        self.done(Command::DelayDelete { id, expected }).await
    }

    /// Brings an image back whose data was not removed yet.
    pub async fn restore_image(&self, id: ImageId) -> Result<()> {
        self.done(Command::RestoreImage { id }).await
    }

    /// Deactivates or reactivates.
    pub async fn set_status(&self, id: ImageId, to: Status) -> Result<Image> {
        self.image(Command::SetStatus { id, to }).await
    }

    /// Adds a tag.
    pub async fn add_tag(&self, id: ImageId, tag: String, quota: Option<u64>) -> Result<()> {
        self.done(Command::AddTag { id, tag, quota }).await
    }

    /// Removes a tag.
    pub async fn remove_tag(&self, id: ImageId, tag: String) -> Result<()> {
        self.done(Command::RemoveTag { id, tag }).await
    }

    /// Adds a member.
    pub async fn add_member(
        &self,
        id: ImageId,
        member: String,
        quota: Option<u64>,
    ) -> Result<Member> {
        self.member(Command::AddMember { id, member, quota }).await
    }

    /// Answers for a member.
    pub async fn set_member_status(
        &self,
        id: ImageId,
        member: String,
        status: MemberStatus,
    ) -> Result<Member> {
        self.member(Command::SetMemberStatus { id, member, status })
            .await
    }

    /// Removes a member.
    pub async fn remove_member(&self, id: ImageId, member: String) -> Result<()> {
        self.done(Command::RemoveMember { id, member }).await
    }

    /// Starts an upload on this node: queued → saving. The lease is `lease` from the machine's time.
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

    /// Raises the reservation to `reserve` bytes in all and renews the lease. To be called well
    /// within each lease, also when nothing more is to be reserved. A lease that is over, because a
    /// clock jumped, is renewed too, unless the upload was condemned meanwhile.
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

    /// Makes the image active.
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

    /// Makes sure that an upload whose lease was seen to end at `lease_seen` never finishes, so that
    /// its bytes may be removed. Refused if it has renewed its lease.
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

    /// Gives an upload up: saving → queued. Also ends the upload of a deleted image.
    pub async fn abort_upload(&self, id: ImageId, upload: UploadId) -> Result<()> {
        self.done(Command::AbortUpload { id, upload }).await
    }

    /// Tells that the reaper has removed data.
    pub async fn data_reaped(&self, sequences: Vec<u64>) -> Result<()> {
        self.done(Command::DataReaped { sequences }).await
    }

    /// Makes or changes a namespace of metadata definitions, with a command that answers with it.
    pub async fn change_namespace(&self, command: MetadefCommand) -> Result<Namespace> {
        match self.propose(Command::Metadef(command)).await? {
            Outcome::Namespace(namespace) => Ok(*namespace),
            // Done by the first of two attempts, and gone before the second.
            Outcome::Done => Err(Rejection::NamespaceNotFound.into()),
            outcome @ (Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Definition(..)
            | Outcome::Task(_)
            | Outcome::Rejected(_)) => Err(unexpected(&outcome)),
        }
    }

    /// Makes or changes one metadata definition, with a command that answers with it.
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

    /// Changes metadata definitions, with a command that answers with nothing.
    pub async fn change_metadefs(&self, command: MetadefCommand) -> Result<()> {
        self.done(Command::Metadef(command)).await
    }

    /// Makes a task and takes the lock of its image. See [`TaskCommand::Begin`].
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

    /// Takes a task over for this process.
    pub async fn claim_task(&self, id: TaskId) -> Result<Task> {
        let claim = TaskCommand::Claim {
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            lease_until: self.lease(),
        };
        self.task(id, claim).await
    }

    /// Records a step of a task that this process has, and renews its lease.
    pub async fn step_task(&self, id: TaskId, step: Step) -> Result<Task> {
        let step = TaskCommand::Step {
            incarnation: self.proposer.incarnation,
            lease_until: self.lease(),
            step,
        };
        self.task(id, step).await
    }

    /// Ends a task that this process has: commits it, or says that all of it is undone.
    pub async fn end_task(&self, id: TaskId, success: bool, message: String) -> Result<Task> {
        let end = TaskCommand::End {
            incarnation: self.proposer.incarnation,
            success,
            message,
        };
        self.task(id, end).await
    }

    /// Asks for the end of a task.
    pub async fn cancel_task(&self, id: TaskId) -> Result<Task> {
        self.task(id, TaskCommand::Cancel).await
    }

    /// Removes the record of a task whose time is over.
    pub async fn expire_task(&self, id: TaskId) -> Result<()> {
        let command = TaskCommand::Expire;
        self.done(Command::Task { id, command }).await
    }

    /// Makes a node of the cluster known, or changes what is known of it. `replaces`: it takes the place of
    /// another one of its name.
    pub async fn put_node(&self, node: Node, replaces: bool) -> Result<()> {
        self.cluster(ClusterCommand::PutNode { node, replaces })
            .await
    }

    /// Ends a node's membership for good.
    pub async fn remove_node(&self, raft_id: u64) -> Result<()> {
        self.cluster(ClusterCommand::RemoveNode { raft_id }).await
    }

    /// Takes for this process what one node does at a time, or renews its lease. That counts from before this
    /// call; [`Rejection::DutyHeld`]: it is another's. For `stood_still` see [`ClusterCommand::TakeDuty`].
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

    /// Gives it back, so that nobody waits for the end of the lease.
    pub async fn leave_duty(&self, name: &str) -> Result<()> {
        self.cluster(ClusterCommand::LeaveDuty {
            name: name.to_owned(),
            incarnation: self.proposer.incarnation,
        })
        .await
    }

    /// Keeps a worker's note; `None` removes it. `NodeTooOld` while a node of the cluster could not read the command.
    pub async fn put_note(&self, key: &str, note: Option<String>) -> Result<()> {
        self.require(NOTES).await?;
        let key = key.to_owned();
        self.cluster(ClusterCommand::PutNote { key, note }).await
    }

    /// `NodeTooOld` unless all nodes have these features.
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

    /// Changes who is a member of the group below. See [`Handle::change_members`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<()> {
        let group = self.group.as_ref().ok_or(Unavailable::NoLeader)?;
        Ok(group.change_members(change).await?)
    }

    /// Has another node lead. See [`Handle::hand_over`].
    pub async fn hand_over(&self, to: Option<u64>, patience: Duration) -> bool {
        match &self.group {
            Some(group) => group.hand_over(to, patience).await,
            None => false,
        }
    }

    /// Tells of a node whose process has ended. See [`Handle::gone`].
    pub fn gone(&self, node: u64) {
        if let Some(group) = &self.group {
            group.gone(node);
        }
    }

    /// How long a leader may be silent before another one is elected.
    pub fn election(&self) -> Duration {
        self.election
    }

    /// The raft id of this node.
    pub fn node(&self) -> u64 {
        self.proposer.raft_id
    }

    /// Asks the group how far it is (ReadIndex), and notes it for [`Registry::read_within`]. From then on
    /// [`Registry::image_local`] tells of an image what every node has acknowledged before this call.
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

    /// A view at least as new as every write acknowledged before this call.
    pub async fn read(&self) -> Result<View> {
        self.read_at(self.confirm().await?)
    }

    /// A view at least as new as that.
    pub fn read_at(&self, now: Confirmed) -> Result<View> {
        let view = self.read_up_to(now.index);
        Ok(view.ok_or_else(|| fault("reading")("what is confirmed is not applied"))?)
    }

    /// When the last read that was answered began. In a cluster there is one every second.
    pub fn last_read(&self) -> Option<Instant> {
        self.confirmed.lock().map(|confirmed| confirmed.asked)
    }

    /// A view that lacks nothing that was acknowledged before some moment, and which: `most` ago at most, unless the group
    /// had to be asked and took longer.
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

    /// A view that has the entry at `index`, if this node has applied it.
    fn read_up_to(&self, index: LogIndex) -> Option<View> {
        Some(self.reader.view()).filter(|view| view.applied_index() >= index)
    }

    /// An image as this node has it: cheaper than [`Registry::read_local`] while others write.
    pub fn image_local(&self, id: ImageId) -> Result<Option<Arc<Image>>> {
        self.reader.image(id)
    }

    /// The machine's time, of what this node has applied.
    pub fn time(&self) -> Timestamp {
        self.reader.time()
    }

    /// A view of what this node has applied, without asking the group: for workers and metrics.
    pub fn read_local(&self) -> View {
        self.reader.view()
    }

    /// The time that the next command of this node would carry. The machine's own time stands still
    /// between commands.
    pub fn clock(&self) -> Timestamp {
        self.proposer.now()
    }

    /// This process' incarnation, as uploads carry it.
    pub fn incarnation(&self) -> u128 {
        self.proposer.incarnation
    }

    async fn image(&self, command: Command) -> Result<Image> {
        match self.propose(command).await? {
            // Nobody else has it.
            Outcome::Image(image) => Ok(Arc::unwrap_or_clone(image)),
            // Done by the first of two attempts, and gone before the second.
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

    /// The end of a lease that begins now, in the machine's time, which may be ahead of the clock.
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

/// The machine gave an answer of another kind than it gives to this command.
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
