//! Chunks are compared with their names though nobody reads them. Who walks through them, and
//! how fast, is the caller's to say.

use super::{Cache, Tier, count};
use crate::pool::Pool;

/// How far an audit goes for a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// It passes over one of which nothing is in memory: that is verified anyway before it is served.
    Memory,
    /// It reads such a one too.
    Disk,
}

impl Cache {
    /// Places of both tiers that hold a chunk or once did: how far an audit has to go.
    pub fn places(&self) -> u32 {
        let (_, in_memory) = self.memory.usage();
        let in_memory = u32::try_from(in_memory).unwrap_or(u32::MAX);
        in_memory.saturating_add(self.pool.numbers())
    }

    /// Whether somebody waits for a chunk.
    pub fn is_waited_for(&self) -> bool {
        !self.fills.is_empty()
    }

    /// Compares the chunk in a place, below [`Cache::places`], with its name if it is within reach; the
    /// bytes that it has then. It is no read, and memory has no more of it than before. What is damaged is
    /// dropped, so that the next reader fills it anew. Blocks.
    pub fn audit(&self, place: u32, reach: Reach) -> u32 {
        let (_, in_memory) = self.memory.usage();
        let (tier, slot) = match u64::from(place).checked_sub(in_memory) {
            None => (Tier::Memory, self.memory.slot(place)),
            Some(number) => {
                let number = u32::try_from(number).unwrap_or(u32::MAX);
                (Tier::Disk, self.pool.slot(number))
            }
        };
        let Some(slot) = slot else { return 0 };
        let stale = matches!(tier, Tier::Disk) && self.pool.may_be_stale(&slot);
        let good = match tier {
            Tier::Memory => self.memory.audit(&slot),
            Tier::Disk => self.pool.audit(&slot, reach),
        };
        let Some(good) = good else { return 0 };
        count(&self.counters.audits, 1);
        if !good && stale {
            count(&self.counters.stale_slots, 1);
        } else if !good {
            count(&self.counters.corrupt_slots, 1);
            match tier {
                Tier::Memory => {
                    tracing::error!(chunk = ?slot.name(), "the audit found a cached chunk damaged in memory")
                }
                Tier::Disk => {
                    let (segment, number) = Pool::place_of(&slot);
                    tracing::warn!(
                        chunk = ?slot.name(),
                        segment,
                        slot = number,
                        "the audit found a damaged chunk in the cache"
                    );
                }
            }
        }
        slot.len()
    }
}
