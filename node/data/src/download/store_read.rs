//! Reads one chunk from an image's locations, in the order of `locations`.
//!
//! If a location fails or returns data that fails verification, the next one is tried. If a server is slow, or a file
//! stops delivering data, a hedged request goes to the next one.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::bail;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::FuturesUnordered};
use glimpse_cache::{CHUNK_SIZE, ChunkName};
use glimpse_http::outbound::redact_url;
use glimpse_sharing::relay::Sink;
use glimpse_store::StoreError;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::outages::{ChunkRead, Outages};
use crate::{
    plane::DataPlane,
    stores::{
        locations::{Locations, ReadLocation},
        ranges::collect_chunk,
        read_limiter::ReadLimiter,
    },
};

/// The maximum number of retries of unavailable locations for one chunk. A retry starts only while another read stalls.
const MAX_RETRIES: u32 = 4;

/// One chunk of an image, and what the reads of it have shown about the image's locations.
pub(crate) struct StoreRead {
    pub(crate) plane: Arc<DataPlane>,
    pub(crate) locations: Arc<Locations>,
    pub(crate) chunk: ChunkName,
    pub(crate) offset: u64,
    /// The byte offset up to which one store request may extend, to also fetch following chunks that this node needs.
    pub(super) run_end: u64,
    /// True if the permit that the cache holds is for reads through a peer, so that the store's limit still applies.
    pub(super) needs_permit: bool,
    /// Indexes of the locations that returned corrupt data.
    damaged: Mutex<Vec<usize>>,
    /// Index of the location to try first on the next read. It is the one after the location that last returned data,
    /// because the cache reads again only if that data failed verification.
    next: AtomicUsize,
    /// Whether a file store has delivered part of the chunk since the last decision about a hedged request.
    has_progress: AtomicBool,
}

impl StoreRead {
    pub(super) fn new(
        plane: Arc<DataPlane>,
        locations: Arc<Locations>,
        chunk: ChunkName,
        offset: u64,
    ) -> Self {
        Self {
            plane,
            locations,
            chunk,
            offset,
            run_end: offset,
            needs_permit: false,
            damaged: Mutex::default(),
            next: AtomicUsize::new(0),
            has_progress: AtomicBool::new(false),
        }
    }

    /// Returns the limiter for this node's reads of the first store. A download from a peer's disk has none, because
    /// the link's delay would lower the limit for this node's own disk.
    pub(crate) fn limiter(&self) -> Option<&Arc<ReadLimiter>> {
        let limiter = self.locations.local_read_limiter();
        if self.locations.is_first_on_peer() {
            None
        } else {
            limiter
        }
    }

