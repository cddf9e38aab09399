//! Background verification of cached chunks against their digests, independent of reads. The caller iterates over the
//! slots and sets the pace.

use super::{Cache, Tier, add_to_counter};
use crate::pool::{Pool, Reach};

impl Cache {
    /// Returns the number of slot positions across both tiers. To audit the whole cache, call `audit` for every
    /// position below this number.
    pub fn places(&self) -> u32 {
        let (_, in_memory) = self.memory.usage();
        let in_memory = u32::try_from(in_memory).unwrap_or(u32::MAX);
        in_memory.saturating_add(self.pool.slot_table.slot_number_bound())
    }

    /// Returns true if any chunk is being fetched or verified for a reader.
    pub fn is_waited_for(&self) -> bool {
        !self.fills.is_empty()
    }

    /// Verifies the chunk at `position`, which must be below [`Cache::places`], unless `reach` excludes it.
    /// Returns the chunk's length, or 0 if nothing was verified.
    ///
    /// An audit does not count as a read and leaves no more of the chunk in memory than before. A corrupt chunk is
    /// dropped, so that the next reader fills it again. Blocks.
    pub fn audit(&self, position: u32, reach: Reach) -> u32 {
        let (_, in_memory) = self.memory.usage();
        let (tier, slot) = match u64::from(position).checked_sub(in_memory) {
            None => (Tier::Memory, self.memory.slot_table.slot(position)),
            Some(number) => {
                let number = u32::try_from(number).unwrap_or(u32::MAX);
                (Tier::Disk, self.pool.slot_table.slot(number))
            }
        };
        let Some(slot) = slot else { return 0 };
        let stale = matches!(tier, Tier::Disk) && self.pool.index_entry_may_be_stale(&slot);
        let good = match tier {
            Tier::Memory => self.memory.audit(&slot),
            Tier::Disk => self.pool.audit(&slot, reach),
        };
        let Some(good) = good else { return 0 };
        add_to_counter(&self.counters.audits, 1);
        if !good && stale {
            add_to_counter(&self.counters.stale_slots, 1);
        } else if !good {
            add_to_counter(&self.counters.corrupt_slots, 1);
            match tier {
                Tier::Memory => {
                    tracing::error!(chunk = ?slot.name(), "the cache audit found a damaged chunk in memory")
                }
                Tier::Disk => {
                    let (segment, number) = Pool::locate_slot(&slot);
                    tracing::warn!(
                        chunk = ?slot.name(),
                        segment,
                        slot = number,
                        "the cache audit found a damaged chunk on disk"
                    );
                }
            }
        }
        slot.len()
    }
}
