//! Detects clients that read an image sequentially in separate range requests, as a booting machine does.
//!
//! A sequence of adjacent ranges from one client, on any connection, is called a stream. Once a client continues a
//! stream, the next chunks are prefetched before it requests them. Random reads trigger no prefetching.

use std::{
    collections::{HashMap, hash_map::RandomState},
    hash::BuildHasher as _,
    net::IpAddr,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::ImageId;
use parking_lot::Mutex;

use super::read_ahead::ReadAheadWindow;

/// Maximum number of (client, image) pairs whose sequential reads are tracked. A pair takes a few hundred bytes, and
/// an evicted client merely waits for a chunk once more.
const MAX_READERS: usize = 1024;
/// Maximum number of range sequences tracked per client and image. A guest may read several files at once.
const MAX_STREAMS_PER_READER: usize = 8;
/// Number of shards. Every range request updates one, so sharding keeps clients from contending for a lock.
const SHARDS: usize = 16;

/// Remembers which ranges clients have recently read, to detect sequential reading. Every range request updates it, so
/// it is a plain sharded map: a moka cache would add a lock per entry and its own bookkeeping to each lookup.
#[derive(Default)]
pub struct SequentialReadDetector {
    shards: [Mutex<HashMap<ReaderKey, RecentReader>>; SHARDS],
    hasher: RandomState,
}

type ReaderKey = (ImageId, Option<IpAddr>);

struct RecentReader {
    at: Instant,
    /// Each sequence of adjacent ranges that the client is reading, with its latest range. The most recent is last.
    streams: Vec<(Range<u64>, Arc<SequentialStream>)>,
}

/// The read-ahead state of one client's sequence of adjacent reads of an image.
#[derive(Default)]
pub struct SequentialStream(pub(super) Mutex<StreamState>);

#[derive(Default)]
pub(super) struct StreamState {
    window: ReadAheadWindow,
    /// All chunks before this index were prefetched or already cached.
    pub(super) prefetched_until: u32,
}

impl SequentialReadDetector {
    /// Returns the read-ahead state for a client's non-empty `range`, and whether the range continues an earlier one.
    pub fn of(
        &self,
        image: ImageId,
        client: Option<IpAddr>,
        range: &Range<u64>,
    ) -> (Arc<SequentialStream>, bool) {
        let key = (image, client);
        let now = Instant::now();
        let mut readers = self.shard(&key).lock();
        if readers.len() >= MAX_READERS / SHARDS && !readers.contains_key(&key) {
            forget_oldest_readers(&mut readers);
        }
        let recent = readers.entry(key).or_insert(RecentReader {
            at: now,
            streams: Vec::new(),
        });
        recent.at = now;
        let streams = &mut recent.streams;
        let before = streams
            .iter()
            .rposition(|(last, _)| continues_range(last, range));
        let stream = before.map_or_else(Arc::default, |at| streams.remove(at).1);
        if streams.len() >= MAX_STREAMS_PER_READER {
            streams.remove(0);
        }
        streams.push((range.clone(), Arc::clone(&stream)));
        (stream, before.is_some())
    }

    fn shard(&self, key: &ReaderKey) -> &Mutex<HashMap<ReaderKey, RecentReader>> {
        let hash = self.hasher.hash_one(key) as usize;
        &self.shards[hash % SHARDS]
    }
}

fn forget_oldest_readers(readers: &mut HashMap<ReaderKey, RecentReader>) {
    let mut times: Vec<_> = readers.values().map(|recent| recent.at).collect();
    let half = times.len() / 2;
    let (_, median, _) = times.select_nth_unstable(half);
    let median = *median;
    readers.retain(|_, recent| recent.at > median);
}

/// Returns whether `next` continues `last`. Some overlap is allowed, because QEMU requests the end of a range again
/// when its guest wants those bytes together with the following ones.
fn continues_range(last: &Range<u64>, next: &Range<u64>) -> bool {
    let overlap = (last.end - last.start) / 2;
    (last.end - overlap..=last.end).contains(&next.start) && next.end > last.end
}

impl SequentialStream {
    /// Returns how many chunks to fetch beyond the one being sent.
    pub(crate) fn window_size(&self) -> usize {
        self.0.lock().window.chunks()
    }

    /// Grows the read-ahead window to at least `min_chunks`, but not beyond `max_chunks`. Called when the client has to
    /// wait for a chunk.
    pub(super) fn grow_within(&self, min_chunks: usize, max_chunks: usize) {
        self.0.lock().window.grow(min_chunks, max_chunks);
    }

    /// Records how long a chunk took to fetch.
    pub(crate) fn record_fetch_time(&self, after: Duration) {
        self.0.lock().window.record_fetch_time(after);
    }

    /// Records that the client has requested another range.
    pub(crate) fn record_new_range(&self) {
        self.0.lock().window.record_new_range(Instant::now());
    }

    /// Records that the client is ready for more data.
    pub(crate) fn record_demand(&self) {
        self.0.lock().window.record_client_ready(Instant::now());
    }

    /// Records that `bytes` were handed to the client.
    pub(crate) fn record_sent(&self, bytes: usize) {
        self.0.lock().window.record_sent(bytes, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: ImageId = ImageId([1; 16]);

    fn is_detected_as_sequential(detector: &SequentialReadDetector, range: Range<u64>) -> bool {
        detector.of(IMAGE, None, &range).1
    }

    #[test]
    fn only_adjacent_ranges_count_as_sequential() {
        let detector = SequentialReadDetector::default();
        assert!(!is_detected_as_sequential(&detector, 0..100));
        assert!(is_detected_as_sequential(&detector, 100..200));
        assert!(
            is_detected_as_sequential(&detector, 190..290),
            "with its last bytes again"
        );
        for elsewhere in [500..600, 700..800, 601..650, 0..100, 100..200] {
            let expected = elsewhere == (100..200);
            assert_eq!(is_detected_as_sequential(&detector, elsewhere), expected);
        }
        // The original stream survives the other reads, and a read of another image does not continue it.
        let other = ImageId([2; 16]);
        assert!(!detector.of(other, None, &(290..300)).1);
        assert!(is_detected_as_sequential(&detector, 290..300));
        assert!(
            !is_detected_as_sequential(&detector, 290..300),
            "the same again"
        );
    }

    #[test]
    fn sequential_read_detector_bounds_tracked_readers() {
        let detector = SequentialReadDetector::default();
        for number in 0..3 * MAX_READERS as u128 {
            let image = ImageId(number.to_be_bytes());
            detector.of(image, None, &(0..10));
            assert!(detector.of(image, None, &(10..20)).1);
        }
        let remembered = detector.shards.iter().map(|table| table.lock().len());
        assert!((1..=MAX_READERS).contains(&remembered.sum::<usize>()));
        for number in 0..3 * MAX_STREAMS_PER_READER as u64 {
            assert!(!is_detected_as_sequential(
                &detector,
                number * 1000..number * 1000 + 10
            ));
        }
        let kept = detector.shard(&(IMAGE, None)).lock()[&(IMAGE, None)]
            .streams
            .len();
        assert_eq!(kept, MAX_STREAMS_PER_READER);
    }
}
