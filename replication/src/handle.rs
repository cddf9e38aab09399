//! Starts a Raft group on its own thread, and provides the async handle through which the rest of the program uses it.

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
use glimpse_base::clock::Clock;
use parking_lot::Mutex;
use raft::eraftpb::Entry;
use tokio::sync::{Notify, oneshot, watch};

use crate::{
    Config, Fault, Impairment, Leader, LogIndex, MemberChange, Seams, StartError, StateMachine,
    Status, Unavailable,
    core::{Core, Parts},
    driver::{self, Driver, STOPPED},
    impairment::STALL_TIMEOUT,
    inbox::Inbox,
    members,
    proposals::command_to_log_entry,
    transport::Message,
};

/// State shared between the Raft thread and the handles.
pub(crate) struct Shared<O> {
    pub(crate) inbox: Inbox<O>,
    /// The applied index while this node is the only member, or 0. See [`Core::standalone_applied`].
    standalone_applied: Arc<AtomicU64>,
    status: Mutex<Status>,
    clock: Arc<dyn Clock>,
    /// The core's impairment, and the monotonic time from which the Raft thread counts as stalled. `None` while no
    /// thread runs.
    progress: Mutex<Option<(Option<Impairment>, Duration)>>,
    leader: watch::Sender<Leader>,
    /// Signals a change of leader. Unlike a `watch`, it wakes waiters in order, which keeps simulations deterministic.
    leader_changed: Notify,
    ended: watch::Sender<Option<Result<(), Fault>>>,
}

impl<O> Shared<O> {
    /// Publishes the group's status, and notifies waiters if the leader has changed.
    pub(crate) fn publish_status(&self, status: Status) {
        let leader = Leader {
            term: status.term,
            raft_id: status.leader,
        };
        *self.status.lock() = status;
        let replace = |known: &mut Leader| std::mem::replace(known, leader) != leader;
        if self.leader.send_if_modified(replace) {
            self.leader_changed.notify_waiters();
        }
    }

    /// Records that the Raft thread begins an iteration, in which it may sleep until the monotonic time `wakes_at`.
    pub(crate) fn publish_progress(&self, impairment: Option<Impairment>, wakes_at: Duration) {
        *self.progress.lock() = Some((impairment, wakes_at.saturating_add(STALL_TIMEOUT)));
    }

    pub(crate) fn mark_stopped(&self, result: Result<(), Fault>) {
        let reason = match &result {
            Ok(()) => STOPPED.to_owned(),
            Err(fault) => {
                tracing::error!(%fault, "the registry has stopped after a fault");
                fault.to_string()
            }
        };
        self.standalone_applied.store(0, Ordering::Release);
        // Close the inbox here too, because after a panic the Raft loop has not done so.
        self.inbox.close(reason.as_str().into());
        *self.progress.lock() = None;
        self.status.lock().stopped = Some(reason);
        self.ended.send_replace(Some(result));
    }
}

/// Stops the Raft thread when the last handle is dropped.
struct ThreadGuard<O> {
    shared: Arc<Shared<O>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    timeout: Duration,
    max_command_bytes: usize,
}

impl<O> Drop for ThreadGuard<O> {
    fn drop(&mut self) {
        self.shared.inbox.stop();
    }
}

/// A handle on a running group; cheap to clone. When the last one is dropped the group stops.
pub struct Handle<O>(Arc<ThreadGuard<O>>);

impl<O> Clone for Handle<O> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Starts the group on a dedicated thread. If there is no log yet, [`Config::beginning`] decides what happens.
///
/// Blocks while the log is read and replayed. If this node is the only voter, it is the leader on return and has
/// applied its whole log.
pub fn start<M: StateMachine>(
    config: Config,
    seams: Seams,
    machine: M,
) -> Result<Handle<M::Outcome>, StartError> {
    let (handle, driver) = create_raft_group(config, seams, machine)?;
    let shared = Arc::clone(&handle.0.shared);
    let thread = Builder::new().name("raft".to_owned()).spawn(move || {
        // raft-rs panics where its invariants are broken; that must stop the node, not hang it.
        let result = catch_unwind(AssertUnwindSafe(|| driver::run_raft_loop(driver, &shared)));
        shared.mark_stopped(result.unwrap_or_else(|panic| {
            let cause = panic_message(panic.as_ref());
            Err(Fault::new("the Raft thread panicked", cause))
        }));
    })?;
    *handle.0.thread.lock() = Some(thread);
    Ok(handle)
}

