//! An adaptive priority semaphore that limits concurrent reads of one store, or verifications of cached chunks.
//!
//! Range requests go before full downloads, and both go before prefetches. Within each class, projects are served
//! round-robin, as are the clients within a project, so a heavy client delays only itself. To prevent starvation, one
//! permit in eight goes to the lower classes in turn.
//!
//! The number of permits adapts to the store as in TCP Vegas (Brakmo and Peterson, 1995). It grows while reads are as
//! fast as under light load. It shrinks when reads queue up at the store, so that they queue here instead, in priority
//! order. A failure cuts it by a quarter.

use std::{
    collections::VecDeque,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::no_pause::Unbroken;

/// One in this many permits goes to a class other than the highest one waiting.
const OTHERS: usize = 8;

/// Target range for the estimated number of reads queued at the store. The limit grows below this range and shrinks
/// above it.
const QUEUED: (f64, f64) = (4.0, 8.0);

/// Length of the window over which the minimum read latency is measured.
const FORGET: Duration = Duration::from_secs(30);

/// Maximum concurrent prefetches of unrequested chunks per store. It is not configurable. A stalled store ties up at
/// most this many and takes none from other stores.
const MOST_AHEAD: usize = 64;

/// The priority class of a read, from highest to lowest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Class {
    /// A range request, for example from a machine that is booting from the image.
    Part,
    /// A download of the whole image.
    #[default]
    Whole,
    /// A prefetch into the cache that no client is waiting for.
    Prefetch,
}

/// Identifies the client on whose behalf data is read, for priority and fair queuing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reader {
    /// The priority class.
    pub class: Class,
    /// The caller's project.
    pub project: Option<Arc<str>>,
    /// The caller's IP address.
    pub client: Option<IpAddr>,
}

impl Reader {
    /// Encodes the reader as URL path segments, for a peer that reads on its behalf.
    pub fn path(&self) -> String {
        let class = match self.class {
            Class::Part => "part",
            Class::Whole => "whole",
            Class::Prefetch => "prefetch",
        };
        let client = self.client.map(|client| client.to_string());
        let project = self.project.as_deref().unwrap_or_default();
        let project = utf8_percent_encode(project, NON_ALPHANUMERIC);
        format!("{class}/{}/{project}", client.unwrap_or_default())
    }

    /// Parses the output of [`Reader::path`]. Older nodes send no segments, which gives the default reader.
    pub(crate) fn parse(mut parts: impl Iterator<Item = String>) -> Self {
        Self {
            class: match parts.next().as_deref() {
                Some("part") => Class::Part,
                Some("prefetch") => Class::Prefetch,
                _ => Class::Whole,
            },
            client: parts.next().and_then(|client| client.parse().ok()),
            project: parts.next().filter(|p| !p.is_empty()).map(Arc::from),
        }
    }
}

/// A priority semaphore that limits concurrent reads of one store.
#[derive(Debug)]
pub struct Places {
    state: Mutex<State>,
    /// The prefetch permits handed out by [`Places::room_ahead`].
    ahead: Arc<Semaphore>,
}

#[derive(Debug)]
struct State {
    taken: usize,
    /// The waiters, indexed by priority class.
    waiting: [Projects; 3],
    /// Counts grants to waiters, to decide when a lower class gets its turn.
    given: usize,
    pace: Pace,
    /// The moving average returned by [`Places::usual`].
    usual: Option<Duration>,
}

/// Each new sample has a weight of one over this value in the moving average.
const NEWS: u32 = 8;

type Projects = Turns<Option<Arc<str>>, Clients>;
type Clients = Turns<Option<IpAddr>, Waiting>;
type Waiting = VecDeque<oneshot::Sender<Place>>;

/// A read permit, released when dropped.
#[derive(Debug, Default)]
pub struct Place(Option<Arc<Places>>, Unbroken);

