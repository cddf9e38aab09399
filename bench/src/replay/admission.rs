//! Simulates how the disk cache's admission rule affects a day of disk traffic on a node whose store is on a local
//! disk.

use glimpse_cache::Replay;

use super::{SLOTS, Trace};

/// Capacity of the memory cache in chunks. Its ratio to the disk cache is the same as in the default configuration.
const MEMORY_CHUNKS: u32 = SLOTS / 40;

/// An admission rule. It decides whether a chunk that was read from the store is written to the disk cache.
type Rule = fn(&mut Replay, u64) -> bool;

/// The admission rules by name. The second is the one that Glimpse uses.
pub(crate) const RULES: [(&str, Rule); 3] = [
    ("at the first read", |_, _| true),
    ("at the second read", |pool, name| {
        !pool.is_first_sight(name)
    }),
    ("never", |_, _| false),
];

/// Disk traffic, counted in chunks.
#[derive(Default)]
pub(crate) struct DiskTraffic {
    /// Chunks read from the store's disk.
    pub(crate) store: usize,
    /// Chunks read from the disk cache.
    pub(crate) pool: usize,
    /// Chunks written to the disk cache.
    pub(crate) written: usize,
}

/// Replays a trace through the memory cache and the disk cache, following a node's read path.
pub(crate) fn simulate_cache_traffic(trace: &Trace, takes_in: Rule) -> DiskTraffic {
    let mut memory = Replay::new(MEMORY_CHUNKS);
    let mut pool = Replay::new(SLOTS);
    let mut traffic = DiskTraffic::default();
    for read in &trace.reads {
        let name = read.digest();
        let in_pool = pool.find(name);
        if memory.find(name) {
            continue;
        }
        if in_pool {
            traffic.pool += 1;
            continue;
        }
        traffic.store += 1;
        memory.insert(name);
        if takes_in(&mut pool, name) {
            traffic.written += 1;
            pool.insert(name);
        }
    }
    traffic
}
