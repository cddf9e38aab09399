//! The task that serves a cache miss (a "fill"). It first tries to verify a cached copy of the chunk, and reads the
//! chunk from its source if there is no intact copy.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{Cache, Damage, Permit, Source, Tier, Work, stats::add_to_counter, tiers::Filled};
use crate::{
    chunk::ChunkName,
    errors::{Error, FillError},
    fill::Fill,
    pool::{Pool, Slot},
    read::{Cause, Found},
    sync::{spawn_blocking, timeout},
};

/// Maximum number of reads from a source that keeps returning corrupt data.
const MAX_SOURCE_READS: u32 = 3;

impl Cache {
    /// Verifies or fetches a chunk and sends the outcome to the readers that wait for `fill`. This runs in its own
    /// task, so it continues if the reader that started it is cancelled.
    pub(super) async fn serve_cache_miss<S: Source>(
        self: Arc<Self>,
        fill: Fill,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
    ) {
        let mut cause = if self.pool.was_evicted(name) {
            Cause::Evicted
        } else {
            Cause::Absent
        };
        for tier in [Tier::Memory, Tier::Disk] {
            let slot = match tier {
                Tier::Memory => self.memory.slot_table.find(name),
                Tier::Disk => self.pool.slot_table.find(name),
            };
            let Some(slot) = slot else { continue };
            let Some(permit) = self.acquire_fill_permit(&fill, &*source, Work::Check).await else {
                return;
            };
            match self.verify_slot(tier, slot, &*source).await {
                Ok(bytes) => {
                    return fill.finish(Ok(Found {
                        bytes,
                        cause: Cause::Check,
                        pooled: true,
                    }));
                }
                Err(found) => cause = found,
            }
            drop(permit);
        }

        add_to_counter(&self.counters.misses, 1);
        let mut heap_permit = None;
        let mut waited = false;
        let filled = loop {
            let Some(permit) = self.acquire_fill_permit(&fill, &*source, Work::Read).await else {
                return;
            };
            let filled = self
                .fill_from_source(name, len, &source, heap_permit, &fill)
                .await;
            drop(permit);
            if waited || !is_no_room_error(&filled) || fill.close_if_prefetch_only() {
                break filled;
            }

            // Wait until the heap budget has room for the chunk, without holding its bytes or a fill permit.
            waited = true;
            let unpooled = Arc::clone(&self.unpooled_budget).acquire_many_owned(len);
            heap_permit = tokio::select! {
                biased;
                got = timeout(self.unpooled_wait, unpooled) => {
                    got.ok().and_then(Result::ok)
                }
                () = fill.wait_until_abandoned() => return,
            };
        };

        if is_no_room_error(&filled) && !fill.close_if_prefetch_only() {
            add_to_counter(&self.counters.refused_unpooled, 1);
        }

        let (found, to_write) = match filled {
            Ok(filled) => {
                let found = Found {
                    bytes: filled.bytes,
                    cause,
                    pooled: filled.pooled,
                };
                (Ok(found), filled.unwritten_slot)
            }
            Err(error) => (Err(error), None),
        };
        fill.finish(found);
        if let Some(slot) = to_write {
            self.write_behind(slot).await;
        }
    }

    /// Waits for a permit to do `work`. Returns `None` if no reader is waiting for the fill any more.
    async fn acquire_fill_permit<S: Source>(
        &self,
        fill: &Fill,
        source: &S,
        work: Work,
    ) -> Option<Permit> {
        let permit = async {
            if let Some(permit) = source.permit(work).await {
                return permit;
            }
            let permits = match work {
                Work::Check => &self.check_permits,
                Work::Read => &self.fill_permits,
            };
            Box::new(Arc::clone(permits).acquire_owned().await)
        };
        let report_joins = async {
            loop {
                fill.wait_for_new_reader().await;
                source.joined();
            }
        };
        tokio::select! {
            biased;
            permit = permit => Some(permit),
            () = fill.wait_until_abandoned() => None,
            () = report_joins => None,
        }
    }

    /// Verifies a slot against its digest and returns its bytes. On a mismatch, drops the chunk and returns the cause.
    async fn verify_slot<S: Source>(
        self: &Arc<Self>,
        tier: Tier,
        slot: Arc<Slot>,
        source: &S,
    ) -> Result<Bytes, Cause> {
        let cache = Arc::clone(self);
        let stale = matches!(tier, Tier::Disk) && self.pool.index_entry_may_be_stale(&slot);
        let (segment, number) = Pool::locate_slot(&slot);
        let checked = spawn_blocking(move || match tier {
            Tier::Memory => cache.memory.verify(&slot),
            Tier::Disk => cache.verify_on_disk(&slot),
        });
        add_to_counter(&self.counters.checks, 1);

        match checked.await.ok().flatten() {
            Some(bytes) => {
                add_to_counter(&self.counters.hits, 1);
                Ok(bytes)
            }
            None if stale => {
                add_to_counter(&self.counters.stale_slots, 1);
                tracing::debug!(
                    segment,
                    slot = number,
                    "a cached chunk is stale after a crash; fetching it again"
                );
                Err(Cause::Stale)
            }
            None => {
                add_to_counter(&self.counters.corrupt_slots, 1);
                source.damaged(match tier {
                    Tier::Memory => Damage::Memory,
                    Tier::Disk => Damage::Slot {
                        segment,
                        slot: number,
                    },
                });
                Err(Cause::Damaged)
            }
        }
    }