    /// Reads the chunk from whichever location delivers it first. `sink` gets the first location's data as it arrives.
    pub(crate) async fn read(
        &self,
        len: u32,
        mut sink: Option<&Sink>,
    ) -> anyhow::Result<Vec<Bytes>> {
        let limiter = if self.needs_permit {
            self.limiter()
        } else {
            None
        };
        let _permit = match limiter {
            Some(limiter) => Some(limiter.take(&self.locations.reader).await),
            None => None,
        };

        let mut order = self.ordered_locations();
        let mut failed = VecDeque::<(usize, &ReadLocation)>::new();
        let mut retries = 0;
        let mut pending = Vec::<(usize, &ReadLocation)>::new();
        let mut reads = FuturesUnordered::new();
        let mut failure = "no configured store holds the image".to_owned();
        loop {
            let mut time_limit = None;
            // Do not hedge with a copy known to be corrupt: it could only win the race with bad data.
            let should_try =
                |(index, _): &(usize, _)| reads.is_empty() || !self.damaged.lock().contains(index);
            if let Some(position) = order.iter().position(should_try) {
                let (index, location) = order.remove(position);
                let read = self.read_from_location(index, location, len, sink.take());
                reads.push(async move { (index, location, read.await) });
                pending.push((index, location));
                time_limit = location.health.hedge_after;
            } else if let Some((_, location)) = failed.front() {
                time_limit = location.health.hedge_after;
            }

            // While data arrives, a second request would only compete for the same link.
            let next = loop {
                let next = timeout(time_limit.unwrap_or(Duration::MAX), reads.next()).await;
                if next.is_ok() || !self.has_progress.swap(false, Ordering::Relaxed) {
                    break next;
                }
            };

            match next {
                Ok(Some((index, location, Ok(bytes)))) => {
                    for (_, earlier) in pending.iter().take_while(|(other, _)| *other != index) {
                        if earlier.name != location.name || earlier.peer != location.peer {
                            earlier.health.record_stall(earlier.peer.as_deref());
                        }
                    }
                    self.next.store(index.wrapping_add(1), Ordering::Relaxed);
                    return Ok(bytes);
                }
                Ok(Some((index, location, Err(cause)))) => {
                    pending.retain(|(other, _)| *other != index);
                    failure = format!("store {}: {cause}", location.name);
                    if retries < MAX_RETRIES
                        && matches!(cause.downcast_ref(), Some(StoreError::Unavailable(_)))
                    {
                        retries += 1;
                        failed.push_back((index, location));
                    }
                }
                Ok(None) => bail!(failure),
                // One failed connection to the healthy copy must not leave the fetch waiting for a hung one.
                Err(_late) => order.extend(failed.pop_front()),
            }
        }
    }

    /// Returns the locations and their indexes in the order to try them now.
    fn ordered_locations(&self) -> Vec<(usize, &ReadLocation)> {
        let mut order: Vec<_> = self.locations.iter().enumerate().collect();
        if let Some(cluster) = &self.plane.cluster
            && let Some(holder) = self.locations.choose_holder(cluster)
            && let Some(at) = order
                .iter()
                .position(|(_, copy)| copy.peer.as_ref() == Some(&holder.name))
        {
            // A retry must not continue after the last holder, because the copies before it may be untried.
            order.swap(0, at);
        } else {
            let first = self.next.load(Ordering::Relaxed).checked_rem(order.len());
            order.rotate_left(first.unwrap_or(0));
        }

        let damaged = self.damaged.lock().clone();
        // The sort is stable. A copy with corruption in another chunk may be intact here, but other copies are
        // preferred.
        order.sort_by_cached_key(|(index, location)| {
            let is_suspect = self
                .outage_table_for(location)
                .is_some_and(|(outages, request)| outages.is_copy_suspect(&request));
            let is_damaged = damaged.contains(index);
            let named = self.plane.stores.get(&location.name);
            let is_doubtful =
                named.is_some_and(|named| named.is_copy_doubtful(location.peer.as_deref()));
            (is_damaged, is_suspect, is_doubtful)
        });
        order
    }

