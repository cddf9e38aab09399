//! The time that a node trusts. `docs/reference/time.md` has the rules.
//!
//! It advances with the monotonic clock, so a jump of the system clock does not move it. Only
//! [`TrustedClock::compare`] and the operator do. When it moves forward, the skipped time is recorded as a gap, which
//! counts towards no retention period, hold or lease.

mod gaps;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use glimpse_base::{Timestamp, clock::Clock};
use glimpse_replication::planted::is_planted;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use self::gaps::Gaps;

/// Clocks agree if they differ by no more than this.
pub const MAX_SKEW: Duration = Duration::from_secs(10);

/// A smaller difference between the system clock and the trusted time is an error of measurement.
const PRECISION: Duration = Duration::from_secs(1);

/// How long a single node ignores a jump of its system clock.
const JUMP_DELAY: Duration = Duration::from_secs(15 * 60);

/// A node's clocks at one moment, as times since the Unix epoch.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The system clock.
    pub system: Duration,
    /// The trusted time, if the node has one.
    pub trusted: Option<Duration>,
}

impl Reading {
    /// Creates a reading.
    pub fn new(system: Duration, trusted: Option<Duration>) -> Self {
        Self { system, trusted }
    }

    /// Returns what the clocks show `elapsed` later.
    pub fn after(self, elapsed: Duration) -> Self {
        let trusted = self.trusted.map(|time| time.saturating_add(elapsed));
        Self::new(self.system.saturating_add(elapsed), trusted)
    }
}

/// What the registry and its database say about the time.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackendTime {
    /// The timestamp of the registry's latest write.
    latest_write: Duration,
    /// The database server's clock, if it is known to be another one than this node's.
    server: Option<Duration>,
}

impl BackendTime {
    /// Creates a reading. `server` must not come from this machine's system clock.
    pub fn new(latest_write: Timestamp, server: Option<Duration>) -> Self {
        Self {
            latest_write: Duration::from_micros(latest_write.0),
            server,
        }
    }

    /// Returns true if this supports the system clock `own` against the trusted time `now`.
    fn confirms(self, own: Duration, now: Duration) -> bool {
        // The latest write may be old, so it shows only which times are too early.
        let is_behind = self.latest_write.saturating_sub(now) > 2 * MAX_SKEW;
        let has_caught_up = self.latest_write.saturating_sub(own) <= MAX_SKEW;
        (is_behind && has_caught_up)
            || self
                .server
                .is_some_and(|server| server.abs_diff(own) <= MAX_SKEW)
    }
}

/// What a node keeps of its trusted time across a restart.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SavedTime {
    time: Timestamp,
    gaps: Gaps,
}

#[derive(Default)]
struct State {
    /// The trusted time at the monotonic time `set_at`. Without `set_at`, the last time known before the start.
    time: Duration,
    set_at: Option<Duration>,
    gaps: Gaps,
    /// The monotonic time since which the system clock has disagreed with the trusted time.
    skewed_since: Option<Duration>,
}

impl State {
    fn time_at(&self, monotonic: Duration) -> Option<Duration> {
        let elapsed = monotonic.saturating_sub(self.set_at?);
        Some(self.time.saturating_add(elapsed))
    }

    fn step(&mut self, from: Duration, to: Duration, monotonic: Duration) {
        self.gaps.record_step(timestamp(from), timestamp(to));
        self.time = to;
        self.set_at = Some(monotonic);
        self.skewed_since = None;
    }
}

/// A clock whose wall time no single system clock can move.
pub struct TrustedClock {
    system: Arc<dyn Clock>,
    /// Whether nodes on other machines, which this one cannot ask for their time, may write to the same registry.
    is_database: bool,
    state: RwLock<State>,
}

impl TrustedClock {
    /// Creates a clock that has no trusted time yet.
    pub fn new(system: Arc<dyn Clock>, is_database: bool) -> Self {
        Self {
            system,
            is_database,
            state: RwLock::default(),
        }
    }

    /// Continues from the time of an earlier process. `elapsed` is the time since it was saved, if a monotonic clock
    /// has measured it.
    pub fn resume(&self, saved: SavedTime, elapsed: Option<Duration>) {
        let time = saved.time.plus(elapsed.unwrap_or_default());
        *self.state.write() = State {
            time: Duration::from_micros(time.0),
            set_at: elapsed.map(|_| self.system.monotonic()),
            gaps: saved.gaps,
            skewed_since: None,
        };
    }

    /// Uses `time` as the last time known before the start, unless one was saved.
    pub(crate) fn default_to(&self, time: Timestamp) {
        let mut state = self.state.write();
        if state.time.is_zero() && state.set_at.is_none() {
            state.time = Duration::from_micros(time.0);
        }
    }

    /// Returns the state for [`Self::resume`], or `None` if there is no trusted time yet.
    pub fn save(&self) -> Option<SavedTime> {
        let state = self.state.read();
        Some(SavedTime {
            time: timestamp(state.time_at(self.system.monotonic())?),
            gaps: state.gaps.clone(),
        })
    }

    /// Returns true once there is a trusted time.
    pub fn is_set(&self) -> bool {
        self.state.read().set_at.is_some()
    }

