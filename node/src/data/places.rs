//! Places for reads of one store, or for checks of what the cache holds: who gets the next one that comes free, and how
//! many there are.
//!
//! Who waits for a part of an image goes before who reads all of it, and both before fetches into the cache. Within each
//! of these classes projects take turns, and within a project its clients, so that who asks for much holds up himself and
//! nobody else. One place in eight goes to the classes behind the first that waits, by turns, so that none starves.
//!
//! How many there are follows what the store can do, as TCP Vegas has it (Brakmo and Peterson, 1995): as long as reads
//! take no longer than when few were under way, there are more; where they only wait for each other at the store,
//! there are fewer, and they wait here instead, in the right order. Failures take a quarter of the places.

use std::{
    collections::VecDeque,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::workers::Unbroken;

/// One place in so many goes to another class than the first that waits.
const OTHERS: usize = 8;

/// Reads that may wait for each other at a store: with fewer of them there are more places, with more there are less.
const QUEUED: (f64, f64) = (4.0, 8.0);

/// The shortest read is looked for anew after so long.
const FORGET: Duration = Duration::from_secs(30);

/// Chunks of one store that are on their way at once though nobody has asked for them yet. No key: a store that stands
/// still holds so many of them, and takes none from another.
const MOST_AHEAD: usize = 64;

/// What data is read for; the earlier in this list, the sooner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Class {
    /// A part of an image: a machine that boots from it, say.
    Part,
    /// A download of the whole.
    #[default]
    Whole,
    /// A fetch into the cache, which nobody waits for.
    Prefetch,
}

/// For whom data is read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reader {
    /// What for.
    pub class: Class,
    /// The caller's project.
    pub project: Option<Arc<str>>,
    /// Where he is.
    pub client: Option<IpAddr>,
}

impl Reader {
    /// For another node that is to read for him: parts of a path.
    pub(crate) fn path(&self) -> String {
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

    /// Reads what [`Reader::path`] writes; nodes of before say nothing.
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

/// The places of one store.
#[derive(Debug)]
pub struct Places {
    state: Mutex<State>,
    /// See [`Places::room_ahead`].
    ahead: Arc<Semaphore>,
}

#[derive(Debug)]
struct State {
    taken: usize,
    /// By class.
    waiting: [Projects; 3],
    /// Places given to who had waited.
    given: usize,
    pace: Pace,
    /// See [`Places::usual`].
    usual: Option<Duration>,
}

/// The last one counts for so much of what is usual.
const NEWS: u32 = 8;

type Projects = Turns<Option<Arc<str>>, Clients>;
type Clients = Turns<Option<IpAddr>, Waiting>;
type Waiting = VecDeque<oneshot::Sender<Place>>;

/// One place, given back when dropped.
#[derive(Debug, Default)]
pub struct Place(Option<Arc<Places>>, Unbroken);

impl Places {
    /// So many at most.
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

    /// Room for a chunk that nobody has asked for yet, kept until it has come; `None`: there is none now.
    pub fn room_ahead(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.ahead).try_acquire_owned().ok()
    }

    /// Waits for one.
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
        // Who waits stands there until he gets one.
        let mut place = place.await.unwrap_or_default();
        place.1 = unbroken;
        place
    }

    /// Notes how long a read took; `None`: the store could not be reached, or took too long.
    pub fn note(self: &Arc<Self>, took: Option<Duration>) {
        let state = &mut *self.state.lock();
        match took {
            Some(took) => state.pace.note(took, state.taken, Instant::now()),
            None => state.pace.fail(),
        }
    }

    /// What somebody who came for a chunk has usually waited lately, for a place and for the store.
    pub fn usual(&self) -> Option<Duration> {
        self.state.lock().usual
    }

    /// Notes how long one has.
    pub fn note_usual(&self, waited: Duration) {
        let mut state = self.state.lock();
        let usual = state.usual.unwrap_or(waited);
        state.usual = Some(usual - usual / NEWS + waited / NEWS);
    }

    /// How many there are now, and how many of them are taken.
    pub fn usage(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.pace.places, state.taken)
    }

    /// How many wait for one.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        let state = self.state.lock();
        let projects = state.waiting.iter().flat_map(|class| &class.0);
        let clients = projects.flat_map(|(_, clients)| &clients.0);
        clients.map(|(_, waiting)| waiting.len()).sum()
    }

    /// Gives away what is free.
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
                // He waits no more. Not by dropping it, which would come back here.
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

    /// Who is next.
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

/// Lines of those who wait, by whom they wait for. Each gives one, then it is the next one's turn.
#[derive(Debug)]
struct Turns<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for Turns<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: PartialEq, V: Default> Turns<K, V> {
    /// The line of this one.
    fn of(&mut self, whom: K) -> &mut V {
        let at = self.0.iter().position(|(other, _)| *other == whom);
        let at = at.unwrap_or_else(|| {
            self.0.push_back((whom, V::default()));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    /// `take` gives one of a line, and whether it goes on.
    fn next<T>(&mut self, take: impl FnOnce(&mut V) -> (Option<T>, bool)) -> Option<T> {
        let (whom, mut line) = self.0.pop_front()?;
        let (taken, goes_on) = take(&mut line);
        if goes_on {
            self.0.push_back((whom, line));
        }
        taken
    }
}

/// How many places a store is worth.
#[derive(Debug)]
struct Pace {
    places: usize,
    most: usize,
    /// The shortest read of this time, and of the one before.
    shortest: [Duration; 2],
    since: Option<Instant>,
    /// Reads since the number was looked at, and how long they took in all.
    reads: (usize, Duration),
    /// As many places as there are were taken at once meanwhile.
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
        // Those that did not read but wait for others, were each as fast as the fastest.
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

    /// Has readers wait for the one place one after the other, and says who got it when.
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

    /// Reads of a store that serves at most so many at full speed, until the places have settled.
    fn settled(most: usize, at_full_speed: usize) -> usize {
        let mut pace = Pace::new(most);
        let now = Instant::now();
        for number in 0..50_000_u32 {
            // Now and then few read.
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