/// Creates a group without starting a thread. Returns its handle and the driver that the caller must run.
pub(crate) fn create_raft_group<M: StateMachine>(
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
        standalone_applied: Arc::clone(&core.standalone_applied),
        status: Mutex::new(Status::default()),
        clock: Arc::clone(&seams.clock),
        progress: Mutex::default(),
        leader: watch::Sender::default(),
        leader_changed: Notify::new(),
        ended: watch::Sender::new(None),
    });
    shared.publish_status(core.status());
    let handle = Handle(Arc::new(ThreadGuard {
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

    /// Proposes a command and waits until it is applied on this node. Dropping the future does not reliably cancel the
    /// command.
    pub async fn propose(&self, command: Bytes) -> Result<O, Unavailable> {
        let size = command.len();
        let limit = self.0.max_command_bytes;
        if size > limit {
            return Err(Unavailable::TooLarge { size, limit });
        }
        self.submit(command_to_log_entry(command)).await
    }

    /// Proposes a membership change and waits until it is applied on this node. See
    /// [`crate::core::Core::change_members`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<(), Unavailable> {
        self.submit(members::membership_change_entry(change))
            .await
            .map(drop)
    }

    async fn submit(&self, proposal: Entry) -> Result<O, Unavailable> {
        let (sender, receiver) = oneshot::channel();
        if self.0.shared.inbox.propose(proposal, sender)? {
            self.wake_raft_thread_after_yield();
        }
        self.await_response(receiver).await
    }

    /// Transfers leadership to `to`, or to the best candidate if that is `None`. This node must be the leader or be
    /// `to`. Returns true if the leader changes within `timeout`.
    pub async fn hand_over(&self, to: Option<u64>, timeout: Duration) -> bool {
        let mut leader = self.leader();
        let before = leader.borrow_and_update().raft_id;
        self.0.shared.inbox.transfer_leadership(to);
        let is_new = |now: &Leader| now.raft_id != 0 && now.raft_id != before;
        let changed = tokio::time::timeout(timeout, leader.wait_for(is_new)).await;
        matches!(changed, Ok(Ok(_)))
    }

    /// Reports that a peer's process has exited. If it was the leader, an election starts at once.
    pub fn report_peer_exit(&self, peer: u64) {
        self.0.shared.inbox.report_peer_exit(peer);
    }

    /// Returns a receiver that holds the current leader and is notified of every change.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.0.shared.leader.subscribe()
    }

    /// Waits until a leader is known whose ID or term differs from `before`.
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

    /// Waits until this node has applied every write acknowledged before the call, and returns the applied index.
    ///
    /// This uses Raft's ReadIndex, with one round shared by all waiting reads. It returns at once if this node is the
    /// only member.
    pub async fn read_index(&self) -> Result<LogIndex, Unavailable> {
        let applied = self.0.shared.standalone_applied.load(Ordering::Acquire);
        if applied != 0 {
            // Yield occasionally, so that a loop of reads does not starve other tasks.
            tokio::task::consume_budget().await;
            return Ok(applied);
        }
        let (sender, receiver) = oneshot::channel();
        if self.0.shared.inbox.enqueue_read(sender)? {
            self.wake_raft_thread_after_yield();
        }
        self.await_response(receiver).await
    }

    /// Wakes the Raft thread after the tasks that are currently runnable have queued their requests, so that it handles
    /// them all in one batch.
    fn wake_raft_thread_after_yield(&self) {
        // Use a separate task: the caller could be polled again before the other tasks have run.
        let shared = self.0.shared.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            shared.inbox.wake();
        });
    }

    /// Waits for a response with a timeout. The Raft thread has its own deadline in ticks, but this timeout also
    /// works while the disk stalls that thread.
    async fn await_response<T>(
        &self,
        receiver: oneshot::Receiver<Result<T, Unavailable>>,
    ) -> Result<T, Unavailable> {
        match tokio::time::timeout(self.0.timeout, receiver).await {
            Ok(Ok(response)) => response,
            // The sender is dropped without a response only if the thread has panicked.
            Ok(Err(_)) => Err(Unavailable::Stopped("the Raft thread has ended".into())),
            Err(_) => Err(Unavailable::Timeout),
        }
    }

    /// Queues a message from a peer, or drops it if the queue is full.
    pub fn receive(&self, message: Message) {
        self.0.shared.inbox.enqueue_peer_message(message);
    }

    /// Returns the status that the Raft thread last published.
    pub fn status(&self) -> Status {
        self.0.shared.status.lock().clone()
    }

    /// Returns what keeps this member from doing its work, if anything does. Never waits for the Raft thread.
    pub fn impairment(&self) -> Option<Impairment> {
        let shared = &self.0.shared;
        let now = shared.clock.monotonic();
        let (impairment, stalled_at) = (*shared.progress.lock())?;
        if now >= stalled_at {
            return Some(Impairment::Stalled);
        }
        impairment
    }

    /// Waits until the group stops because of a fault, and returns the reason. Never returns after an orderly stop.
    pub async fn faulted(&self) -> String {
        match self.wait_until_stopped().await {
            Err(fault) => fault.to_string(),
            Ok(()) => std::future::pending().await,
        }
    }

    async fn wait_until_stopped(&self) -> Result<(), Fault> {
        let mut ended = self.0.shared.ended.subscribe();
        match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            // Unreachable, because this handle keeps the sender alive.
            Err(_) => Ok(()),
        }
    }

    /// Stops the group cleanly: fails pending requests, checkpoints the state machine and joins the thread. The state
    /// machine has been dropped on return. Calling this again gives the same result.
    pub async fn stop(&self) -> Result<(), Fault> {
        self.0.shared.inbox.stop();
        let result = self.wait_until_stopped().await;
        let thread = self.0.thread.lock().take();
        // The thread has finished its work, so this does not block.
        if let Some(thread) = thread {
            let _ = thread.join();
        }
        result
    }
}