    /// Reads the chunk from one location.
    async fn read_from_location(
        &self,
        index: usize,
        location: &ReadLocation,
        len: u32,
        sink: Option<&Sink>,
    ) -> anyhow::Result<Vec<Bytes>> {
        let (store, url) = (&location.store, &location.url);
        let outages = self.outage_table_for(location);
        // Skip the backoff if this fetch found the corruption itself: it may have happened in transit, so retry now.
        let backoff = if self.damaged.lock().contains(&index) {
            None
        } else {
            outages
        };
        if let Some(cause) = backoff.and_then(|(outages, request)| outages.backoff_reason(&request))
        {
            bail!(cause);
        }

        let time_limit = self.plane.config.cache.fill_timeout;
        let began = Instant::now();
        let mut is_from_run = false;
        let read = timeout(time_limit, async {
            let runs = &self.plane.data.downloads.runs;
            let offset = self.offset;
            if store.capabilities().long_ranges
                && let Some(chunk) = runs.read(store, url, offset..self.run_end).await
            {
                is_from_run = true;
                return chunk;
            }
            let stream = store.get(url, offset..offset + u64::from(len)).await?;
            let is_file = !store.capabilities().is_remote();
            let stream = stream.inspect_ok(move |piece| {
                self.has_progress.fetch_or(is_file, Ordering::Relaxed);
                sink.inspect(|sink| sink.append_plain(piece));
            });
            collect_chunk(stream.boxed(), offset, len).await
        });
        let too_slow =
            || StoreError::unavailable(format!("a chunk took longer than {time_limit:?}"));
        let read = read.await.unwrap_or_else(|_| Err(too_slow()));

        // From a writable store, `Unavailable` indicates overload. From the read-only store of external URLs, it only
        // means that one of many servers is down.
        let is_overloaded =
            store.capabilities().writable && matches!(read, Err(StoreError::Unavailable(_)));
        if is_overloaded {
            location.health.note_late();
        }

        let limiter = self.limiter();
        // Report the timing to the adaptive limiter only for the first location, whose store it limits, and only for a
        // full chunk with its own request, so that timings are comparable.
        if let Some(limiter) = limiter
            && index == 0
        {
            if read.is_ok() && is_from_run {
                limiter.record_untimed_read();
            } else if is_overloaded || read.is_ok() && len == CHUNK_SIZE {
                limiter.record_read_result(read.is_ok().then(|| began.elapsed()));
            }
        }

        if let Some((outages, request)) = outages
            && !is_overloaded
        {
            outages.record(&request, read.as_ref().err());
        }
        if matches!(read, Err(StoreError::NotFound | StoreError::Damaged(_)))
            || read.as_ref().is_err_and(StoreError::is_failed_disk_read)
        {
            location.report_as_suspect(self.locations.image, &self.plane);
        }

        let bytes = read.inspect_err(|error| {
            if self.passes_log_throttle("reading failed") {
                tracing::warn!(
                    image.id = %self.locations.image,
                    offset = self.offset,
                    store = location.name,
                    location = redact_url(url),
                    %error,
                    "reading a chunk failed"
                );
            }
        })?;
        Ok(bytes)
    }

    /// Returns the table of recent failures and this read's key in it, if the location is on an external server. Other
    /// stores have no backoff.
    fn outage_table_for<'a>(
        &'a self,
        location: &'a ReadLocation,
    ) -> Option<(&'a Outages, ChunkRead<'a>)> {
        let request = ChunkRead {
            url: &location.url,
            version: self.locations.version,
            chunk: self.chunk,
        };
        let capabilities = location.store.capabilities();
        capabilities
            .is_remote()
            .then_some((&self.plane.data.downloads.outages, request))
    }

    /// Returns true if a location has returned data.
    pub(super) fn has_read(&self) -> bool {
        self.next.load(Ordering::Relaxed) > 0
    }

    /// Returns the location that responded last.
    pub(super) fn last_read_location(&self) -> Option<&ReadLocation> {
        self.locations.list.get(self.last_location_index())
    }

    fn last_location_index(&self) -> usize {
        let last = self.next.load(Ordering::Relaxed).wrapping_sub(1);
        last.checked_rem(self.locations.list.len()).unwrap_or(0)
    }

    /// Records that the location that responded last has corrupt data. Repeated reads are recorded only once.
    pub(super) fn mark_last_location_damaged(&self) {
        let last = self.last_location_index();
        let mut damaged = self.damaged.lock();
        if damaged.contains(&last) {
            return;
        }
        damaged.push(last);
        let Some(location) = self.last_read_location() else {
            return;
        };
        location.report_as_suspect(self.locations.image, &self.plane);
        if let Some((outages, request)) = self.outage_table_for(location) {
            let error =
                StoreError::Damaged("the object does not match the image's data".to_owned());
            outages.record(&request, Some(&error));
        }
    }

    pub(super) fn passes_log_throttle(&self, what: &'static str) -> bool {
        self.plane
            .data
            .log_throttle
            .should_log(self.locations.image, what)
    }
}
