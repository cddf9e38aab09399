//! Makes the raw copy of an eligible image in one Ceph cluster.
//!
//! A node waits while another one writes the copy. If two start at the same moment, each writes an RBD image of its
//! own, and the worker later removes the spare one.

use std::{sync::Arc, time::Duration};

use futures_util::{TryStreamExt as _, future::BoxFuture};
use glimpse_base::{
    concurrency::jobs::{Kind, Turn},
    sparse::nonzero_ranges,
};
use glimpse_cache::chunk_offset;
use glimpse_data::{
    plane::DataPlane,
    stores::{named::NamedStore, read_limiter::Reader},
};
use glimpse_model::image::Image;
use glimpse_store::{Write, rbd};
use tokio::time::{Instant, sleep};

use super::{
    RawError,
    copies::{self, CopyState, DiskHasher, RawCopy},
    disk::RawDisk,
    eligibility::{self, DiskFacts, Examination, data_tag},
    eviction::evict_unused_copies,
};

const CONVERSION: Kind = Kind::new("raw copy", 3, 128);

/// How long Ceph's statistics may take to include what has been written.
const STATISTICS_DELAY: Duration = Duration::from_secs(20);

/// A copy may be this many times as large as its qcow2 file, or as large as `ALWAYS_ALLOWED_BYTES`. Only the file counts
/// against a quota, and a crafted one can use the same cluster everywhere.
const MAX_EXPANSION: u64 = 100;
const ALWAYS_ALLOWED_BYTES: u64 = 64 << 20;

/// How many failed or discarded copies of one image may wait for their removal in one cluster.
const MAX_LEFTOVERS: usize = 8;

/// How often a writer records its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// How often a node looks whether another one has finished the copy.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns why an eligible image never gets a copy, or `None` if it can get one.
pub fn obstacle_to_copy(image: &Image, facts: &DiskFacts) -> Option<String> {
    let allowed = image.size.unwrap_or(0).saturating_mul(MAX_EXPANSION);
    if facts.allocated > allowed.max(ALWAYS_ALLOWED_BYTES) {
        return Some(format!(
            "its data expands to more than {MAX_EXPANSION} times its size"
        ));
    }
    facts.damage.clone()
}

/// Returns once the store's Ceph cluster has a copy of the image. The work continues if the caller stops waiting.
pub(super) fn ensure_copy(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    facts: &DiskFacts,
    target: &NamedStore,
) -> BoxFuture<'static, Result<(), RawError>> {
    // Each store has its own limits, so that a slow Ceph cluster does not hold up the others.
    let mut kind = CONVERSION;
    kind.name = format!("{} in {}", kind.name, target.name).into();
    let job = eligibility::job_on_data(plane, image, kind);

    let conversion = Conversion {
        plane: Arc::clone(plane),
        image: Arc::clone(image),
        facts: facts.clone(),
        target: target.clone(),
    };
    let plane = Arc::clone(plane);
    Box::pin(async move {
        // An image that has its copy must not be refused because many others wait for theirs.
        if conversion.has_confirmed_copy().await? {
            return Ok(());
        }
        plane.data.jobs.run(job, |turn| conversion.run(turn)).await
    })
}

fn no_room_error() -> RawError {
    RawError::unavailable(
        "a raw copy would take Ceph too close to nearfull, or the pool to its quota",
    )
}

struct Conversion {
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    facts: DiskFacts,
    target: NamedStore,
}

impl Conversion {
    async fn run(self, turn: Arc<Turn>) -> Result<(), RawError> {
        if let Some(obstacle) = obstacle_to_copy(&self.image, &self.facts) {
            return Err(RawError::BadData(obstacle));
        }

        // Another node may begin or finish the copy while this job waits for its permit, so it then looks again.
        loop {
            if self.is_written_elsewhere().await? {
                turn.release();
                sleep(POLL_INTERVAL).await;
            } else if self.has_confirmed_copy().await? {
                return Ok(());
            } else if turn.has_permit() {
                break;
            } else {
                turn.acquire().await;
            }
        }

        if self.copies_in_cluster().await?.len() >= MAX_LEFTOVERS {
            return Err(RawError::unavailable(
                "its earlier raw copies have not been removed yet",
            ));
        }
        let room = self.make_room().await?;

        let began = Instant::now();
        let made = self.make_copy(room).await;
        if made.is_ok() {
            let duration_ms = began.elapsed().as_millis() as u64;
            tracing::info!(image.id = %self.image.id, store = self.target.name, duration_ms, "made a raw copy");
        }
        eligibility::record_decompression(&self.plane, &self.image, &made).await?;
        made
    }

    /// Returns the room that Ceph reports. First evicts unused copies, if that makes the new one fit. Fails if it
    /// does not fit.
    async fn make_room(&self) -> Result<Option<u64>, RawError> {
        let mut room = copies::room_for_copies(&self.target).await;
        let missing = self.missing_bytes(room, self.facts.allocated).await?;
        if missing == 0 {
            return Ok(room);
        }
        // The consumer for whom a recent copy was made may be about to clone it.
        if !evict_unused_copies(&self.plane, &self.target, missing, STATISTICS_DELAY).await? {
            return Err(no_room_error());
        }

        let deadline = Instant::now() + STATISTICS_DELAY;
        while self.missing_bytes(room, self.facts.allocated).await? > 0 {
            if Instant::now() >= deadline {
                return Err(no_room_error());
            }
            sleep(STATISTICS_DELAY / 10).await;
            room = copies::room_for_copies(&self.target).await.or(room);
        }
        Ok(room)
    }

