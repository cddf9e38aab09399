//! Backoff for failures of external servers: an unreachable server, a missing or forbidden object, or a corrupt chunk.
//!
//! After a failure, the target is not retried for half as long as it has been failing, up to
//! `cache.max_outage_backoff`. Meanwhile callers get the last error immediately. A short outage therefore costs little,
//! and a long one does not cause a retry storm.

use std::time::{Duration, Instant};

use glimpse_cache::ChunkName;
use glimpse_model::image::Version;
use glimpse_store::StoreError;
use moka::{policy::EvictionPolicy, sync::Cache};

/// Maximum number of failures remembered. A limit is needed because users can add locations on any server.
const MAX_OUTAGES: u64 = 4096;

/// An outage is over once no failure has been seen for this long plus the maximum backoff.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(60);

/// Upper limit on how long a failure is remembered. The moka cache panics if its TTL exceeds 1,000 years.
const MAX_TTL: Duration = Duration::from_hours(365 * 24);

/// Identifies a read of one chunk from one location.
#[derive(Clone, Copy)]
pub(crate) struct ChunkRead<'a> {
    /// The location's URL.
    pub(crate) url: &'a str,
    /// Version of the image record. A change to the record resets the backoff of its objects and chunks.
    pub(crate) version: Version,
    /// The expected digest of the chunk.
    pub(crate) chunk: ChunkName,
}

/// The servers, objects and chunks whose last read failed.
pub(crate) struct Outages {
    max_backoff: Duration,
    table: Cache<OutageKey, Outage>,
}