impl Places {
    /// Creates a limiter with at most `most` permits.
    pub fn new(most: usize) -> Arc<Self> {
        let state = State {
            taken: 0,
            waiting: Default::default(),
            given: 0,
            pace: Pace::new(most),
            usual: None,
        };
        Arc::new(Self {
            state: Mutex::new(state),
            ahead: Arc::new(Semaphore::new(MOST_AHEAD)),
        })
    }

    /// Returns a permit to prefetch an unrequested chunk, or `None` if none is free. Hold it until the chunk has
    /// arrived.
    pub fn room_ahead(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.ahead).try_acquire_owned().ok()
    }

    /// Waits for a permit.
    pub async fn take(self: &Arc<Self>, reader: &Reader) -> Place {
        let unbroken = Unbroken::new();
        let place = {
            let mut state = self.state.lock();
            if state.taken < state.pace.places && state.is_idle() {
                state.taken += 1;
                return Place(Some(Arc::clone(self)), unbroken);
            }
            let (sender, place) = oneshot::channel();
            let projects = &mut state.waiting[reader.class as usize];
            let clients = projects.of(reader.project.clone());
            clients.of(reader.client).push_back(sender);
            place
        };
        // The sender stays queued until it sends a permit, so this cannot fail.
        let mut place = place.await.unwrap_or_default();
        place.1 = unbroken;
        place
    }

    /// Records how long a read took. `None` means that the store was unreachable or timed out.
    pub fn note(self: &Arc<Self>, took: Option<Duration>) {
        let state = &mut *self.state.lock();
        match took {
            Some(took) => state.pace.note(took, state.taken, Instant::now()),
            None => state.pace.fail(),
        }
    }

    /// Returns the recent average time to get a chunk, including the wait for a permit.
    pub fn usual(&self) -> Option<Duration> {
        self.state.lock().usual
    }

    /// Adds a sample to the average time to get a chunk.
    pub fn note_usual(&self, waited: Duration) {
        let mut state = self.state.lock();
        let usual = state.usual.unwrap_or(waited);
        state.usual = Some(usual - usual / NEWS + waited / NEWS);
    }

    /// Returns the current limit and the number of permits in use.
    pub fn usage(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.pace.places, state.taken)
    }

    /// Returns the number of waiters.
    #[cfg(any(test, feature = "testing"))]
    pub fn waiting(&self) -> usize {
        let state = self.state.lock();
        let projects = state.waiting.iter().flat_map(|class| &class.0);
        let clients = projects.flat_map(|(_, clients)| &clients.0);
        clients.map(|(_, waiting)| waiting.len()).sum()
    }

    /// Hands free permits to waiters.
    fn give(self: &Arc<Self>) {
        loop {
            let next = {
                let mut state = self.state.lock();
                if state.taken >= state.pace.places {
                    return;
                }
                let Some(next) = state.next() else { return };
                state.taken += 1;
                next
            };
            if let Err(mut place) = next.send(Place(Some(Arc::clone(self)), Unbroken::default())) {
                // The waiter was cancelled. Release the permit by hand, since its `Drop` would call this function
                // recursively.
                place.0 = None;
                self.state.lock().taken -= 1;
            }
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(places) = self.0.take() {
            places.state.lock().taken -= 1;
            places.give();
        }
    }
}

impl State {
    fn is_idle(&self) -> bool {
        self.waiting.iter().all(|class| class.0.is_empty())
    }

    /// Removes and returns the next waiter to serve.
    fn next(&mut self) -> Option<oneshot::Sender<Place>> {
        self.given = self.given.wrapping_add(1);
        let classes = self.waiting.iter_mut();
        let mut classes: Vec<_> = classes.filter(|class| !class.0.is_empty()).collect();
        let at = match classes.len() {
            others @ 2.. if self.given.is_multiple_of(OTHERS) => {
                1 + self.given / OTHERS % (others - 1)
            }
            _ => 0,
        };
        classes.get_mut(at)?.next(|clients| {
            let next = clients.next(|waiting| (waiting.pop_front(), !waiting.is_empty()));
            (next, !clients.0.is_empty())
        })
    }
}

