//! A bounded cache of recent Keystone responses, with an expiry time per entry.
//!
//! Tokens are identified by a keyed hash, so the cache does not reveal them and a client cannot choose which bucket its
//! token lands in.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
    time::Instant,
};

use parking_lot::RwLock;

/// Enough shards that lookups of different tokens rarely contend.
const SHARDS: usize = 16;

/// A cache key: the hash of the item that was looked up.
pub(crate) type CacheKey = [u8; 32];

/// A sharded map in which each entry has its own expiry time.
#[derive(Debug)]
pub(crate) struct TtlCache<V> {
    shards: [RwLock<Shard<V>>; SHARDS],
    /// The maximum number of entries per shard.
    max_per_shard: usize,
}

type Shard<V> = HashMap<CacheKey, (Instant, V), BuildHasherDefault<PrefixHasher>>;

impl<V: Clone> TtlCache<V> {
    /// Creates a cache with approximately the given capacity.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            shards: std::array::from_fn(|_| RwLock::default()),
            max_per_shard: most.div_ceil(SHARDS),
        }
    }

    fn shard(&self, key: &CacheKey) -> &RwLock<Shard<V>> {
        // Use the last byte, because the hash map uses the first ones.
        &self.shards[usize::from(key[31]) % SHARDS]
    }

    /// Returns the value for a key, unless it has expired at `now`.
    pub(crate) fn get(&self, key: &CacheKey, now: Instant) -> Option<V> {
        let shard = self.shard(key).read();
        let (until, value) = shard.get(key)?;
        (now < *until).then(|| value.clone())
    }

    /// Inserts a value. If the shard is full, evicts its expired entries, or an arbitrary entry if none has expired.
    pub(crate) fn put(&self, key: CacheKey, until: Instant, value: V) {
        let now = Instant::now();
        if until <= now {
            return;
        }
        let mut shard = self.shard(&key).write();
        if shard.len() >= self.max_per_shard && !shard.contains_key(&key) {
            shard.retain(|_, (until, _)| now < *until);
            if shard.len() >= self.max_per_shard
                && let Some(any) = shard.keys().next().copied()
            {
                shard.remove(&any);
            }
        }
        shard.insert(key, (until, value));
    }

    /// Returns the number of entries, including expired ones.
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }
}

/// A hasher that takes the first eight bytes of the key, which is already a hash.
#[derive(Debug, Default)]
struct PrefixHasher(u64);

impl Hasher for PrefixHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        if let Some(first) = bytes.first_chunk() {
            self.0 = u64::from_le_bytes(*first);
        }
    }

    // Ignore the array's length prefix, which is the same for all keys.
    fn write_usize(&mut self, _: usize) {}
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn key(number: u64) -> CacheKey {
        *blake3::hash(&number.to_le_bytes()).as_bytes()
    }

    #[test]
    fn a_value_is_known_until_its_time_and_no_longer() {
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
    fn no_more_are_held_than_there_is_room_for_and_the_newest_is_among_them() {
        let cache = TtlCache::new(64);
        let until = Instant::now() + Duration::from_secs(60);
        for number in 0..1000 {
            cache.put(key(number), until, number);
            assert_eq!(cache.get(&key(number), Instant::now()), Some(number));
        }
        assert!(cache.len() <= 64, "{}", cache.len());
        assert!(cache.len() > 32, "{}", cache.len());
    }
}
