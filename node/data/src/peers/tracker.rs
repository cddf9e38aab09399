//! Remembers which nodes fetch the chunks that this node owns, and tells each further node which of them to follow.
//!
//! A node only follows one that asked before it, so no two wait for each other. If they disagree about the owner they
//! can, until the time limit in `follow` ends the wait.

use std::{collections::HashMap, mem};

use glimpse_cache::ChunkName;
use parking_lot::Mutex;

/// At least this many chunks are remembered, and at most twice as many.
const TRACKED_CHUNKS: usize = 4096;
/// The most nodes that get one chunk from the same follower.
const MAX_FOLLOWERS: usize = 2;
/// The most nodes that read one chunk from the disks of its holders.
const MAX_HOLDER_READS: usize = 4;

/// One node's fetch of a chunk.
struct Fetch {
    node: u64,
    /// The node that it follows, or `None` if it reads the store.
    follows: Option<u64>,
}

type Fetches = HashMap<ChunkName, Vec<Fetch>>;

/// The fetches of each chunk, in a newer and an older table.
#[derive(Default)]
pub(crate) struct FetchTracker(Mutex<(Fetches, Fetches)>);

impl FetchTracker {
    /// Records that `node` fetches a chunk. Returns the node to follow, or `None` if it should read the store.
    ///
    /// `holder_backlog` is the backlog of the peer whose disk it would read. It is `None` for a store on a server, which
    /// only the first node reads.
    pub(super) fn assign(
        &self,
        name: ChunkName,
        node: u64,
        holder_backlog: Option<u64>,
        backlog_of: impl Fn(u64) -> u64,
    ) -> Option<u64> {
        let (newer, older) = &mut *self.0.lock();
        if newer.len() >= TRACKED_CHUNKS {
            *older = mem::take(newer);
        }
        let fetches = newer
            .entry(name)
            .or_insert_with(|| older.remove(&name).unwrap_or_default());
        // A node asks again if the chunk has left its cache or that of the node it followed, so the list is outdated.
        if fetches.iter().any(|fetch| fetch.node == node) {
            fetches.clear();
        }

        let followers = |of: Option<u64>| fetches.iter().filter(|it| it.follows == of).count();
        let holder_backlog = holder_backlog.filter(|_| followers(None) < MAX_HOLDER_READS);
        let follows = fetches
            .iter()
            .map(|fetch| fetch.node)
            .filter(|earlier| followers(Some(*earlier)) < MAX_FOLLOWERS)
            .min_by_key(|earlier| backlog_of(*earlier))
            .filter(|best| holder_backlog.is_none_or(|holder| backlog_of(*best) < holder));
        fetches.push(Fetch { node, follows });
        follows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whom each node follows, with 0 for the store. A node's number is also its backlog.
    fn assign<const N: usize>(nodes: [u64; N], holder_backlog: Option<u64>) -> [u64; N] {
        let tracker = FetchTracker::default();
        let name = ChunkName([1; 32]);
        nodes.map(|node| {
            tracker
                .assign(name, node, holder_backlog, |id| id)
                .unwrap_or(0)
        })
    }

    #[test]
    fn server_is_read_once_and_smallest_backlog_passes_chunk_on() {
        assert_eq!(assign([5, 1, 6, 7, 8, 9], None), [0, 5, 1, 1, 5, 6]);
    }

    #[test]
    fn holders_are_read_while_they_have_less_to_send() {
        assert_eq!(assign([5, 6, 7, 8, 9], Some(3)), [0, 0, 0, 0, 5]);
        assert_eq!(assign([5, 1, 7, 8, 9], Some(3)), [0, 0, 1, 1, 0]);
    }

    #[test]
    fn node_that_asks_again_reads_the_store_for_the_others() {
        assert_eq!(assign([1, 2, 3, 2, 3, 1], None), [0, 1, 1, 0, 2, 2]);
    }

    #[test]
    fn only_recent_chunks_are_remembered() {
        let tracker = FetchTracker::default();
        let assign = |number: usize, node| {
            tracker.assign(ChunkName::of([number.to_le_bytes()]), node, None, |_| 0)
        };
        for number in 0..=2 * TRACKED_CHUNKS {
            assign(number, 1);
        }
        assert_eq!([assign(0, 2), assign(TRACKED_CHUNKS, 2)], [None, Some(1)]);
    }
}