/// Identifies what failed. URLs are hashed because they may contain passwords.
type OutageKey = (OutageScope, [u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum OutageScope {
    Server,
    Object(Version),
    /// The object has at least one corrupt chunk.
    Copy(Version),
    Chunk(Version, ChunkName),
}

#[derive(Clone)]
struct Outage {
    began: Instant,
    last: Instant,
    cause: String,
}

impl ChunkRead<'_> {
    fn server_outage_key(&self) -> OutageKey {
        (OutageScope::Server, hash_url(url_origin(self.url)))
    }

    fn object_outage_key(&self) -> OutageKey {
        (OutageScope::Object(self.version), hash_url(self.url))
    }

    fn copy_outage_key(&self) -> OutageKey {
        (OutageScope::Copy(self.version), hash_url(self.url))
    }

    fn chunk_outage_key(&self) -> OutageKey {
        let scope = OutageScope::Chunk(self.version, self.chunk);
        (scope, hash_url(self.url))
    }
}

impl Outages {
    /// Creates a table with no failures recorded. No backoff will be longer than `max_backoff`.
    pub(crate) fn new(max_backoff: Duration) -> Self {
        let table = Cache::builder()
            .max_capacity(MAX_OUTAGES)
            .eviction_policy(EvictionPolicy::lru())
            .time_to_live(max_backoff.saturating_add(OUTAGE_EXPIRY).min(MAX_TTL))
            .build();
        Self { max_backoff, table }
    }

    /// Returns the last error if the server, object or chunk is in backoff, or `None` if the read may be tried.
    pub(crate) fn backoff_reason(&self, read: &ChunkRead) -> Option<String> {
        let keys = [
            read.server_outage_key(),
            read.object_outage_key(),
            read.chunk_outage_key(),
        ];
        let mut outages = keys.iter().filter_map(|key| self.table.get(key));
        let outage = outages.find(|outage| {
            let lasted = outage.last.duration_since(outage.began);
            outage.last.elapsed() < (lasted / 2).min(self.max_backoff)
        })?;
        Some(format!("{} (waiting before the next retry)", outage.cause))
    }

    /// Returns whether corruption was recently found in this copy, in which case other copies should be tried first.
    pub(crate) fn is_copy_suspect(&self, read: &ChunkRead) -> bool {
        let damage = self.table.get(&read.copy_outage_key());
        damage.is_some_and(|damage| damage.last.elapsed() < self.max_backoff)
    }

    /// Records the result of a read. A success does not clear recorded corruption, because the data has not been
    /// verified yet.
    pub(crate) fn record(&self, read: &ChunkRead, failure: Option<&StoreError>) {
        match failure {
            Some(error @ StoreError::Unavailable(_)) => {
                return self.record_outage(read.server_outage_key(), error);
            }
            Some(error @ StoreError::Damaged(_)) => {
                self.record_outage(read.copy_outage_key(), error);
                self.record_outage(read.chunk_outage_key(), error);
                self.table.invalidate(&read.object_outage_key());
            }
            Some(error) => self.record_outage(read.object_outage_key(), error),
            None => self.table.invalidate(&read.object_outage_key()),
        }
        self.table.invalidate(&read.server_outage_key());
    }

    fn record_outage(&self, key: OutageKey, error: &StoreError) {
        let now = Instant::now();
        self.table.entry(key).and_upsert_with(|ongoing| Outage {
            began: ongoing.map_or(now, |outage| outage.value().began),
            last: now,
            cause: error.to_string(),
        });
    }
}

fn hash_url(url: &str) -> [u8; 32] {
    blake3::hash(url.as_bytes()).into()
}

/// Returns the scheme and authority of a URL.
fn url_origin(url: &str) -> &str {
    let authority = url.find("://").map_or(0, |at| at + 3);
    let end = url[authority..].find(['/', '?', '#']);
    end.map_or(url, |end| &url[..authority + end])
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_BACKOFF: Duration = Duration::from_secs(600);

    fn chunk_read(url: &str, chunk: u8) -> ChunkRead<'_> {
        ChunkRead {
            url,
            version: 1,
            chunk: ChunkName([chunk; 32]),
        }
    }

    /// Simulates an outage that has lasted a day.
    fn simulate_long_outage(outages: &Outages, read: &ChunkRead, error: &StoreError) {
        outages.record(read, Some(error));
        assert_eq!(outages.backoff_reason(read), None, "after one failure");
        for (key, mut outage) in Vec::from_iter(outages.table.iter()) {
            outage.last += Duration::from_secs(86_400);
            outages.table.insert(*key, outage);
        }
    }

    #[test]
    fn server_outage_backs_off_only_that_server() {
        let outages = Outages::new(MAX_BACKOFF);
        let here = chunk_read("http://a:1/x/y", 1);
        simulate_long_outage(&outages, &here, &StoreError::unavailable("refused"));
        assert!(outages.backoff_reason(&here).unwrap().contains("refused"));
        assert!(
            outages
                .backoff_reason(&chunk_read("http://a:1/z", 2))
                .is_some()
        );
        assert_eq!(
            outages.backoff_reason(&chunk_read("http://a:12/x", 1)),
            None
        );
        outages.record(&here, None);
        assert_eq!(outages.backoff_reason(&here), None);
    }

    #[test]
    fn missing_object_backs_off_individually() {
        let outages = Outages::new(MAX_BACKOFF);
        let here = chunk_read("http://a/x", 1);
        simulate_long_outage(&outages, &here, &StoreError::NotFound);
        assert!(
            outages
                .backoff_reason(&chunk_read("http://a/x", 2))
                .is_some()
        );
        assert_eq!(outages.backoff_reason(&chunk_read("http://a/y", 1)), None);
        assert_eq!(
            outages.backoff_reason(&ChunkRead { version: 2, ..here }),
            None
        );
        outages.record(&here, None);
        assert_eq!(outages.backoff_reason(&here), None);
    }

    #[test]
    fn corrupt_chunk_marks_copy_as_suspect() {
        let outages = Outages::new(MAX_BACKOFF);
        let (here, beside) = (chunk_read("http://a/x", 1), chunk_read("http://a/x", 2));
        simulate_long_outage(&outages, &here, &StoreError::Damaged("wrong".into()));
        // A successful but unverified read does not clear the corruption.
        outages.record(&here, None);
        assert!(outages.backoff_reason(&here).unwrap().contains("wrong"));
        assert_eq!(outages.backoff_reason(&beside), None);
        assert!(outages.is_copy_suspect(&beside));
        assert!(!outages.is_copy_suspect(&chunk_read("http://a/y", 1)));
    }

    #[test]
    fn outage_table_respects_its_limits() {
        let outages = Outages::new(Duration::ZERO);
        let here = chunk_read("http://a/x", 1);
        simulate_long_outage(&outages, &here, &StoreError::NotFound);
        assert_eq!(outages.backoff_reason(&here), None);
        for number in 0..3 * MAX_OUTAGES {
            let url = format!("http://{number}/");
            let away = StoreError::unavailable("");
            outages.record(&chunk_read(&url, 1), Some(&away));
            outages.table.run_pending_tasks();
            assert!(outages.table.entry_count() <= MAX_OUTAGES);
        }
    }
}
