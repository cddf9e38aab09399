//! Decides from whom each host gets a chunk that many hosts want. A node does this for the hosts of a group. In a site
//! or a cluster, each edge or node does it for the chunks that it owns.
//!
//! The callers of a chunk form a chain: each is referred to the one before it. Hosts pass a chunk on while it arrives,
//! so a chain takes little longer than one transfer, while a host with two children would halve the rate for both. A
//! chain therefore branches only once it is so long that the delays of its links add up.
//!
//! A caller is referred only to earlier callers, so hosts never wait for each other in a circle. The state is only a
//! hint, and may be lost at any time.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

/// Maximum number of hosts through which a chunk passes while it is still arriving.
const MAX_CHAIN_LENGTH: u8 = 64;

/// Maximum number of callers that are remembered for one chunk.
const MAX_CALLERS: usize = 16;

/// How long after its request a caller may still be receiving the chunk.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(10);

/// Maximum number of hosts to which one caller is referred.
pub const MAX_REFERRALS: usize = 3;

/// A hash that identifies a chunk of an image among the hosts that may exchange it.
pub type ChunkKey = [u8; 32];

/// The recent callers of each chunk. A host is identified by a number.
pub struct Tracker {
    /// The chunks that were requested since `rotated_at`, and in the period before it.
    current: HashMap<ChunkKey, Vec<Caller>>,
    previous: HashMap<ChunkKey, Vec<Caller>>,
    rotated_at: Instant,
}

struct Caller {
    host: u64,
    called_at: Instant,
    is_urgent: bool,
    /// How many hosts precede this one in its chain.
    depth: u8,
    children: u8,
}

impl Caller {
    fn may_be_receiving(&self) -> bool {
        self.called_at.elapsed() < MAX_TRANSFER_TIME
    }

    /// Returns false if a boot would have to wait behind a background transfer, which every sender serves last.
    fn can_serve(&self, is_urgent: bool) -> bool {
        self.is_urgent || !is_urgent || !self.may_be_receiving()
    }

    /// Returns the depth of a host that gets the chunk from this one.
    fn depth_of_child(&self) -> u8 {
        if self.may_be_receiving() {
            self.depth.saturating_add(1)
        } else {
            0
        }
    }
}

impl Default for Tracker {
    fn default() -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            rotated_at: Instant::now(),
        }
    }
}

impl Tracker {
    /// Records that `host` asks for a chunk, and returns the hosts from which it can get it. It should use the first,
    /// and the others if that one fails. If there are none, it must be sent the chunk.
    pub fn refer(
        &mut self,
        chunk: ChunkKey,
        host: u64,
        is_urgent: bool,
        is_usable: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let earlier = self.previous.remove(&chunk).unwrap_or_default();
        let callers = self.current.entry(chunk).or_insert(earlier);
        callers.retain(|caller| caller.host != host);

        let is_candidate =
            |caller: &&mut Caller| is_usable(caller.host) && caller.can_serve(is_urgent);
        let mut candidates = Vec::from_iter(callers.iter_mut().filter(is_candidate));

        // The alternatives precede the chosen host, so they do not depend on it. They are its nearest predecessors,
        // because all hosts of a chain look for an alternative at the same time, and must not all ask the same one.
        let mut referrals = Vec::new();
        let mut depth = 0;
        if let Some(parent) = choose_parent(&candidates) {
            candidates[parent].children = candidates[parent].children.saturating_add(1);
            depth = candidates[parent].depth_of_child();
            let nearest = candidates[..=parent].iter().rev().take(MAX_REFERRALS);
            referrals.extend(nearest.map(|caller| caller.host));
        }

        if callers.len() >= MAX_CALLERS {
            callers.remove(least_useful_caller(callers));
        }
        callers.push(Caller {
            host,
            called_at: Instant::now(),
            is_urgent,
            depth,
            children: 0,
        });
        referrals
    }

    /// Returns true if [`Self::refer`] would name a host. Records nothing.
    pub fn would_refer(
        &self,
        chunk: ChunkKey,
        host: u64,
        is_urgent: bool,
        is_usable: impl Fn(u64) -> bool,
    ) -> bool {
        let callers = self.current.get(&chunk).or(self.previous.get(&chunk));
        let mut others = callers
            .into_iter()
            .flatten()
            .filter(|caller| caller.host != host);
        others.any(|caller| is_usable(caller.host) && caller.can_serve(is_urgent))
    }

    /// Forgets all callers of a chunk if `host` is one of them. It asks again because the chunk has left its cache, so
    /// the others may have lost it too, and they could otherwise be referred to each other.
    pub fn forget_callers_if_repeated(&mut self, chunk: ChunkKey, host: u64) {
        for chunks in [&mut self.current, &mut self.previous] {
            if let Some(callers) = chunks.get_mut(&chunk)
                && callers.iter().any(|caller| caller.host == host)
            {
                callers.clear();
            }
        }
    }

