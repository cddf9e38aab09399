//! Rendezvous hashing, which assigns each chunk to one node of a cluster or one edge of a site.

use std::cmp::Reverse;

/// Sorts `peers` by their score for `key`, highest first. Returns how many of them rank above the node `own_id`.
pub fn rank<T>(key: &[u8], own_id: u64, peers: &mut [T], id: impl Fn(&T) -> u64) -> usize {
    let own_score = node_score(key, own_id);
    peers.sort_by_key(|peer| Reverse(node_score(key, id(peer))));
    peers.partition_point(|peer| node_score(key, id(peer)) > own_score)
}

/// Returns a node's rendezvous score for `key`, which must be a hash or a random id. All versions of Glimpse must
/// compute the same score.
pub fn node_score(key: &[u8], node: u64) -> u64 {
    let key = key
        .first_chunk()
        .map_or(0, |bytes| u64::from_le_bytes(*bytes));
    // The SplitMix64 mixing function.
    let mut x = key ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
