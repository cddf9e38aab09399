//! The group as the rest of the program holds it.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{Builder, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::{
    Config, Fault, Leader, LogIndex, MemberChange, Seams, StartError, StateMachine, Status,
    Unavailable,
    core::{Core, Parts},
    driver::{self, Driver, STOPPED},
    inbox::Inbox,
    members,
    proposals::Proposal,
    transport::Message,
};

/// What the thread and the handles share.
pub(crate) struct Shared<O> {
    pub(crate) inbox: Inbox<O>,
    /// See [`Core::applied_alone`].
    applied_alone: Arc<AtomicU64>,
    status: Mutex<Status>,
    leader: watch::Sender<Leader>,
    /// Wakes in the order of waiting, where a `watch` leaves that to chance: a simulation must run the same way twice.
    leader_changed: Notify,
    ended: watch::Sender<Option<Result<(), Fault>>>,
}

impl<O> Shared<O> {
    /// Shows what the group says of itself.
    pub(crate) fn publish(&self, status: Status) {
        let leader = Leader {
            term: status.term,
            raft_id: status.leader,
        };
        *self.status.lock() = status;
        let changed = self.leader.send_if_modified(|known| {
            let changed = *known != leader;
            *known = leader;
            changed
        });
        if changed {
            self.leader_changed.notify_waiters();
        }
    }

    pub(crate) fn end(&self, result: Result<(), Fault>) {
        let why = match &result {
            Ok(()) => STOPPED.to_owned(),
            Err(fault) => {
                tracing::error!(%fault, "the group has stopped");
                fault.to_string()
            }
        };
        self.applied_alone.store(0, Ordering::Release);
        // A panic leaves the inbox open.
        self.inbox.close(why.as_str().into());
        self.status.lock().stopped = Some(why);
        self.ended.send_replace(Some(result));
    }
}

/// Stops the thread when the last handle is gone.
struct Owner<O> {
    shared: Arc<Shared<O>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    timeout: Duration,
    max_command_bytes: usize,
}

impl<O> Drop for Owner<O> {
    fn drop(&mut self) {
        self.shared.inbox.stop();
    }
}

/// A handle on a running group; cheap to clone. When the last one is dropped the group stops.
pub struct Handle<O>(Arc<Owner<O>>);

impl<O> Clone for Handle<O> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Starts the group on its named thread. A first start does as [`Config::beginning`] says.
///
/// Blocks while the log is read and replayed; on return a sole voter leads and has applied
/// everything.
pub fn start<M: StateMachine>(
    config: Config,
    seams: Seams,
    machine: M,
) -> Result<Handle<M::Outcome>, StartError> {
    let (handle, driver) = assemble(config, seams, machine)?;
    let theirs = Arc::clone(&handle.0.shared);
    let thread = Builder::new().name("raft".to_owned()).spawn(move || {
        // raft-rs panics where its invariants are broken; that must stop the node, not hang it.
        let result = catch_unwind(AssertUnwindSafe(|| driver::run(driver, &theirs)));
        theirs.end(result.unwrap_or_else(|panic| {
            Err(Fault {
                what: "the Raft thread panicked",
                cause: panic_message(panic.as_ref()),
            })
        }));
    })?;
    *handle.0.thread.lock() = Some(thread);
    Ok(handle)
}

/// A group that somebody has to drive, and the handle on it.
pub(crate) fn assemble<M: StateMachine>(
    config: Config,
    seams: Seams,
    machine: M,
) -> Result<(Handle<M::Outcome>, Driver<M>), StartError> {
    let (timeout, max_command_bytes) = (config.timeout, config.max_command_bytes);
    let inbox = Inbox::new(config.queue);
    let core = Core::new(Parts {
        seed: seams.seed,
        config,
        disk: seams.disk,
        transport: seams.transport,
        machine,
    })?;
    let shared = Arc::new(Shared {
        inbox,
        applied_alone: Arc::clone(core.applied_alone()),
        status: Mutex::new(Status::default()),
        leader: watch::Sender::default(),
        leader_changed: Notify::new(),
        ended: watch::Sender::new(None),
    });
    shared.publish(core.status());
    let handle = Handle(Arc::new(Owner {
        shared,
        thread: Mutex::default(),
        timeout,
        max_command_bytes,
    }));
    Ok((handle, Driver::new(core, seams.clock)))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "no message".to_owned())
}

