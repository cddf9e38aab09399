//! Cache eviction policies: the one that Glimpse uses, and others for comparison. Each replays a trace and returns the
//! number of misses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

use glimpse_cache::Replay;

use super::{ChunkRead, SLOTS, Trace};

/// A function that replays a trace and returns the number of cache misses.
type Policy = fn(&Trace) -> usize;

/// The policies by name. The first is the one that Glimpse uses.
pub(crate) const POLICIES: [(&str, Policy); 6] = [
    ("Glimpse", glimpse_policy),
    ("LRU by image", lru_images),
    ("LRU", lru),
    ("FIFO", fifo),
    ("SIEVE", sieve),
    ("LFU", lfu),
];

fn count_misses(trace: &Trace, mut read: impl FnMut(ChunkRead) -> bool) -> usize {
    trace.reads.iter().filter(|one| !read(**one)).count()
}

fn glimpse_policy(trace: &Trace) -> usize {
    let mut pool = Replay::new(SLOTS);
    count_misses(trace, |read| pool.read(read.digest()))
}

/// Evicts the least recently used chunk.
fn lru(trace: &Trace) -> usize {
    let mut times = HashMap::new();
    let mut by_time = BTreeMap::new();
    let mut now = 0_u64;
    count_misses(trace, |read| {
        now += 1;
        let last = times.insert(read.digest(), now);
        by_time.insert(now, read.digest());
        if let Some(last) = last {
            by_time.remove(&last);
        } else if times.len() > SLOTS as usize
            && let Some((_, gone)) = by_time.pop_first()
        {
            times.remove(&gone);
        }
        last.is_some()
    })
}

/// Evicts the least recently used whole image, as Glance's cache does. A client that misses reads from the store and
/// causes the image to be cached. Chunks fetched beyond those that this client reads are not counted.
fn lru_images(trace: &Trace) -> usize {
    replay_images(trace).0
}

/// Returns the total number of chunks that [`lru_images`] fetches from stores, given that it always fetches whole
/// images.
pub(crate) fn fetched_images(trace: &Trace) -> usize {
    replay_images(trace).1
}

/// Replays a trace through an LRU cache of whole images and returns the numbers of misses and of fetched chunks. An
/// image is fetched in full when a client starts to read it while it is not cached.
fn replay_images(trace: &Trace) -> (usize, usize) {
    let mut held = HashMap::new();
    let mut by_time = BTreeMap::new();
    let mut now = 0_u64;
    let mut taken = 0;
    let mut fetched = 0;
    let mut reading = HashMap::new();
    let missed = count_misses(trace, |read| {
        now += 1;
        let begins = reading.insert(read.client, read.image) != Some(read.image);
        by_time.insert(now, read.image);
        let size = trace.sizes[read.image as usize];
        let fetched_by = match held.insert(read.image, (now, read.client)) {
            Some((last, client)) => {
                by_time.remove(&last);
                held.insert(read.image, (now, client));
                client
            }
            None => {
                taken += size;
                if begins {
                    fetched += size as usize;
                }
                read.client
            }
        };
        while taken > SLOTS
            && by_time.len() > 1
            && let Some((_, gone)) = by_time.pop_first()
        {
            held.remove(&gone);
            taken -= trace.sizes[gone as usize];
        }
        fetched_by != read.client
    });
    (missed, fetched)
}

/// Evicts the chunk that was inserted first.
fn fifo(trace: &Trace) -> usize {
    let mut held = HashSet::new();
    let mut queue = VecDeque::new();
    count_misses(trace, |read| {
        let is_new = held.insert(read.digest());
        if is_new {
            queue.push_back(read.digest());
            if queue.len() > SLOTS as usize
                && let Some(gone) = queue.pop_front()
            {
                held.remove(&gone);
            }
        }
        !is_new
    })
}

/// SIEVE (Zhang et al., NSDI 2024): a hand moves from the oldest chunk to the newest, and evicts the first one that has
/// not been read since the hand last passed it.
fn sieve(trace: &Trace) -> usize {
    let mut visited: HashMap<u64, bool> = HashMap::new();
    let mut queue = BTreeMap::new();
    let mut hand = 0_u64;
    let mut now = 0_u64;
    count_misses(trace, |read| {
        if let Some(visited) = visited.get_mut(&read.digest()) {
            *visited = true;
            return true;
        }
        while visited.len() >= SLOTS as usize {
            let next = queue
                .range(hand..)
                .next()
                .or_else(|| queue.first_key_value());
            let Some((at, name)) = next.map(|(at, name): (&u64, &u64)| (*at, *name)) else {
                break;
            };
            hand = at + 1;
            if !visited.insert(name, false).unwrap_or_default() {
                visited.remove(&name);
                queue.remove(&at);
            }
        }
        now += 1;
        visited.insert(read.digest(), false);
        queue.insert(now, read.digest());
        false
    })
}

/// Evicts the chunk with the fewest reads since it was cached. Ties go to the least recently read.
fn lfu(trace: &Trace) -> usize {
    let mut now = 0;
    by_rank(trace, |_, before| {
        now += 1;
        let count = before.map_or(1, |(count, _)| count + 1);
        (count, now)
    })
}

/// The optimal policy, which needs to know the future: it evicts the chunk whose next read is furthest away (Belady,
/// 1966).
pub(crate) fn belady_optimal(trace: &Trace) -> usize {
    let mut again = vec![0; trace.reads.len()];
    let mut seen = HashMap::new();
    for (at, read) in trace.reads.iter().enumerate().rev() {
        // The lowest rank is evicted, so a later next read gets a lower rank, and a chunk never read again gets 0.
        let next = seen.insert(read.digest(), at);
        again[at] = next.map_or(0, |next| (trace.reads.len() - next) as u64);
    }
    by_rank(trace, |at, _| (again[at], 0))
}

/// Simulates a cache that evicts the chunk with the lowest rank, and returns the number of misses. On each read, `rank`
/// receives the read's index in the trace and the chunk's previous rank, if it is cached.
fn by_rank(trace: &Trace, mut rank: impl FnMut(usize, Option<(u64, u64)>) -> (u64, u64)) -> usize {
    let mut held = HashMap::new();
    let mut order = BTreeSet::new();
    let mut numbers = 0..;
    count_misses(trace, |read| {
        let name = read.digest();
        let before: Option<(u64, u64)> = held.get(&name).copied();
        if let Some(before) = before {
            order.remove(&(before, name));
        }
        let rank = rank(numbers.next().unwrap_or_default(), before);
        held.insert(name, rank);
        order.insert((rank, name));
        if held.len() > SLOTS as usize
            && let Some((_, gone)) = order.pop_first()
        {
            held.remove(&gone);
        }
        before.is_some()
    })
}
