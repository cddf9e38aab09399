//! Limits concurrent uploads and downloads, both in total and per project, so that one project with slow clients cannot
//! take every slot.
//!
//! A transfer over a limit waits. The transfers of one project start in the order of their arrival, and projects take
//! turns. The wait has no timeout, because running transfers that stall have their own. Only the queue's length is
//! limited. A waiting transfer does not count towards the connection limits (`serve::waiting`), and leaves the queue
//! with its client.
//!
//! While no transfer waits, slots are taken and released with atomics alone. Whoever releases a slot looks for waiting
//! transfers afterwards, and whoever begins to wait looks for a free slot afterwards, so one of them sees the other.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use glimpse_config::{AuthMode, Config};
use parking_lot::{Mutex, RwLock};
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

/// Idle projects are forgotten whenever the number of known ones reaches a multiple of this.
const PROJECTS_BETWEEN_CLEANUPS: usize = 1024;

/// Limits the number of concurrent uploads, or of concurrent downloads, in total and per project.
#[derive(Debug)]
pub struct Slots {
    limit: usize,
    /// The limit per project, or `usize::MAX` for no limit.
    per_project: usize,
    max_waiting_per_project: usize,
    /// The number of slots in use, which exceeds the limit only after a pause ([`Slot::set_paused`]).
    running: AtomicUsize,
    /// The number of transfers in `queue`. It changes only while that is locked.
    waiting: AtomicUsize,
    projects: RwLock<HashMap<Box<str>, Arc<Project>>>,
    queue: Mutex<Queue>,
    stopping: CancellationToken,
}

#[derive(Debug, Default)]
struct Project {
    /// The number of slots in use that name this project.
    running: AtomicUsize,
}

/// The waiting transfers. While there are any, a new transfer gets a slot only after they have been offered it.
#[derive(Debug, Default)]
struct Queue {
    /// The projects that have waiting transfers, in the order of their turns.
    turns: VecDeque<Turn>,
    next_ticket: u64,
}

#[derive(Debug)]
struct Turn {
    project: Arc<Project>,
    /// Wakes each waiting transfer, by ticket. It is never empty.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A permit for one transfer, released when dropped.
// Within `Slots::wait`, it also stands for the place in the queue, so that a cancelled wait gives up whichever it has.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    /// The caller's project, if a per-project limit applies or the transfer had to wait.
    project: Option<Arc<Project>>,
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
                AuthMode::Keystone | AuthMode::TrustedHeaders if per_project > 0 => per_project,
                AuthMode::Keystone | AuthMode::TrustedHeaders | AuthMode::None => usize::MAX,
            },
            max_waiting_per_project,
            running: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            projects: RwLock::default(),
            queue: Mutex::default(),
            stopping: CancellationToken::new(),
        })
    }

    /// Returns the number of transfers in progress.
    pub fn running(&self) -> usize {
        self.running.load(SeqCst)
    }

    /// Returns the number of transfers that wait for a slot.
    pub fn waiting(&self) -> usize {
        self.waiting.load(SeqCst)
    }

    /// Takes a slot for a caller from `project` without waiting. Callers without a project share one limit.
    pub fn take(self: &Arc<Self>, project: Option<&str>) -> Result<Slot, SlotsExhausted> {
        let has_project_limit = self.per_project != usize::MAX;
        let project = has_project_limit.then(|| self.project(project.unwrap_or_default()));
        if self.waiting() > 0 || self.try_count(project.as_deref()).is_err() {
            // A failed attempt may have counted against its project for a moment, and so have kept a waiting transfer
            // from starting. This makes up for that too.
            let mut queue = self.queue.lock();
            self.start_waiting_transfers(&mut queue);
            self.try_count(project.as_deref())?;
        }
        Ok(Slot {
            slots: Arc::clone(self),
            project,
            ticket: None,
            is_paused: false,
        })
    }

    /// Takes a slot for a caller from `project`, and waits for its turn if none is free. Dropping the future leaves the
    /// queue. See [`Slot::has_waited`] for what the caller must do after a wait.
    pub async fn wait(self: &Arc<Self>, project: Option<&str>) -> Result<Slot, WaitError> {
        if let Ok(slot) = self.take(project) {
            return Ok(slot);
        }
        let name = project.unwrap_or_default();
        let place = Place::take(name).map_err(|NoPlace| WaitError::QueueFull)?;
        let (slot, turn) = self.enqueue(self.project(name))?;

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

    fn project(&self, name: &str) -> Arc<Project> {
        if let Some(project) = self.projects.read().get(name) {
            return Arc::clone(project);
        }
        let mut projects = self.projects.write();
        if projects.len().is_multiple_of(PROJECTS_BETWEEN_CLEANUPS) {
            projects.retain(|_, project| Arc::strong_count(project) > 1);
        }
        Arc::clone(projects.entry(name.into()).or_default())
    }

    /// Counts one more transfer, unless that would exceed a limit.
    fn try_count(&self, project: Option<&Project>) -> Result<(), SlotsExhausted> {
        if self.running() >= self.limit {
            return Err(SlotsExhausted::Node);
        }
        if project.is_some_and(|project| !increment_below(&project.running, self.per_project)) {
            return Err(SlotsExhausted::Project);
        }
        if increment_below(&self.running, self.limit) {
            return Ok(());
        }
        if let Some(project) = project {
            project.running.fetch_sub(1, SeqCst);
        }
        Err(SlotsExhausted::Node)
    }

    /// Adds a transfer to the queue. Its slot may be used once the receiver is ready.
    fn enqueue(
        self: &Arc<Self>,
        project: Arc<Project>,
    ) -> Result<(Slot, oneshot::Receiver<()>), WaitError> {
        let mut queue = self.queue.lock();
        let position = queue.position_of(&project);
        let ahead = position.map_or(0, |position| queue.turns[position].waiting.len());
        if ahead >= self.max_waiting_per_project {
            return Err(WaitError::ProjectQueueFull);
        }
        if self.waiting() >= self.max_waiting_per_project * PROJECTS_TO_FILL_QUEUE {
            return Err(WaitError::QueueFull);
        }

        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        let (wake, turn) = oneshot::channel();
        match position {
            Some(position) => drop(queue.turns[position].waiting.insert(ticket, wake)),
            None => queue.turns.push_back(Turn {
                project: Arc::clone(&project),
                waiting: BTreeMap::from([(ticket, wake)]),
            }),
        }
        self.waiting.fetch_add(1, SeqCst);
        // A slot may have been released while nobody was waiting yet.
        self.start_waiting_transfers(&mut queue);

        let slot = Slot {
            slots: Arc::clone(self),
            project: Some(project),
            ticket: Some(ticket),
            is_paused: false,
        };
        Ok((slot, turn))
    }

    /// Gives each free slot to the first project in turn that is below its limit.
    fn start_waiting_transfers(&self, queue: &mut Queue) {
        let mut position = 0;
        while let Some(turn) = queue.turns.get(position) {
            match self.try_count(Some(&turn.project)) {
                Ok(()) => {
                    self.waiting.fetch_sub(1, SeqCst);
                    queue.wake_first_of(position);
                }
                Err(SlotsExhausted::Project) => position += 1,
                Err(SlotsExhausted::Node) => return,
            }
        }
    }
}