impl<O: Send + 'static> Handle<O> {
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn shared(&self) -> &Arc<Shared<O>> {
        &self.0.shared
    }

    /// Proposes a command and waits until it is applied here. Dropping the future does not take
    /// the command back.
    pub async fn propose(&self, command: Bytes) -> Result<O, Unavailable> {
        let (size, limit) = (command.len(), self.0.max_command_bytes);
        if size > limit {
            return Err(Unavailable::TooLarge { size, limit });
        }
        self.take(Proposal::Command(command)).await
    }

    /// Changes the members, and waits until that holds here. See [`crate::core::Core::change_members`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<(), Unavailable> {
        let change = Proposal::Members(members::encode(change));
        self.take(change).await.map(drop)
    }

    async fn take(&self, proposal: Proposal) -> Result<O, Unavailable> {
        let (answer, answered) = oneshot::channel();
        if self.0.shared.inbox.propose(proposal, answer)? {
            self.wake_soon();
        }
        self.wait(answered).await
    }

    /// Has another member lead, that one or whoever fits, and waits for so long at most until one does. This
    /// node must lead, or be the one. Whether there is another leader now.
    pub async fn hand_over(&self, to: Option<u64>, patience: Duration) -> bool {
        let mut leader = self.leader();
        let before = leader.borrow_and_update().raft_id;
        self.0.shared.inbox.hand_over(to);
        let other = |now: &Leader| now.raft_id != 0 && now.raft_id != before;
        let changed = tokio::time::timeout(patience, leader.wait_for(other)).await;
        matches!(changed, Ok(Ok(_)))
    }

    /// Tells of a peer whose process has ended: if it led, another leader is elected at once.
    pub fn gone(&self, peer: u64) {
        self.0.shared.inbox.gone(peer);
    }

    /// Who leads, and a word whenever that changes.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.0.shared.leader.subscribe()
    }

    /// Returns when somebody leads, and not as `before`.
    pub async fn another_leader(&self, before: Leader) {
        let shared = &self.0.shared;
        loop {
            let changed = shared.leader_changed.notified();
            let now = *shared.leader.borrow();
            if now.raft_id != 0 && now != before {
                return;
            }
            changed.await;
        }
    }

    /// Waits until this node has applied every write acknowledged before the call (ReadIndex;
    /// whoever waits shares one round). Returns the index applied. Where there is no other member, that holds at once.
    pub async fn read_index(&self) -> Result<LogIndex, Unavailable> {
        match self.0.shared.applied_alone.load(Ordering::Acquire) {
            0 => {}
            applied => {
                // Who reads again and again lets others run.
                tokio::task::consume_budget().await;
                return Ok(applied);
            }
        }
        let (answer, answered) = oneshot::channel();
        if self.0.shared.inbox.read(answer)? {
            self.wake_soon();
        }
        self.wait(answered).await
    }

    /// Wakes the thread once everyone who is ready to run now has come along: one wake-up and one round for all.
    fn wake_soon(&self) {
        // A task of its own, since a caller that is polled again would not wait for them.
        let shared = self.0.shared.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            shared.inbox.wake();
        });
    }

    /// The thread has its own deadline, in ticks; this one holds even while the disk stalls it.
    async fn wait<T>(
        &self,
        answered: oneshot::Receiver<Result<T, Unavailable>>,
    ) -> Result<T, Unavailable> {
        match tokio::time::timeout(self.0.timeout, answered).await {
            Ok(Ok(answer)) => answer,
            // Only a thread that panicked leaves somebody without an answer.
            Ok(Err(_)) => Err(Unavailable::Stopped("the Raft thread has ended".into())),
            Err(_) => Err(Unavailable::Timeout),
        }
    }

    /// Hands over a message from a peer; dropped if too many wait.
    pub fn receive(&self, message: Message) {
        self.0.shared.inbox.receive(message);
    }

    /// What the group says of itself.
    pub fn status(&self) -> Status {
        self.0.shared.status.lock().clone()
    }

    /// Resolves when the group has stopped on a fault, with the reason; never after an orderly
    /// end.
    pub async fn faulted(&self) -> String {
        match self.ended().await {
            Err(fault) => fault.to_string(),
            Ok(()) => std::future::pending().await,
        }
    }

    async fn ended(&self) -> Result<(), Fault> {
        let mut ended = self.0.shared.ended.subscribe();
        match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            // The sender lives in what we hold.
            Err(_) => Ok(()),
        }
    }

    /// Ends the group in order: answers who waits, checkpoints the machine, joins the thread. The
    /// machine is dropped on return. Calling it again gives the same result.
    pub async fn stop(&self) -> Result<(), Fault> {
        self.0.shared.inbox.stop();
        let result = self.ended().await;
        let thread = self.0.thread.lock().take();
        // It has nothing left to do, so this does not block.
        if let Some(thread) = thread {
            let _ = thread.join();
        }
        result
    }
}