    /// Forgets the callers that want a chunk in the background, for when it is known that they are still waiting.
    pub fn forget_background_callers(&mut self, chunk: ChunkKey) {
        for chunks in [&mut self.current, &mut self.previous] {
            if let Some(callers) = chunks.get_mut(&chunk) {
                callers.retain(|caller| caller.is_urgent);
            }
        }
    }

    /// Forgets the chunks that nobody has asked for lately. If this is called before each request, a chunk is remembered
    /// for at least `period`, unless `max_chunks` others are requested sooner, and at most twice that many are kept.
    pub fn expire(&mut self, period: Duration, max_chunks: usize) {
        let age = self.rotated_at.elapsed();
        if age >= period || self.current.len() >= max_chunks {
            self.previous = std::mem::take(&mut self.current);
            self.rotated_at = Instant::now();
        }
        if age >= 2 * period || self.previous.len() > max_chunks {
            self.previous = HashMap::new();
        }
    }
}

/// Returns the position of the end of the chain, or of the best place for a branch if the chain is too long.
fn choose_parent(candidates: &[&mut Caller]) -> Option<usize> {
    let last = candidates.len().checked_sub(1)?;
    let has_room = |at: &usize| candidates[*at].depth_of_child() < MAX_CHAIN_LENGTH;
    if has_room(&last) {
        return Some(last);
    }
    let branches = (0..last).filter(has_room);
    let best = branches.min_by_key(|at| (candidates[*at].children, candidates[*at].depth));
    best.or(Some(last))
}

/// Returns the position of the caller to forget. The last ones are needed because the chain continues there, and those
/// near its start because it will branch there.
fn least_useful_caller(callers: &[Caller]) -> usize {
    let older = callers.iter().enumerate().rev().skip(MAX_REFERRALS - 1);
    let worst = older.max_by_key(|(_, caller)| {
        (
            caller.children >= 2 || !caller.may_be_receiving(),
            caller.depth,
        )
    });
    worst.map_or(0, |(position, _)| position)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const CHUNK: ChunkKey = [1; 32];

    #[test]
    fn callers_form_a_chain_with_earlier_hosts_as_alternatives() {
        let mut tracker = Tracker::default();
        let referrals = [1, 2, 3, 4, 5].map(|host| tracker.refer(CHUNK, host, true, |_| true));
        let expected: [&[u64]; 5] = [&[], &[1], &[2, 1], &[3, 2, 1], &[4, 3, 2]];
        assert_eq!(referrals, expected);
        assert_eq!(tracker.refer(CHUNK, 5, true, |host| host != 4), [3, 2, 1]);
        assert!(tracker.refer([2; 32], 1, true, |_| true).is_empty());
    }

    #[test]
    fn host_that_asks_again_can_begin_a_new_chain() {
        let mut tracker = Tracker::default();
        let parents = [1, 2, 3, 2, 3, 1].map(|host| {
            tracker.forget_callers_if_repeated(CHUNK, host);
            tracker.refer(CHUNK, host, true, |_| true).first().copied()
        });
        assert_eq!(parents, [None, Some(1), Some(2), None, Some(2), Some(3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_fleet_has_bounded_depth_children_and_state() {
        let mut tracker = Tracker::default();
        let mut depths = Vec::new();
        let mut children = vec![0; 10_000];
        for host in 0..10_000 {
            let parent = tracker.refer(CHUNK, host, true, |_| true).first().copied();
            assert_eq!(parent.is_none(), host == 0);
            depths.push(parent.map_or(0, |parent| depths[parent as usize] + 1));
            if let Some(parent) = parent {
                children[parent as usize] += 1;
            }
        }
        assert!(depths.iter().all(|depth| *depth < MAX_CHAIN_LENGTH));
        assert_eq!(children.iter().max(), Some(&2));
        assert_eq!(tracker.current[&CHUNK].len(), MAX_CALLERS);
    }

    #[tokio::test(start_paused = true)]
    async fn boot_does_not_follow_a_running_background_transfer() {
        let mut tracker = Tracker::default();
        tracker.refer(CHUNK, 1, false, |_| true);
        assert!(tracker.refer(CHUNK, 2, true, |_| true).is_empty());
        advance(MAX_TRANSFER_TIME).await;
        assert_eq!(tracker.refer(CHUNK, 3, true, |_| true), [2, 1]);

        tracker.forget_background_callers(CHUNK);
        assert_eq!(tracker.refer(CHUNK, 4, true, |_| true), [3, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_are_forgotten_by_age_and_by_number() {
        let period = Duration::from_secs(60);
        let mut tracker = Tracker::default();
        for number in 0..=255 {
            tracker.expire(period, 10);
            tracker.refer([number; 32], 1, true, |_| true);
            assert!(tracker.current.len() + tracker.previous.len() <= 20);
        }
        assert_eq!(tracker.refer([246; 32], 2, true, |_| true), [1]);

        advance(2 * period).await;
        tracker.expire(period, 10);
        assert!(tracker.refer([255; 32], 2, true, |_| true).is_empty());
    }
}
