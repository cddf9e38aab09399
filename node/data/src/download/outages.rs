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
const MOST: usize = 4096;

/// An outage is over once no failure has been seen for this long plus the maximum backoff.
const OVER: Duration = Duration::from_secs(60);

/// Identifies a read of one chunk from one location.
#[derive(Clone, Copy)]
pub(crate) struct Asked<'a> {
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
    most: Duration,
    table: Mutex<HashMap<Key, Outage>>,
}

/// Identifies what failed. URLs are hashed because they may contain passwords.
type Key = (Part, [u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Part {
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

impl Asked<'_> {
    fn server(&self) -> Key {
        (Part::Server, digest(server(self.url)))
    }

    fn object(&self) -> Key {
        (Part::Object(self.version), digest(self.url))
    }

    fn copy(&self) -> Key {
        (Part::Copy(self.version), digest(self.url))
    }

    fn chunk(&self) -> Key {
        (Part::Chunk(self.version, self.chunk), digest(self.url))
    }
}

impl Outages {
    /// Creates an empty table with a maximum backoff of `most`.
    pub(crate) fn new(most: Duration) -> Self {
        Self {
            most,
            table: Mutex::default(),
        }
    }

    /// Returns the last error if the server, object or chunk is in backoff, or `None` if the read may be tried.
    pub(crate) fn rests(&self, asked: &Asked) -> Option<String> {
        let table = self.table.lock();
        if table.is_empty() {
            return None;
        }
        let keys = [asked.server(), asked.object(), asked.chunk()];
        let outage = keys.iter().find_map(|key| self.resting(&table, key))?;
        Some(format!("{} (it is not asked again yet)", outage.cause))
    }

    /// Returns whether corruption was recently found in this copy, in which case other copies should be tried first.
    pub(crate) fn is_suspect(&self, asked: &Asked) -> bool {
        let table = self.table.lock();
        let damage = table.get(&asked.copy());
        damage.is_some_and(|damage| damage.last.elapsed() < self.most)
    }

    /// Records the result of a read. A success does not clear recorded corruption, because the data has not been
    /// verified yet.
    pub(crate) fn note(&self, asked: &Asked, failure: Option<&StoreError>) {
        let mut table = self.table.lock();
        if failure.is_none() && table.is_empty() {
            return;
        }
        let mut failed = |key: Key, error: &StoreError| self.add(&mut table, key, error);
        match failure {
            Some(error @ StoreError::Unavailable(_)) => return failed(asked.server(), error),
            Some(error @ StoreError::Damaged(_)) => {
                failed(asked.copy(), error);
                failed(asked.chunk(), error);
            }
            Some(error) => failed(asked.object(), error),
            None => {}
        }
        table.remove(&asked.server());
        if matches!(failure, None | Some(StoreError::Damaged(_))) {
            table.remove(&asked.object());
        }
    }

    fn resting<'a>(&self, table: &'a HashMap<Key, Outage>, key: &Key) -> Option<&'a Outage> {
        let outage = table.get(key)?;
        let lasted = outage.last.duration_since(outage.began);
        (outage.last.elapsed() < (lasted / 2).min(self.most)).then_some(outage)
    }

    fn add(&self, table: &mut HashMap<Key, Outage>, key: Key, error: &StoreError) {
        if table.len() >= MOST && !table.contains_key(&key) {
            table.clear();
        }
        let now = Instant::now();
        let outage = table.entry(key).or_insert_with(|| Outage {
            began: now,
            last: now,
            cause: String::new(),
        });
        if now.duration_since(outage.last) > self.most + OVER {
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

    const MOST_PAUSE: Duration = Duration::from_secs(600);

    fn asked(url: &str, chunk: u8) -> Asked<'_> {
        Asked {
            url,
            version: 1,
            chunk: ChunkName([chunk; 32]),
        }
    }

    /// Simulates an outage that has lasted a day.
    fn fail(outages: &Outages, asked: &Asked, error: &StoreError) {
        outages.note(asked, Some(error));
        assert_eq!(outages.rests(asked), None, "after one failure");
        for outage in outages.table.lock().values_mut() {
            outage.last += Duration::from_secs(86_400);
        }
    }

    #[test]
    fn a_server_rests_for_half_as_long_as_it_was_away_and_others_do_not() {
        let outages = Outages::new(MOST_PAUSE);
        let here = asked("http://a:1/x/y", 1);
        fail(&outages, &here, &StoreError::Unavailable("refused".into()));
        assert!(outages.rests(&here).unwrap().contains("refused"));
        assert!(outages.rests(&asked("http://a:1/z", 2)).is_some());
        assert_eq!(outages.rests(&asked("http://a:12/x", 1)), None);
        outages.note(&here, None);
        assert_eq!(outages.rests(&here), None);
    }

    #[test]
    fn what_is_gone_rests_alone_until_it_is_there_or_the_image_was_changed() {
        let outages = Outages::new(MOST_PAUSE);
        let here = asked("http://a/x", 1);
        fail(&outages, &here, &StoreError::NotFound);
        assert!(outages.rests(&asked("http://a/x", 2)).is_some());
        assert_eq!(outages.rests(&asked("http://a/y", 1)), None);
        assert_eq!(outages.rests(&Asked { version: 2, ..here }), None);
        outages.note(&here, None);
        assert_eq!(outages.rests(&here), None);
    }

    #[test]
    fn a_damaged_chunk_rests_alone_and_its_copy_is_asked_after_others() {
        let outages = Outages::new(MOST_PAUSE);
        let (here, beside) = (asked("http://a/x", 1), asked("http://a/x", 2));
        fail(&outages, &here, &StoreError::Damaged("wrong".into()));
        // A successful but unverified read does not clear the corruption.
        outages.note(&here, None);
        assert!(outages.rests(&here).unwrap().contains("wrong"));
        assert_eq!(outages.rests(&beside), None);
        assert!(outages.is_suspect(&beside));
        assert!(!outages.is_suspect(&asked("http://a/y", 1)));
    }

    #[test]
    fn nothing_rests_where_the_bound_is_zero_and_no_more_is_remembered_than_fits() {
        let outages = Outages::new(Duration::ZERO);
        let here = asked("http://a/x", 1);
        fail(&outages, &here, &StoreError::NotFound);
        assert_eq!(outages.rests(&here), None);
        for number in 0..3 * MOST {
            let url = format!("http://{number}/");
            let away = StoreError::Unavailable(String::new());
            outages.note(&asked(&url, 1), Some(&away));
            assert!(outages.table.lock().len() <= MOST);
        }
    }
}
