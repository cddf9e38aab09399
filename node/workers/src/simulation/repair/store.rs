//! A store on a simulated disk, with the same faults as the store drivers' test suites inject.
//!
//! Calls fail, hang or lose their response. The disk fills up. Listings are empty or break off. Reads are interrupted,
//! short or have a flipped bit, writes flip a bit, and existing objects are reported missing. The server also keeps the
//! parts of unfinished uploads, and performs some deletes long after reporting them as failed.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_store::{
    Attempt, Capabilities, Listed, Pieces, Result, Stat, Store, StoreError, Stored, Write,
};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::{
    sim_storage::{Disk, SimStorage, flip_bit},
    time_limits,
};
use crate::simulation::world::Shared;

/// A fake image ID that stands for a store's listing in `lied_about`, the set of objects with a wrong response.
const LISTING: ImageId = ImageId([0; 16]);

#[derive(Clone)]
pub(super) struct SimStore {
    pub(super) shared: Arc<Shared>,
    pub(super) sim_storage: SimStorage,
    pub(super) disk: Disk,
    /// The node whose workers use this store, or `None` for a client.
    pub(super) worker_of: Option<u64>,
}

impl SimStore {
    fn refuse_change_by_sick_member(&self) -> Result<()> {
        let sick = self.sim_storage.lock().sick_member;
        if self.disk == Disk::Server && sick.is_some() && sick == self.worker_of {
            return Err(StoreError::unavailable("it refuses this node"));
        }
        Ok(())
    }

    /// Simulates the latency and failures of a request on its way to the store. A request that is dropped during this
    /// call never arrives.
    async fn simulate_request(&self) -> Result<()> {
        let (takes, fails) = {
            let mut state = self.sim_storage.lock();
            let hangs = state.should_fail(0.003);
            let takes = if hangs {
                400
            } else {
                state.rng.random_range(1..3)
            };
            (takes, hangs || state.should_fail(0.02))
        };
        sleep(Duration::from_millis(takes)).await;
        if fails {
            Err(StoreError::unavailable("it fails"))
        } else {
            Ok(())
        }
    }

    /// Simulates the response to a call that has changed something. The response may be lost.
    fn simulate_response<T>(&self, answer: T) -> Result<T> {
        if self.sim_storage.lock().should_fail(0.05) {
            Err(StoreError::unavailable("its answer is lost"))
        } else {
            Ok(answer)
        }
    }

    /// Decides whether the server carries out this delete late, and schedules it if so. The delay is `keep_spooled`,
    /// the longest after which the replicator can still restore the image from its spool.
    fn maybe_delay_delete(&self, id: ImageId) -> bool {
        let mut state = self.sim_storage.lock();
        let is_defective = state
            .ground_truth
            .get(&id)
            .is_some_and(|truth| truth.was_damaged);
        let is_first = !state.late_deletes.contains_key(&id);
        let is_late =
            self.disk == Disk::Server && is_defective && is_first && state.should_fail(0.7);
        if is_late {
            let at = Instant::now() + time_limits::config().replicator.keep_spooled;
            state.late_deletes.insert(id, at);
        }
        is_late
    }

    fn parse_image_id(&self, url: &str) -> Result<ImageId> {
        let key = url.strip_prefix(&self.sim_storage.lock().url(self.disk, ""));
        key.and_then(|key| key.parse().ok())
            .ok_or(StoreError::BadLocation)
    }

    async fn object(&self, url: &str) -> Result<(ImageId, Bytes)> {
        let id = self.parse_image_id(url)?;
        self.simulate_request().await?;
        let state = self.sim_storage.lock();
        let object = state.objects.get(&(id, self.disk));
        Ok((id, object.ok_or(StoreError::NotFound)?.data.clone()))
    }
}

