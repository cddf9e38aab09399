//! The task behind a fill. It first tries to verify a cached copy of the chunk, and reads the chunk from its source if
//! there is no intact copy.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{Cache, Cause, Damage, Found, Permit, Source, Tier, Work, stats::count, tiers::Filled};
use crate::{
    chunk::ChunkName,
    errors::Error,
    fill::Fill,
    pool::{Pool, Slot},
    sync::{spawn_blocking, timeout},
};

/// Maximum number of reads from a source that keeps returning corrupt data.
const READS: u32 = 3;

impl Cache {
    /// Runs a fill to completion. The caller that started it may have been cancelled.
    pub(super) async fn work<S: Source>(
        self: Arc<Self>,
        fill: Fill,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
    ) {
        let mut cause = match self.pool.was_evicted(name) {
            true => Cause::Evicted,
            false => Cause::Absent,
        };
        for tier in [Tier::Memory, Tier::Disk] {
            let slot = match tier {
                Tier::Memory => self.memory.find(name),
                Tier::Disk => self.pool.find(name),
            };
            let Some(slot) = slot else { continue };
            let Some(permit) = self.permit(&fill, &*source, Work::Check).await else {
                return;
            };
            match self.check(tier, slot, &*source).await {
                Ok(bytes) => {
                    return fill.end(Ok(Found {
                        bytes,
                        cause: Cause::Check,
                        pooled: true,
                    }));
                }
                Err(found) => cause = found,
            }
            drop(permit);
        }
        count(&self.counters.misses, 1);
        let mut room = None;
        let mut waited = false;
        let filled = loop {
            let Some(permit) = self.permit(&fill, &*source, Work::Read).await else {
                return;
            };
            let filled = self.fill(name, len, &*source, room, &fill).await;
            drop(permit);
            if waited || !matches!(filled, Err(Error::NoRoom)) || fill.is_ahead() {
                break filled;
            }
            // Wait for room without holding the chunk's bytes or a fill permit.
            waited = true;
            let unpooled = Arc::clone(&self.unpooled).acquire_many_owned(len);
            room = tokio::select! {
                biased;
                got = timeout(self.unpooled_wait, unpooled) => {
                    got.ok().and_then(Result::ok)
                }
                () = fill.abandoned() => return,
            };
        };
        if matches!(filled, Err(Error::NoRoom)) && !fill.is_ahead() {
            count(&self.counters.refused_unpooled, 1);
        }
        let mut behind = None;
        fill.end(filled.map(|filled| {
            behind = filled.behind;
            Found {
                bytes: filled.bytes,
                cause,
                pooled: filled.pooled,
            }
        }));
        if let Some(slot) = behind {
            self.write_behind(slot).await;
        }
    }

    /// Waits for a permit to do `work`. Returns `None` if no reader is waiting for the fill any more.
    async fn permit<S: Source>(&self, fill: &Fill, source: &S, work: Work) -> Option<Permit> {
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
        let tell = async {
            loop {
                fill.joined().await;
                source.joined();
            }
        };
        tokio::select! {
            biased;
            permit = permit => Some(permit),
            () = fill.abandoned() => None,
            () = tell => None,
        }
    }

    /// Verifies a slot against its digest and returns its bytes. On a mismatch, drops the chunk and returns the cause.
    async fn check<S: Source>(
        self: &Arc<Self>,
        tier: Tier,
        slot: Arc<Slot>,
        source: &S,
    ) -> Result<Bytes, Cause> {
        let cache = Arc::clone(self);
        let stale = matches!(tier, Tier::Disk) && self.pool.may_be_stale(&slot);
        let (segment, number) = Pool::place_of(&slot);
        let checked = spawn_blocking(move || match tier {
            Tier::Memory => cache.memory.verify(&slot),
            Tier::Disk => cache.verify_on_disk(&slot),
        });
        count(&self.counters.checks, 1);
        match checked.await.ok().flatten() {
            Some(bytes) => {
                count(&self.counters.hits, 1);
                Ok(bytes)
            }
            None if stale => {
                count(&self.counters.stale_slots, 1);
                tracing::debug!(
                    segment,
                    slot = number,
                    "a cached chunk is not what it was before the crash; it is filled again"
                );
                Err(Cause::Stale)
            }
            None => {
                count(&self.counters.corrupt_slots, 1);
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

    /// Reads a chunk from its source, verifies it and stores it. If neither tier stores it, the bytes count against the
    /// unpooled budget, using `room` if that was reserved in advance.
    async fn fill<S: Source>(
        self: &Arc<Self>,
        name: ChunkName,
        len: u32,
        source: &S,
        room: Option<OwnedSemaphorePermit>,
        fill: &Fill,
    ) -> Result<Filled, Error> {
        // Retry on a mismatch: the bytes may have been corrupted in transit, or another location may have a good copy.
        for _ in 0..READS {
            let failed = |text| {
                count(&self.counters.failed_sources, 1);
                Error::Source(text)
            };
            let pieces = source.read(len).await.map_err(failed)?;
            let got: usize = pieces.iter().map(Bytes::len).sum();
            if got != len as usize {
                return Err(failed(format!("{got} bytes came instead of {len}")));
            }
            let (cache, keep) = (Arc::clone(self), source.keep());
            let stored = spawn_blocking(move || {
                (ChunkName::of(&pieces) == name).then(|| cache.take_in(name, pieces, keep))
            });
            let stored = stored
                .await
                .map_err(|_| Error::Disk("a fill did not end".into()))?;
            let Some(stored) = stored else {
                count(&self.counters.corrupt_sources, 1);
                source.damaged(Damage::Source);
                continue;
            };
            let filled = match stored {
                Ok(filled) => filled,
                Err(_) if fill.is_ahead() => return Err(Error::NoRoom),
                Err(pieces) => Filled {
                    bytes: self.outside(pieces, len, room)?,
                    pooled: false,
                    behind: None,
                },
            };
            count(&self.counters.fill_bytes, len.into());
            return Ok(filled);
        }
        Err(Error::Damaged)
    }

    /// Wraps bytes that neither tier stored, charging them to the unpooled budget. Fails if the budget is exhausted.
    fn outside(
        &self,
        pieces: Vec<Bytes>,
        len: u32,
        room: Option<OwnedSemaphorePermit>,
    ) -> Result<Bytes, Error> {
        let room = match room {
            Some(room) => room,
            None => Arc::clone(&self.unpooled)
                .try_acquire_many_owned(len)
                .map_err(|_| Error::NoRoom)?,
        };
        count(&self.counters.unpooled, 1);
        let bytes = match pieces.as_slice() {
            [only] => only.clone(),
            several => several.concat().into(),
        };
        Ok(Bytes::from_owner(Unpooled { bytes, _room: room }))
    }
}

/// Bytes held outside both tiers, with the permit that charges them to the unpooled budget.
struct Unpooled {
    bytes: Bytes,
    _room: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Unpooled {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
