//! Backoff for failures of external servers: an unreachable server, a missing or forbidden object, or a corrupt chunk.
//!
//! After a failure, the target is not retried for half as long as it has been failing, up to `[cache] outage_pause`.
//! Meanwhile callers get the last error immediately. A short outage therefore costs little, and a long one does not
//! cause a retry storm.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_cache::ChunkName;
use glimpse_registry::image::Version;
use glimpse_store::StoreError;
use parking_lot::Mutex;

/// Maximum number of failures remembered. A limit is needed because users can name any server.
const MAX_OUTAGES: usize = 4096;

/// An outage is over once no failure has been seen for this long plus the maximum backoff.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(60);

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
    /// The maximum backoff.
    max_backoff: Duration,
    table: Mutex<HashMap<OutageKey, Outage>>,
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

struct Outage {
    began: Instant,
    last: Instant,
    cause: String,
}

impl ChunkRead<'_> {
    fn server_key(&self) -> OutageKey {
        (OutageScope::Server, digest(server(self.url)))
    }

    fn object_key(&self) -> OutageKey {
        (OutageScope::Object(self.version), digest(self.url))
    }

    fn copy_key(&self) -> OutageKey {
        (OutageScope::Copy(self.version), digest(self.url))
    }

    fn chunk_key(&self) -> OutageKey {
        (
            OutageScope::Chunk(self.version, self.chunk),
            digest(self.url),
        )
    }
}

impl Outages {
    /// Creates an empty table with a maximum backoff of `most`.
    pub(crate) fn new(most: Duration) -> Self {
        Self {
            max_backoff: most,
            table: Mutex::default(),
        }
    }

    /// Returns the last error if the server, object or chunk is in backoff, or `None` if the read may be tried.
    pub(crate) fn backoff_reason(&self, asked: &ChunkRead) -> Option<String> {
        let table = self.table.lock();
        if table.is_empty() {
            return None;
        }
        let keys = [asked.server_key(), asked.object_key(), asked.chunk_key()];
        let outage = keys
            .iter()
            .find_map(|key| self.active_outage(&table, key))?;
        Some(format!("{} (it is not asked again yet)", outage.cause))
    }

    /// Returns whether corruption was recently found in this copy, in which case other copies should be tried first.
    pub(crate) fn is_suspect(&self, asked: &ChunkRead) -> bool {
        let table = self.table.lock();
        let damage = table.get(&asked.copy_key());
        damage.is_some_and(|damage| damage.last.elapsed() < self.max_backoff)
    }

    /// Records the result of a read. A success does not clear recorded corruption, because the data has not been
    /// verified yet.
    pub(crate) fn record(&self, asked: &ChunkRead, failure: Option<&StoreError>) {
        let mut table = self.table.lock();
        if failure.is_none() && table.is_empty() {
            return;
        }
        let mut failed = |key: OutageKey, error: &StoreError| self.add(&mut table, key, error);
        match failure {
            Some(error @ StoreError::Unavailable(_)) => return failed(asked.server_key(), error),
            Some(error @ StoreError::Damaged(_)) => {
                failed(asked.copy_key(), error);
                failed(asked.chunk_key(), error);
            }
            Some(error) => failed(asked.object_key(), error),
            None => {}
        }
        table.remove(&asked.server_key());
        if matches!(failure, None | Some(StoreError::Damaged(_))) {
            table.remove(&asked.object_key());
        }
    }

    fn active_outage<'a>(
        &self,
        table: &'a HashMap<OutageKey, Outage>,
        key: &OutageKey,
    ) -> Option<&'a Outage> {
        let outage = table.get(key)?;
        let lasted = outage.last.duration_since(outage.began);
        (outage.last.elapsed() < (lasted / 2).min(self.max_backoff)).then_some(outage)
    }

    fn add(&self, table: &mut HashMap<OutageKey, Outage>, key: OutageKey, error: &StoreError) {
        if table.len() >= MAX_OUTAGES && !table.contains_key(&key) {
            table.clear();
        }
        let now = Instant::now();
        let outage = table.entry(key).or_insert_with(|| Outage {
            began: now,
            last: now,
            cause: String::new(),
        });
        if now.duration_since(outage.last) > self.max_backoff + OUTAGE_EXPIRY {
            outage.began = now;
        }
        (outage.last, outage.cause) = (now, error.to_string());
    }
}

fn digest(url: &str) -> [u8; 32] {
    blake3::hash(url.as_bytes()).into()
}

/// Returns the scheme and authority of a URL.
fn server(url: &str) -> &str {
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
    fn fail(outages: &Outages, asked: &ChunkRead, error: &StoreError) {
        outages.record(asked, Some(error));
        assert_eq!(outages.backoff_reason(asked), None, "after one failure");
        for outage in outages.table.lock().values_mut() {
            outage.last += Duration::from_secs(86_400);
        }
    }

    #[test]
    fn a_server_rests_for_half_as_long_as_it_was_away_and_others_do_not() {
        let outages = Outages::new(MAX_BACKOFF);
        let here = chunk_read("http://a:1/x/y", 1);
        fail(&outages, &here, &StoreError::Unavailable("refused".into()));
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
    fn what_is_gone_rests_alone_until_it_is_there_or_the_image_was_changed() {
        let outages = Outages::new(MAX_BACKOFF);
        let here = chunk_read("http://a/x", 1);
        fail(&outages, &here, &StoreError::NotFound);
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
    fn a_damaged_chunk_rests_alone_and_its_copy_is_asked_after_others() {
        let outages = Outages::new(MAX_BACKOFF);
        let (here, beside) = (chunk_read("http://a/x", 1), chunk_read("http://a/x", 2));
        fail(&outages, &here, &StoreError::Damaged("wrong".into()));
        // A successful but unverified read does not clear the corruption.
        outages.record(&here, None);
        assert!(outages.backoff_reason(&here).unwrap().contains("wrong"));
        assert_eq!(outages.backoff_reason(&beside), None);
        assert!(outages.is_suspect(&beside));
        assert!(!outages.is_suspect(&chunk_read("http://a/y", 1)));
    }

    #[test]
    fn nothing_rests_where_the_bound_is_zero_and_no_more_is_remembered_than_fits() {
        let outages = Outages::new(Duration::ZERO);
        let here = chunk_read("http://a/x", 1);
        fail(&outages, &here, &StoreError::NotFound);
        assert_eq!(outages.backoff_reason(&here), None);
        for number in 0..3 * MAX_OUTAGES {
            let url = format!("http://{number}/");
            let away = StoreError::Unavailable(String::new());
            outages.record(&chunk_read(&url, 1), Some(&away));
            assert!(outages.table.lock().len() <= MAX_OUTAGES);
        }
    }
}