    /// Reads a chunk from its source, verifies it and stores it. If neither tier stores it, the bytes are charged to
    /// the heap budget (`unpooled_size`). `heap_permit` is the chunk's share of that budget, if it is reserved.
    async fn fill_from_source<S: Source>(
        self: &Arc<Self>,
        name: ChunkName,
        len: u32,
        source: &Arc<S>,
        heap_permit: Option<OwnedSemaphorePermit>,
        fill: &Fill,
    ) -> Result<Filled, FillError> {
        // Retry on a mismatch: the bytes may have been corrupted in transit, or another location may have a good copy.
        for _ in 0..MAX_SOURCE_READS {
            let count_failure = || add_to_counter(&self.counters.failed_sources, 1);
            let pieces = source
                .read_typed(len)
                .await
                .inspect_err(|_| count_failure())?;
            let got: usize = pieces.iter().map(Bytes::len).sum();
            if got != len as usize {
                count_failure();
                return Err(Error::Source(format!("received {got} bytes, expected {len}")).into());
            }

            let cache = Arc::clone(self);
            let keep = source.keep();
            let fetched = Arc::new(Fetched {
                name,
                pieces,
                is_intact: if source.has_verified() {
                    OnceLock::from(true)
                } else {
                    OnceLock::new()
                },
            });
            if source.is_large()
                && let Some(filled) = self.verify_and_store_on_disk(&fetched, keep).await
            {
                add_to_counter(&self.counters.fill_bytes, len.into());
                return Ok(filled);
            }

            let owner = Arc::clone(source);
            let stored = spawn_blocking(move || {
                let pieces = fetched.verified_pieces()?;
                if let Some(bytes) = owner.store(pieces) {
                    return Some(Ok(Filled {
                        bytes,
                        pooled: false,
                        unwritten_slot: None,
                    }));
                }
                Some(cache.store_in_tiers(name, pieces.to_vec(), keep))
            });
            let stored = stored
                .await
                .map_err(|_| Error::Disk("a cache fill panicked or was cancelled".into()))?;
            let Some(stored) = stored else {
                add_to_counter(&self.counters.corrupt_sources, 1);
                source.damaged(Damage::Source);
                continue;
            };

            let filled = match stored {
                Ok(filled) => filled,
                Err(_) if fill.close_if_prefetch_only() => return Err(Error::NoRoom.into()),
                Err(pieces) => Filled {
                    bytes: self.charge_heap_budget(pieces, len, heap_permit)?,
                    pooled: false,
                    unwritten_slot: None,
                },
            };
            add_to_counter(&self.counters.fill_bytes, len.into());
            return Ok(filled);
        }
        Err(Error::Damaged.into())
    }

    /// Charges a chunk that neither tier stored to the heap budget until its bytes are dropped. Fails if there is no
    /// room.
    fn charge_heap_budget(
        &self,
        pieces: Vec<Bytes>,
        len: u32,
        heap_permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Bytes, Error> {
        let heap_permit = match heap_permit {
            Some(heap_permit) => heap_permit,
            None => Arc::clone(&self.unpooled_budget)
                .try_acquire_many_owned(len)
                .map_err(|_| Error::NoRoom)?,
        };
        add_to_counter(&self.counters.unpooled, 1);
        let bytes = match pieces.as_slice() {
            [only] => only.clone(),
            several => several.concat().into(),
        };
        Ok(Bytes::from_owner(Unpooled {
            bytes,
            _permit: heap_permit,
        }))
    }
}

fn is_no_room_error(filled: &Result<Filled, FillError>) -> bool {
    matches!(filled, Err(FillError::Cache(Error::NoRoom)))
}

/// The bytes that a source returned for the chunk `name`. A slow write to the disk tier shares them with its fallback
/// to the memory tier.
pub(super) struct Fetched {
    pub(super) name: ChunkName,
    pieces: Vec<Bytes>,
    is_intact: OnceLock<bool>,
}

impl Fetched {
    /// Returns the bytes if they match the digest. The first call blocks while it computes the hash.
    pub(super) fn verified_pieces(&self) -> Option<&[Bytes]> {
        let compare = || ChunkName::of(&self.pieces) == self.name;
        let is_intact = *self.is_intact.get_or_init(compare);
        is_intact.then_some(self.pieces.as_slice())
    }
}

/// A chunk that neither tier stores, with the permit that charges it to the heap budget (`unpooled_size`).
struct Unpooled {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Unpooled {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
