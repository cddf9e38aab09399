//! Rendezvous hashing, which assigns each chunk to one node of a cluster or one edge of a site.

/// Returns a node's rendezvous score for the key `thing`, which must be a hash or a random id. All versions of Glimpse
/// must compute the same score.
pub fn node_score(thing: &[u8], node: u64) -> u64 {
    let thing = thing
        .first_chunk()
        .map_or(0, |key| u64::from_le_bytes(*key));
    // The SplitMix64 mixing function.
    let mut x = thing ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
