//! Limits concurrent uploads and downloads, both in total and per project, so that one project with slow clients cannot
//! take every slot.
//!
//! A transfer over a limit waits. The transfers of one project start in the order of their arrival, and projects take
//! turns. The wait has no timeout, because running transfers that stall have their own. Only the queue's length is
//! limited. A waiting transfer does not count towards the connection limits (`serve::waiting`), and leaves the queue
//! with its client.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use glimpse_config::{AuthMode, Config};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::{
    error::HttpError,
    serve::waiting::{NoPlace, Place},
};

/// Maximum number of waiting uploads of one project.
const MAX_WAITING_UPLOADS: usize = 1024;

/// Maximum number of waiting downloads of one project.
const MAX_WAITING_DOWNLOADS: usize = 2048;

/// The queue holds as many transfers as this many projects may have waiting.
const PROJECTS_TO_FILL_QUEUE: usize = 4;

/// Limits the number of concurrent uploads, or of concurrent downloads, in total and per project.
#[derive(Debug)]
pub struct Slots {
    limit: usize,
    /// The limit per project, or 0 for no limit.
    per_project: usize,
    max_waiting_per_project: usize,
    /// The number of slots in use, which exceeds the limit only after a pause ([`Slot::set_paused`]). It changes only
    /// while `queue` is locked.
    running: AtomicUsize,
    queue: Mutex<Queue>,
    stopping: CancellationToken,
}

/// Who runs and who waits. A released slot is handed on under the same lock, so a transfer waits only while the node or
/// its project is at the limit. Whoever finds a free slot therefore overtakes nobody who could have used it.
#[derive(Debug, Default)]
struct Queue {
    /// Projects without running or waiting transfers have no entry.
    projects: HashMap<Arc<str>, Project>,
    /// The projects that have waiting transfers, in the order of their turns.
    turns: VecDeque<Arc<str>>,
    waiting: usize,
    next_ticket: u64,
}

#[derive(Debug, Default)]
struct Project {
    /// The number of slots in use that name this project.
    running: usize,
    /// Wakes each waiting transfer, by ticket.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A permit for one transfer, released when dropped.
// Within `Slots::wait`, it also stands for the place in the queue, so that a cancelled wait gives up whichever it has.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    /// The caller's project, if a per-project limit applies or the transfer had to wait.
    project: Option<Arc<str>>,
    /// The transfer's number in the queue, if it had to wait.
    ticket: Option<u64>,
    /// Whether the slot is not counted for now.
    is_paused: bool,
}

/// Why a transfer may not wait for a slot (503), or has stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WaitError {
    /// The whole queue is full.
    #[error("too many transfers are waiting; try again later")]
    QueueFull,
    /// The project's part of the queue is full.
    #[error("too many transfers of this project are waiting; try again later")]
    ProjectQueueFull,
    /// The server is shutting down.
    #[error("this server is stopping and has no free slot for the transfer; try again")]
    Stopping,
    /// The client has disconnected (400).
    #[error("the client closed its connection while the transfer was waiting")]
    ClientLeft,
}

impl From<WaitError> for HttpError {
    fn from(error: WaitError) -> Self {
        match error {
            WaitError::QueueFull | WaitError::ProjectQueueFull | WaitError::Stopping => {
                Self::unavailable(error.to_string())
            }
            WaitError::ClientLeft => Self::bad_request(error.to_string()),
        }
    }
}

/// Which limit prevented a transfer from starting at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotsExhausted {
    /// The node's total limit.
    Node,
    /// The limit of the caller's project.
    Project,
}

impl Slots {
    /// Creates the upload slots from `limits.concurrent_uploads` and `limits.concurrent_uploads_per_project`.
    pub fn for_uploads(config: &Config) -> Arc<Self> {
        let (mode, limits) = (config.auth.mode, &config.limits);
        let per_project = limits.concurrent_uploads_per_project;
        Self::new(
            mode,
            limits.concurrent_uploads,
            per_project,
            MAX_WAITING_UPLOADS,
        )
    }

    /// Creates the download slots from `limits.concurrent_downloads` and `limits.concurrent_downloads_per_project`.
    pub fn for_downloads(config: &Config) -> Arc<Self> {
        let (mode, limits) = (config.auth.mode, &config.limits);
        let per_project = limits.concurrent_downloads_per_project;
        Self::new(
            mode,
            limits.concurrent_downloads,
            per_project,
            MAX_WAITING_DOWNLOADS,
        )
    }