    /// Returns how much `room` lacks for `new_bytes`, and for the copies in the cluster that Ceph may not have counted yet.
    ///
    /// If Ceph reports nothing, the copy is made. The consumer would otherwise write the same data to Ceph itself.
    async fn missing_bytes(&self, room: Option<u64>, new_bytes: u64) -> Result<u64, RawError> {
        let Some(room) = room else {
            return Ok(0);
        };
        let view = self.plane.registry.read().await?;
        let now = self.plane.registry.shared_clock();

        let mut needed = new_bytes;
        for copy in copies::all_copies(&view)? {
            if !copy.is_in_cluster_of(&self.target) {
                continue;
            }
            if copy.is_ready() && now.since(copy.updated_at) < STATISTICS_DELAY {
                needed = needed.saturating_add(copy.used_bytes);
            } else if copy.is_being_written(now)
                && let Some(image) = view.image(copy.image)?
                && let Some(Examination::Eligible(facts)) =
                    eligibility::known_examination(&view, &image)?
            {
                needed = needed.saturating_add(facts.allocated);
            }
        }
        Ok(needed.saturating_sub(room))
    }

    async fn copies_in_cluster(&self) -> Result<Vec<RawCopy>, RawError> {
        let mut found = copies::copies_of(&self.plane.registry.read().await?, &self.image)?;
        found.retain(|copy| copy.is_in_cluster_of(&self.target));
        Ok(found)
    }

    async fn has_confirmed_copy(&self) -> Result<bool, RawError> {
        for mut copy in self.copies_in_cluster().await? {
            if let Some(named) = copy.store(&self.plane.stores)
                && copy.confirm(&self.plane.registry, named).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A record that names this node is from an earlier process, because a node runs one such conversion at a time.
    async fn is_written_elsewhere(&self) -> Result<bool, RawError> {
        let found = self.copies_in_cluster().await?;
        let registry = &self.plane.registry;
        Ok(found.iter().any(|copy| {
            copy.is_being_written(registry.shared_clock())
                && matches!(copy.state, CopyState::Writing { node, .. } if node != registry.node())
        }))
    }

    async fn make_copy(&self, room: Option<u64>) -> Result<(), RawError> {
        let id: u64 = rand::random();
        let key = format!("{}-{id:016x}", self.image.id);
        let url = rbd::raw_copy_url(self.target.store.as_ref(), &key);
        let now = self.plane.registry.shared_clock();
        let mut copy = RawCopy {
            image: self.image.id,
            id,
            data: data_tag(&self.image),
            url: url.ok_or_else(|| RawError::unavailable("the store has not connected yet"))?,
            size: self.facts.size,
            used_bytes: 0,
            state: CopyState::Discarded,
            created_at: now,
            updated_at: now,
        };
        self.record_progress(&mut copy, 0).await?;

        match self.write_copy(&mut copy, &key, room).await {
            Ok(ready) => Ok(copy.save(&self.plane.registry, ready).await?),
            Err(error) => {
                if let Err(error) = copy.remove(&self.plane.registry, &self.target).await {
                    tracing::debug!(%error, "an unfinished raw copy is left to the worker");
                }
                Err(error)
            }
        }
    }

    /// Writes, protects and looks up the RBD image. Returns the state that publishes it.
    async fn write_copy(
        &self,
        copy: &mut RawCopy,
        key: &str,
        room: Option<u64>,
    ) -> Result<CopyState, RawError> {
        // Conversions that began together have not seen each other. By now each has its record, including this one.
        if self.missing_bytes(room, 0).await? > 0 {
            return Err(no_room_error());
        }

        let store = &self.target.store;
        let mut writer = store.put_raw_copy(key, copy.size).await?;
        let digest = match self.write_disk(copy, writer.as_mut()).await {
            Ok(digest) => digest,
            Err(error) => {
                // The caller's removal repeats an abort that fails.
                drop(writer.abort().await);
                return Err(error);
            }
        };
        writer.finish().await?;

        let version = store.stat(&copy.url).await?.parts;
        Ok(CopyState::Ready { version, digest })
    }

    /// Writes the allocated chunks of the disk, and returns its digest.
    async fn write_disk(
        &self,
        copy: &mut RawCopy,
        writer: &mut dyn Write,
    ) -> Result<String, RawError> {
        let disk = RawDisk::open(&self.plane, &self.image, Reader::default()).await?;
        let mut chunks = disk.read_chunks(disk.allocated_extents());
        let mut hasher = DiskHasher::default();
        let mut end = 0;
        let mut recorded_at = Instant::now();

        while let Some((index, chunk)) = chunks.try_next().await? {
            let offset = chunk_offset(index);
            hasher.add_chunk(offset, &chunk);
            for range in nonzero_ranges(&chunk) {
                copy.used_bytes += range.len() as u64;
            }

            writer.skip(offset - end).await?;
            end = offset + chunk.len() as u64;
            writer.write(chunk).await?;

            if recorded_at.elapsed() >= PROGRESS_INTERVAL {
                self.record_progress(copy, end * 100 / disk.size()).await?;
                recorded_at = Instant::now();
            }
        }
        writer.skip(disk.size() - end).await?;
        Ok(hasher.finish())
    }

    async fn record_progress(&self, copy: &mut RawCopy, percent: u64) -> Result<(), RawError> {
        let registry = &self.plane.registry;
        let node = registry.node();
        let state = CopyState::Writing { node, percent };
        Ok(copy.save(registry, state).await?)
    }
}

#[cfg(test)]
mod tests;