    /// Reads this node's clocks.
    pub fn read(&self) -> Reading {
        let trusted = self.state.read().time_at(self.system.monotonic());
        Reading::new(self.system.wall(), trusted)
    }

    /// Compares the clocks, and returns true if that changed the trusted time. `members` counts this node and all of
    /// its peers, including those without a reading.
    pub fn compare(&self, peers: &[Reading], members: usize) -> bool {
        self.compare_with_backend(peers, members, BackendTime::default())
    }

    /// Like [`Self::compare`], but also follows a jump of the system clock that the backend confirms.
    pub fn compare_with_backend(
        &self,
        peers: &[Reading],
        members: usize,
        backend: BackendTime,
    ) -> bool {
        let mut state = self.state.write();
        let (own, monotonic) = (self.system.wall(), self.system.monotonic());
        let majority = majority_time(own, peers, members);
        let Some(now) = state.time_at(monotonic) else {
            let (from, to) = first_step(state.time, own, peers, majority, backend.server);
            state.step(from, to, monotonic);
            return true;
        };

        let is_skewed = own.abs_diff(now) > MAX_SKEW;
        let since = state.skewed_since.unwrap_or(monotonic);
        state.skewed_since = is_skewed.then_some(since);
        // A step back cannot move the time of other nodes on the same database.
        let may_follow = !self.is_database || own < now;
        let has_lasted = monotonic.saturating_sub(since) >= JUMP_DELAY && may_follow;
        let is_confirmed = backend.confirms(own, now)
            && peers
                .iter()
                .all(|peer| peer.system.abs_diff(own) <= MAX_SKEW);
        let target = match majority {
            Some(time) => time,
            None if is_confirmed => own,
            None if members == 1 && (!is_skewed || has_lasted) => own,
            None => return false,
        };

        // A peer's reading includes the delay of the network, so it corrects only a large difference.
        let tolerance = if target == own { PRECISION } else { MAX_SKEW };
        let is_step = target.abs_diff(now) > tolerance;
        if is_step {
            state.step(now, target, monotonic);
        }
        is_step
    }

    /// Returns true if a peer's system clock disagrees with this node's, and no majority supports this node's.
    pub fn is_disputed(&self, peers: &[Reading], members: usize) -> bool {
        let own = self.system.wall();
        peers
            .iter()
            .any(|peer| peer.system.abs_diff(own) > MAX_SKEW)
            && majority_time(own, peers, members) != Some(own)
    }

    /// Sets the trusted time to the system clock, which the operator has declared to be right.
    pub fn accept_system_clock(&self) {
        let mut state = self.state.write();
        let monotonic = self.system.monotonic();
        let from = state.time_at(monotonic).unwrap_or(state.time);
        state.step(from, self.system.wall(), monotonic);
    }

    /// Implements [`crate::Registry::expiry_clock`].
    pub(crate) fn expiry_time(&self, period: Duration) -> Timestamp {
        let state = self.state.read();
        let now = timestamp(self.wall_in(&state));
        if is_planted("a jump of the clock counts as elapsed time") {
            now
        } else if state.set_at.is_some() {
            now.minus(state.gaps.skipped_within(period, now))
        } else {
            Timestamp(0)
        }
    }

    fn wall_in(&self, state: &State) -> Duration {
        let system = self.system.wall();
        match state.time_at(self.system.monotonic()) {
            _ if is_planted("one clock is believed") => system,
            Some(time) if time.abs_diff(system) > PRECISION => time,
            Some(_) => system,
            None => system.max(state.time),
        }
    }
}

impl Clock for TrustedClock {
    fn monotonic(&self) -> Duration {
        self.system.monotonic()
    }

    fn wall(&self) -> Duration {
        self.wall_in(&self.state.read())
    }
}

fn timestamp(time: Duration) -> Timestamp {
    Timestamp(0).plus(time)
}

/// Returns a system clock with which those of more than half of the members agree, preferably `own`. One clock is
/// never a majority.
fn majority_time(own: Duration, peers: &[Reading], members: usize) -> Option<Duration> {
    let clocks = std::iter::once(own).chain(peers.iter().map(|peer| peer.system));
    clocks.clone().find(|time| {
        let agreeing = clocks
            .clone()
            .filter(|other| other.abs_diff(*time) <= MAX_SKEW);
        agreeing.count() > (members / 2).max(1)
    })
}

/// Chooses the first trusted time after a start. Returns the time that has certainly been reached, and the chosen one.
/// `last` is the last time known before the start, or zero for a new registry.
fn first_step(
    last: Duration,
    own: Duration,
    peers: &[Reading],
    majority: Option<Duration>,
    server: Option<Duration>,
) -> (Duration, Duration) {
    if let Some(time) = majority {
        return (time, time);
    }

    let from_peer = peers.iter().filter_map(|peer| peer.trusted).min();
    let clocks = peers.iter().map(|peer| peer.system).chain([own]);
    // The server's clock may be wrong too, which only an earlier time can show. It has whole seconds, and may lag behind
    // a write that another node has just made.
    let server = server.filter(|time| !last.is_zero() && last.saturating_sub(*time) <= MAX_SKEW);
    let earliest = clocks.filter(|time| *time >= last).chain(server).min();
    let time = from_peer.or(earliest).unwrap_or(own);
    (if last.is_zero() { time } else { last }, time)
}