/// Queues of waiters, one per key, that are served round-robin.
#[derive(Debug)]
struct Turns<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for Turns<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: PartialEq, V: Default> Turns<K, V> {
    /// Returns the queue for a key, creating it if necessary.
    fn of(&mut self, whom: K) -> &mut V {
        let at = self.0.iter().position(|(other, _)| *other == whom);
        let at = at.unwrap_or_else(|| {
            self.0.push_back((whom, V::default()));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    /// Serves the next queue. `take` returns one item from it, and whether the queue has more.
    fn next<T>(&mut self, take: impl FnOnce(&mut V) -> (Option<T>, bool)) -> Option<T> {
        let (whom, mut line) = self.0.pop_front()?;
        let (taken, goes_on) = take(&mut line);
        if goes_on {
            self.0.push_back((whom, line));
        }
        taken
    }
}

/// Adapts the concurrency limit to a store's latency.
#[derive(Debug)]
struct Pace {
    places: usize,
    most: usize,
    /// The minimum read latency in the current window and in the previous one.
    shortest: [Duration; 2],
    since: Option<Instant>,
    /// The number and total duration of reads since the limit was last evaluated.
    reads: (usize, Duration),
    /// Whether all permits were in use at some point since the limit was last evaluated.
    was_full: bool,
}

impl Pace {
    fn new(most: usize) -> Self {
        Self {
            places: most.max(1),
            most: most.max(1),
            shortest: [Duration::MAX; 2],
            since: None,
            reads: (0, Duration::ZERO),
            was_full: false,
        }
    }

    fn note(&mut self, took: Duration, taken: usize, now: Instant) {
        let since = *self.since.get_or_insert(now);
        if now.duration_since(since) > FORGET {
            self.shortest = [Duration::MAX, self.shortest[0]];
            self.since = Some(now);
        }
        self.shortest[0] = self.shortest[0].min(took);
        self.was_full |= taken >= self.places;
        self.reads.0 += 1;
        self.reads.1 += took;
        if self.reads.0 < self.places {
            return;
        }
        let usual = self.reads.1.as_secs_f64() / self.reads.0 as f64;
        let shortest = self.shortest[0].min(self.shortest[1]).as_secs_f64();
        // Estimate how many reads were queued at the store, assuming that an unqueued read takes the minimum latency.
        let queued = self.places as f64 * (1.0 - shortest / usual.max(f64::MIN_POSITIVE));
        if queued > QUEUED.1 {
            self.places -= 1;
        } else if queued < QUEUED.0 && self.was_full {
            self.places = (self.places + 1).min(self.most);
        }
        self.reads = (0, Duration::ZERO);
        self.was_full = false;
    }

    fn fail(&mut self) {
        self.places = (self.places * 3 / 4).max(1);
        self.reads = (0, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::task::JoinHandle;

    use super::*;

    fn reader(class: Class, project: &str, client: u8) -> Reader {
        Reader {
            class,
            project: Some(project.into()),
            client: Some(Ipv4Addr::new(10, 0, 0, client).into()),
        }
    }

    /// Queues the readers one after another for a single permit, and returns the order in which they got it.
    async fn order(readers: &[(&'static str, Reader)]) -> Vec<&'static str> {
        let places = Places::new(1);
        let first = places.take(&Reader::default()).await;
        let served = Arc::new(Mutex::new(Vec::new()));
        let mut tasks: Vec<JoinHandle<()>> = Vec::new();
        for (number, (name, reader)) in readers.iter().cloned().enumerate() {
            let served = Arc::clone(&served);
            let taken = Arc::clone(&places);
            tasks.push(tokio::spawn(async move {
                let _place = taken.take(&reader).await;
                served.lock().push(name);
            }));
            while places.waiting() <= number {
                tokio::task::yield_now().await;
            }
        }
        drop(first);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(places.usage(), (1, 0));
        Arc::into_inner(served).unwrap().into_inner()
    }

    #[tokio::test]
    async fn projects_take_turns_and_within_them_clients() {
        let whole = |project, client| reader(Class::Whole, project, client);
        let readers = [
            ("a1", whole("a", 1)),
            ("a1", whole("a", 1)),
            ("a1", whole("a", 1)),
            ("a2", whole("a", 2)),
            ("b", whole("b", 3)),
        ];
        assert_eq!(order(&readers).await, ["a1", "b", "a2", "a1", "a1"]);
    }

    #[tokio::test]
    async fn parts_go_first_fetches_last_and_none_starves() {
        let mut readers = vec![("fetch", reader(Class::Prefetch, "a", 1))];
        readers.extend((0..4).map(|_| ("whole", reader(Class::Whole, "a", 1))));
        readers.extend((0..6).map(|_| ("part", reader(Class::Part, "a", 1))));
        let served = order(&readers).await;
        assert_eq!(served[..6], ["part"; 6]);
        assert_eq!(served[6..], ["whole", "fetch", "whole", "whole", "whole"]);
        let many = |name, class| (0..40).map(move |_| (name, reader(class, "a", 1)));
        let mut readers: Vec<_> = many("fetch", Class::Prefetch).collect();
        readers.extend(many("part", Class::Part));
        readers.extend(many("whole", Class::Whole));
        let served = order(&readers).await;
        for name in ["fetch", "whole"] {
            let early = served[..40].iter().filter(|served| **served == name);
            assert!((2..=3).contains(&early.count()), "{served:?}");
        }
    }

    #[test]
    fn another_node_learns_for_whom_it_reads() {
        for reader in [Reader::default(), reader(Class::Part, "a/b ü", 7)] {
            let path = reader.path();
            let parts = path.split('/').map(|part| {
                let part = percent_encoding::percent_decode_str(part);
                part.decode_utf8().unwrap().into_owned()
            });
            assert_eq!(Reader::parse(parts), reader, "{path}");
        }
        assert_eq!(Reader::parse(std::iter::empty()), Reader::default());
    }

    #[tokio::test]
    async fn who_waits_no_more_takes_no_place() {
        let places = Places::new(1);
        let held = places.take(&Reader::default()).await;
        let whole = reader(Class::Whole, "a", 1);
        for _ in 0..10_000 {
            let waiting = places.take(&whole);
            assert!(futures_util::FutureExt::now_or_never(waiting).is_none());
        }
        drop(held);
        assert_eq!(places.usage(), (1, 0));
        places.take(&whole).await;
    }

    /// Simulates a store that serves up to `at_full_speed` concurrent reads without slowing, and returns the limit that
    /// results.
    fn settled(most: usize, at_full_speed: usize) -> usize {
        let mut pace = Pace::new(most);
        let now = Instant::now();
        for number in 0..50_000_u32 {
            // Occasionally the load is light.
            let taken = if number % 500 < 3 { 1 } else { pace.places };
            let slower = taken.max(at_full_speed) as u32;
            let took = Duration::from_micros(100) * slower;
            pace.note(took, taken, now + took * number / 100);
        }
        pace.places
    }

    #[test]
    fn a_store_that_is_busy_gets_few_reads_at_once_and_one_that_is_not_gets_all() {
        assert_eq!(settled(16, 16), 16);
        let busy = settled(64, 1);
        assert!((4..=10).contains(&busy), "{busy}");
        assert!(settled(64, 40) >= 40);
    }

    #[test]
    fn failures_take_places_and_good_reads_bring_them_back() {
        let mut pace = Pace::new(16);
        for _ in 0..20 {
            pace.fail();
        }
        assert_eq!(pace.places, 1);
        for _ in 0..1_000 {
            pace.note(Duration::from_millis(1), pace.places, Instant::now());
        }
        assert_eq!(pace.places, 16);
    }
}