fn increment_below(count: &AtomicUsize, limit: usize) -> bool {
    let increment = count.try_update(SeqCst, SeqCst, |count| (count < limit).then_some(count + 1));
    increment.is_ok()
}

impl Queue {
    fn position_of(&self, project: &Arc<Project>) -> Option<usize> {
        let mut turns = self.turns.iter();
        turns.position(|turn| Arc::ptr_eq(&turn.project, project))
    }

    /// Wakes the first transfer of the project at `position`, whose next turn then comes last.
    fn wake_first_of(&mut self, position: usize) {
        let Some(mut turn) = self.turns.remove(position) else {
            return;
        };
        if let Some((_, wake)) = turn.waiting.pop_first() {
            // If the wait is being cancelled, its `Slot` is dropped next and hands the slot on again.
            let _ = wake.send(());
        }
        if !turn.waiting.is_empty() {
            self.turns.push_back(turn);
        }
    }

    /// Removes a transfer. Returns true if it was still waiting, and false if it had a slot.
    fn remove(&mut self, project: &Arc<Project>, ticket: u64) -> bool {
        let Some(position) = self.position_of(project) else {
            return false;
        };
        let waiting = &mut self.turns[position].waiting;
        let was_waiting = waiting.remove(&ticket).is_some();
        if waiting.is_empty() {
            self.turns.remove(position);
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
            for count in self.counts() {
                count.fetch_add(1, SeqCst);
            }
        }
    }

    /// Returns the numbers of running transfers that include this one.
    fn counts(&self) -> impl Iterator<Item = &AtomicUsize> {
        let of_project = self.project.iter().map(|project| &project.running);
        of_project.chain([&self.slots.running])
    }

    fn release(&self) {
        let slots = &self.slots;
        if let (Some(project), Some(ticket)) = (&self.project, self.ticket) {
            let mut queue = slots.queue.lock();
            if queue.remove(project, ticket) {
                slots.waiting.fetch_sub(1, SeqCst);
                return;
            }
        }

        for count in self.counts() {
            count.fetch_sub(1, SeqCst);
        }
        if slots.waiting() > 0 {
            slots.start_waiting_transfers(&mut slots.queue.lock());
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
