//! A bounded cache of recent Keystone responses, with an expiry time per entry.
//!
//! The expiry time is stored with the value and compared on every read, so it does not depend on when moka evicts.

use std::time::Instant;

use moka::{policy::EvictionPolicy, sync::Cache};

/// A cache key: the hash of the token or project ID that was looked up in Keystone.
pub(crate) type CacheKey = [u8; 32];

/// An LRU cache in which each entry has its own expiry time.
#[derive(Debug)]
pub(crate) struct TtlCache<V: Clone + Send + Sync + 'static>(Cache<CacheKey, (Instant, V)>);

impl<V: Clone + Send + Sync + 'static> TtlCache<V> {
    /// Creates a cache for approximately `capacity` entries.
    pub(crate) fn new(capacity: usize) -> Self {
        // Use LRU, because moka's default policy may refuse a new key, which would then be looked up in Keystone again.
        let builder = Cache::builder().eviction_policy(EvictionPolicy::lru());
        Self(builder.max_capacity(capacity as u64).build())
    }

    /// Returns the value for a key, unless it has expired at `now`.
    pub(crate) fn get(&self, key: &CacheKey, now: Instant) -> Option<V> {
        let (expires_at, value) = self.0.get(key)?;
        (now < expires_at).then_some(value)
    }

    /// Inserts a value, unless it has already expired.
    pub(crate) fn put(&self, key: CacheKey, expires_at: Instant, value: V) {
        if Instant::now() < expires_at {
            self.0.insert(key, (expires_at, value));
        }
    }

    /// Returns the number of entries, including expired ones.
    pub(crate) fn len(&self) -> usize {
        self.0.run_pending_tasks();
        self.0.entry_count() as usize
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn key(number: u64) -> CacheKey {
        *blake3::hash(&number.to_le_bytes()).as_bytes()
    }

    #[test]
    fn ttl_cache_entries_expire_on_time() {
        let cache = TtlCache::new(64);
        let now = Instant::now();
        let until = now + Duration::from_secs(60);
        cache.put(key(1), until, 'a');
        assert_eq!(cache.get(&key(1), now), Some('a'));
        assert_eq!(cache.get(&key(1), until), None);
        assert_eq!(cache.get(&key(2), now), None);
        cache.put(key(2), now, 'b');
        assert_eq!(cache.get(&key(2), now), None);
    }

    #[test]
    fn cache_size_is_bounded() {
        let cache = TtlCache::new(64);
        let until = Instant::now() + Duration::from_secs(60);
        for number in 0..1000 {
            cache.put(key(number), until, number);
            assert_eq!(cache.get(&key(number), Instant::now()), Some(number));
        }
        assert!(cache.len() <= 64, "{}", cache.len());
        assert!(cache.len() > 32, "{}", cache.len());
    }

    #[test]
    fn full_cache_evicts_least_recently_used() {
        let cache = TtlCache::new(2);
        let now = Instant::now();
        let until = now + Duration::from_secs(60);
        cache.put(key(1), until, 'a');
        cache.put(key(2), until, 'b');
        assert_eq!(cache.len(), 2);
        assert_eq!(cache.get(&key(1), now), Some('a'));
        cache.put(key(3), until, 'c');
        assert_eq!(cache.len(), 2);
        let values = [1, 2, 3].map(|number| cache.get(&key(number), now));
        assert_eq!(values, [Some('a'), None, Some('c')]);
    }
}