#[async_trait]
impl Store for SimStore {
    fn kind(&self) -> &'static str {
        "simulated"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            one_server: self.disk == Disk::Server,
            ..Capabilities::default()
        }
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![self.sim_storage.lock().url(self.disk, key)])
    }

    async fn put(&self, key: &str, _size: Option<u64>) -> Result<Box<dyn Write>> {
        self.refuse_change_by_sick_member()?;
        self.simulate_request().await?;
        if self.sim_storage.lock().should_fail(0.03) {
            return Err(StoreError::Full);
        }
        let id = key.parse().map_err(|_| StoreError::BadLocation)?;
        Ok(Box::new(SimWriter {
            store: self.clone(),
            id,
            attempt: (self.disk == Disk::Server)
                .then(|| self.sim_storage.lock().start_upload_attempt(id)),
            data: Vec::new(),
        }))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        let (id, data) = self.object(url).await?;
        if range.end > data.len() as u64 {
            return Err(StoreError::Damaged("it ends before".to_owned()));
        }
        let mut data = data.slice(range.start as usize..range.end as usize);
        let mut state = self.sim_storage.lock();
        if !data.is_empty() && state.should_respond_wrongly(id, self.disk) {
            // Flip a different bit than the saboteur does, so that the two errors cannot cancel out.
            data = [&[data[0] ^ 2], &data[1..]].concat().into();
        }
        let mut pieces = vec![Ok(data.split_to(data.len() / 3)), Ok(data)];
        if state.should_fail(0.02) {
            pieces[1] = Err(StoreError::unavailable("it is cut"));
        } else if state.should_fail(0.01) {
            pieces.pop();
        }
        Ok(stream::iter(pieces).boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let (id, data) = self.object(url).await?;
        if self
            .sim_storage
            .lock()
            .should_respond_wrongly(id, self.disk)
        {
            return Err(StoreError::NotFound);
        }
        Ok(Stat {
            size: data.len() as u64,
            foreign: false,
            ..Stat::default()
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let id = self.parse_image_id(url)?;
        // The replicator also deletes absent probe objects before it repairs a copy in another store.
        let exists = self
            .sim_storage
            .lock()
            .objects
            .contains_key(&(id, self.disk));
        if exists {
            self.refuse_change_by_sick_member()?;
        }
        self.simulate_request().await?;
        // Stall for longer than any lease.
        if self.sim_storage.lock().should_fail(0.2) {
            sleep(Duration::from_millis(2000)).await;
        }
        tracing::info!(image.id = %id, disk = ?self.disk, "an object is deleted");
        self.sim_storage
            .assert_deletable(&self.shared, id, self.disk);
        if self.maybe_delay_delete(id) {
            return Err(StoreError::unavailable("it has timed out"));
        }
        let removed = self.sim_storage.lock().objects.remove(&(id, self.disk));
        self.simulate_response(removed)?
            .map(drop)
            .ok_or(StoreError::NotFound)
    }

    async fn list(&self) -> Result<stream::BoxStream<'static, Result<Listed>>> {
        self.simulate_request().await?;
        let mut state = self.sim_storage.lock();
        let here = state
            .objects
            .iter()
            .filter(|((_, disk), _)| *disk == self.disk);
        let mut listed = Vec::from_iter(here.map(|((id, _), object)| {
            Ok(Listed {
                key: id.to_string(),
                url: state.url(self.disk, &id.to_string()),
                size: object.data.len() as u64,
            })
        }));
        // Sometimes return a wrongly empty listing, more often for a spool because it is rarely listed. Other stores do
        // so at most once, because the reaper's second scan cannot detect two wrong listings.
        let is_spool = matches!(self.disk, Disk::Spool(_));
        if state.should_fail(if is_spool { 0.5 } else { 0.1 })
            && (is_spool || state.lied_about.insert((LISTING, self.disk)))
        {
            listed.clear();
        } else if state.should_fail(0.03) {
            listed.insert(
                listed.len() / 2,
                Err(StoreError::unavailable("it breaks off")),
            );
        }
        Ok(stream::iter(listed).boxed())
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        if self.disk != Disk::Server {
            return Ok(Vec::new());
        }
        self.simulate_request().await?;
        let mut attempts = Vec::from_iter(self.sim_storage.lock().attempts.clone());
        attempts.retain(|attempt| key.is_none_or(|key| key == attempt.key));
        Ok(attempts)
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        self.refuse_change_by_sick_member()?;
        self.simulate_request().await?;
        self.sim_storage.assert_discardable(attempt);
        self.sim_storage.lock().attempts.remove(attempt);
        self.simulate_response(())
    }
}

struct SimWriter {
    store: SimStore,
    id: ImageId,
    attempt: Option<Attempt>,
    data: Vec<u8>,
}

#[async_trait]
impl Write for SimWriter {
    async fn write(&mut self, data: Bytes) -> Result<()> {
        self.store.simulate_request().await?;
        self.data.extend_from_slice(&data);
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        let Self {
            store,
            id,
            attempt,
            data,
        } = *self;
        store.simulate_request().await?;
        let size = data.len() as u64;
        let mut data = Bytes::from(data);
        let url = {
            let mut state = store.sim_storage.lock();
            if attempt.is_some_and(|attempt| !state.attempts.remove(&attempt)) {
                return Err(StoreError::unavailable("its parts are gone"));
            }
            if state.objects.contains_key(&(id, store.disk)) {
                return Err(StoreError::Exists);
            }
            if !data.is_empty() && state.should_fail(0.03) {
                data = flip_bit(&data, 0);
            }
            state.put(id, store.disk, data);
            if matches!(store.disk, Disk::Spool(_)) && state.is_healthy(id, store.disk) {
                state.evict(id);
            }
            state.url(store.disk, &id.to_string())
        };
        store.simulate_response(Stored { url, size })
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        match &self.attempt {
            Some(attempt) => self.store.discard(attempt).await,
            None => Ok(()),
        }
    }
}