    /// Creates the download slots of an edge. The limit per project applies in every auth mode, because the edge learns
    /// projects from its upstream. A caller whose project is unknown counts as its own project.
    pub fn for_edge(config: &Config) -> Arc<Self> {
        let limits = &config.limits;
        let per_caller = limits.concurrent_downloads_per_project;
        Self::new(
            AuthMode::Keystone,
            limits.concurrent_downloads,
            per_caller,
            MAX_WAITING_DOWNLOADS,
        )
    }

    /// Creates a single slot, for which downloads wait like for any other.
    pub(crate) fn single() -> Arc<Self> {
        Self::new(AuthMode::None, 1, 0, MAX_WAITING_DOWNLOADS)
    }

    /// Creates the slots. The per-project limit is ignored with `auth.mode = "none"`, where all callers belong to one
    /// project.
    fn new(
        mode: AuthMode,
        limit: usize,
        per_project: usize,
        max_waiting_per_project: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            limit,
            per_project: match mode {
                AuthMode::None => 0,
                AuthMode::Keystone | AuthMode::TrustedHeaders => per_project,
            },
            max_waiting_per_project,
            running: AtomicUsize::new(0),
            queue: Mutex::default(),
            stopping: CancellationToken::new(),
        })
    }

    /// Returns the number of transfers in progress.
    pub fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }

    /// Returns the number of transfers that wait for a slot.
    pub fn waiting(&self) -> usize {
        self.queue.lock().waiting
    }

    /// Takes a slot for a caller from `project` without waiting. Callers without a project share one limit.
    pub fn take(self: &Arc<Self>, project: Option<&str>) -> Result<Slot, SlotsExhausted> {
        self.take_free_slot(&mut self.queue.lock(), project.unwrap_or_default())
    }

    /// Takes a slot for a caller from `project`, and waits for its turn if none is free. Dropping the future leaves the
    /// queue. See [`Slot::has_waited`] for what the caller must do after a wait.
    pub async fn wait(self: &Arc<Self>, project: Option<&str>) -> Result<Slot, WaitError> {
        let project = project.unwrap_or_default();
        let (place, (slot, turn)) = {
            let mut queue = self.queue.lock();
            if let Ok(slot) = self.take_free_slot(&mut queue, project) {
                return Ok(slot);
            }
            let place = Place::take(project).map_err(|NoPlace| WaitError::QueueFull)?;
            (place, self.enqueue(&mut queue, project)?)
        };

        // The wait is boxed, so that it does not enlarge the future of every request.
        Box::pin(self.wait_for_turn(turn, place)).await?;
        Ok(slot)
    }

    async fn wait_for_turn(
        &self,
        turn: oneshot::Receiver<()>,
        place: Option<Place>,
    ) -> Result<(), WaitError> {
        let left = async {
            match &place {
                Some(place) => place.client().wait_until_left().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            turn = self.stopping.run_until_cancelled(turn) => turn.map(drop).ok_or(WaitError::Stopping),
            () = left => Err(WaitError::ClientLeft),
        }
    }

    /// Refuses the transfers that wait, and all that would have to from now on. Call this at shutdown, which would
    /// otherwise last until the whole queue has been served.
    pub fn close_queue(&self) {
        self.stopping.cancel();
    }

    fn is_at_project_limit(&self, queue: &Queue, name: &str) -> bool {
        self.per_project != 0
            && queue
                .projects
                .get(name)
                .is_some_and(|project| project.running >= self.per_project)
    }

    fn take_free_slot(
        self: &Arc<Self>,
        queue: &mut Queue,
        name: &str,
    ) -> Result<Slot, SlotsExhausted> {
        if self.running() >= self.limit {
            return Err(SlotsExhausted::Node);
        }
        if self.is_at_project_limit(queue, name) {
            return Err(SlotsExhausted::Project);
        }

        let project = (self.per_project != 0).then(|| Arc::<str>::from(name));
        self.count_running(queue, project.as_ref());
        Ok(Slot {
            slots: Arc::clone(self),
            project,
            ticket: None,
            is_paused: false,
        })
    }

    fn count_running(&self, queue: &mut Queue, project: Option<&Arc<str>>) {
        if let Some(name) = project {
            queue.projects.entry(Arc::clone(name)).or_default().running += 1;
        }
        self.running.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds a transfer to the queue. Its slot may be used once the receiver is ready.
    fn enqueue(
        self: &Arc<Self>,
        queue: &mut Queue,
        name: &str,
    ) -> Result<(Slot, oneshot::Receiver<()>), WaitError> {
        let ahead = queue
            .projects
            .get(name)
            .map_or(0, |project| project.waiting.len());
        if ahead >= self.max_waiting_per_project {
            return Err(WaitError::ProjectQueueFull);
        }
        if queue.waiting >= self.max_waiting_per_project * PROJECTS_TO_FILL_QUEUE {
            return Err(WaitError::QueueFull);
        }

        let name = Arc::<str>::from(name);
        if ahead == 0 {
            queue.turns.push_back(Arc::clone(&name));
        }
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        queue.waiting += 1;
        let (wake, turn) = oneshot::channel();
        let project = queue.projects.entry(Arc::clone(&name)).or_default();
        project.waiting.insert(ticket, wake);

        let slot = Slot {
            slots: Arc::clone(self),
            project: Some(name),
            ticket: Some(ticket),
            is_paused: false,
        };
        Ok((slot, turn))
    }

    /// Gives a slot that has just been released to the first project in turn that is below its limit. Returns `None` if
    /// no waiting transfer can use it.
    fn hand_on(&self, queue: &mut Queue) -> Option<()> {
        let mut turns = queue.turns.iter();
        let position = turns.position(|name| !self.is_at_project_limit(queue, name))?;
        let name = queue.turns.remove(position)?;
        let project = queue.projects.get_mut(&name)?;
        let (_, wake) = project.waiting.pop_first()?;

        project.running += 1;
        queue.waiting -= 1;
        if !project.waiting.is_empty() {
            queue.turns.push_back(name);
        }
        // If the wait is being cancelled, its `Slot` is dropped next and hands the slot on again.
        let _ = wake.send(());
        Some(())
    }
}

impl Queue {
    /// Removes a transfer of the project `name`. Returns true if it was still waiting, and false if it had a slot.
    fn remove(&mut self, name: &str, ticket: Option<u64>) -> bool {
        let Some(project) = self.projects.get_mut(name) else {
            return false;
        };
        let was_waiting = ticket.is_some_and(|ticket| project.waiting.remove(&ticket).is_some());
        if was_waiting {
            self.waiting -= 1;
            if project.waiting.is_empty() {
                self.turns.retain(|other| &**other != name);
            }
        } else {
            project.running -= 1;
        }

        if project.running == 0 && project.waiting.is_empty() {
            self.projects.remove(name);
        }
        was_waiting
    }
}

impl Slot {
    /// Returns a slot that counts towards none of this server's limits, for a transfer that has one on another node.
    pub fn uncounted() -> Self {
        Self {
            slots: Slots::single(),
            project: None,
            ticket: None,
            is_paused: true,
        }
    }

    /// Returns true if the transfer had to wait. The image or the caller's access to it may have changed meanwhile, so
    /// the transfer must be authorized again.
    pub fn has_waited(&self) -> bool {
        self.ticket.is_some()
    }

    /// Lets another transfer have the slot while this one cannot proceed. The end of the pause never waits: the slot
    /// counts again even beyond the limits, and new transfers wait until those hold again.
    pub fn set_paused(&mut self, is_paused: bool) {
        if is_paused == self.is_paused {
            return;
        }
        self.is_paused = is_paused;
        if is_paused {
            self.release();
        } else {
            let mut queue = self.slots.queue.lock();
            self.slots.count_running(&mut queue, self.project.as_ref());
        }
    }

    fn release(&self) {
        let mut queue = self.slots.queue.lock();
        if let Some(name) = &self.project
            && queue.remove(name, self.ticket)
        {
            return;
        }
        // A slot that is handed on stays counted.
        if self.slots.running() > self.slots.limit || self.slots.hand_on(&mut queue).is_none() {
            self.slots.running.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if !self.is_paused {
            self.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::BoxFuture};

    use super::*;

    type Waiter<'a> = BoxFuture<'a, Result<Slot, WaitError>>;

    fn join_queue<'a>(slots: &'a Arc<Slots>, project: &'a str) -> Waiter<'a> {
        let mut waiter = slots.wait(Some(project)).boxed();
        assert!((&mut waiter).now_or_never().is_none());
        waiter
    }

    fn outcome(waiter: &mut Waiter<'_>) -> Option<Result<Slot, WaitError>> {
        waiter.now_or_never()
    }

    fn assert_unused(slots: &Slots) {
        let queue = slots.queue.lock();
        assert!(queue.projects.is_empty() && queue.turns.is_empty());
        assert_eq!((slots.running(), queue.waiting), (0, 0));
    }

    #[test]
    fn projects_take_turns_and_keep_their_order() {
        for per_project in [0, 1] {
            let slots = Slots::new(AuthMode::Keystone, 1, per_project, 8);
            let mut held = slots.wait(Some("p")).now_or_never().unwrap().unwrap();
            assert!(!held.has_waited());
            let mut waiters = ["p", "p", "p", "q", "q", "r"].map(|name| join_queue(&slots, name));
            for next in [0, 3, 5, 1, 4, 2] {
                drop(held);
                // The slot belongs to the waiter even before that has run.
                assert!(slots.take(Some("s")).is_err());
                held = outcome(&mut waiters[next]).unwrap().unwrap();
                assert!(held.has_waited());
            }
            drop(held);
            assert_unused(&slots);
        }
    }

    #[test]
    fn project_at_its_limit_delays_nobody_else() {
        let slots = Slots::new(AuthMode::Keystone, 2, 1, 8);
        let of_p = slots.take(Some("p")).unwrap();
        let mut second_of_p = join_queue(&slots, "p");
        let of_q = slots.take(Some("q")).unwrap();
        let mut of_r = join_queue(&slots, "r");
        drop(of_q);
        assert!(outcome(&mut of_r).unwrap().is_ok());
        assert!(outcome(&mut second_of_p).is_none());
        drop(of_p);
        assert!(outcome(&mut second_of_p).unwrap().is_ok());
        assert_unused(&slots);
    }

    #[test]
    fn cancelled_wait_gives_up_its_place_or_its_slot() {
        let slots = Slots::new(AuthMode::Keystone, 1, 1, 8);
        let held = slots.take(Some("p")).unwrap();
        let [first, second, mut third] = ["q", "r", "p"].map(|name| join_queue(&slots, name));
        drop(first);
        assert_eq!((slots.running(), slots.waiting()), (1, 2));
        drop(held);
        drop(second);
        assert!(outcome(&mut third).unwrap().is_ok());
        assert_unused(&slots);
    }

    #[test]
    fn paused_slot_is_handed_on_and_counts_again() {
        for per_project in [0, 1] {
            let slots = Slots::new(AuthMode::Keystone, 1, per_project, 8);
            let mut stuck = slots.take(Some("p")).unwrap();
            let [mut second, mut third] = ["p", "q"].map(|name| join_queue(&slots, name));
            stuck.set_paused(true);
            let second = outcome(&mut second).unwrap().unwrap();

            stuck.set_paused(false);
            assert_eq!(slots.running(), 2);
            drop(second);
            assert!(outcome(&mut third).is_none());

            stuck.set_paused(true);
            assert!(outcome(&mut third).unwrap().is_ok());
            drop(stuck);
            assert_unused(&slots);
        }
    }

    #[test]
    fn one_project_cannot_fill_queue() {
        let slots = Slots::new(AuthMode::Keystone, 1, 0, 1);
        let _held = slots.take(None).unwrap();
        let _first = join_queue(&slots, "p");
        let refused = slots.wait(Some("p")).now_or_never().unwrap();
        assert_eq!(refused.err(), Some(WaitError::ProjectQueueFull));
        let _others = ["q", "r", "s"].map(|name| join_queue(&slots, name));
        let refused = slots.wait(Some("t")).now_or_never().unwrap();
        assert_eq!(refused.err(), Some(WaitError::QueueFull));
    }

    #[test]
    fn closed_queue_refuses_only_transfers_that_must_wait() {
        let slots = Slots::new(AuthMode::Keystone, 1, 1, 8);
        let held = slots.take(None).unwrap();
        let mut waiter = join_queue(&slots, "p");
        slots.close_queue();
        assert_eq!(
            outcome(&mut waiter).unwrap().err(),
            Some(WaitError::Stopping)
        );
        let late = slots.wait(None).now_or_never().unwrap();
        assert_eq!(late.err(), Some(WaitError::Stopping));
        drop(held);
        assert!(slots.wait(None).now_or_never().unwrap().is_ok());
        assert_unused(&slots);
    }

    #[test]
    fn one_project_cannot_take_every_transfer_slot() {
        let slots = Slots::new(AuthMode::TrustedHeaders, 4, 2, 8);
        let mut held: Vec<_> = (0..2).map(|_| slots.take(Some("p")).unwrap()).collect();
        assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Project));
        // The rejected request holds no slot.
        assert_eq!(slots.running(), 2);
        held.extend([slots.take(Some("q")).unwrap(), slots.take(None).unwrap()]);
        assert_eq!(slots.take(Some("r")).err(), Some(SlotsExhausted::Node));
        drop(held);
        assert_eq!(slots.running(), 0);
        assert!(slots.queue.lock().projects.is_empty());
        assert!(slots.take(Some("p")).is_ok());
    }

    #[test]
    fn disabled_project_limit_leaves_total_limit() {
        for slots in [
            Slots::new(AuthMode::None, 4, 2, 8),
            Slots::new(AuthMode::TrustedHeaders, 4, 0, 8),
        ] {
            let all: Vec<_> = (0..4).map(|_| slots.take(Some("p")).unwrap()).collect();
            assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Node));
            drop(all);
        }
    }
}
