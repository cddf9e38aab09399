//! A fast hash function for tables that are keyed by chunk digests.
//!
//! A digest is uniformly distributed already, but a user can search for data whose digests share a bucket. One
//! multiplication with secret keys hides the bucket, and is cheaper than the standard library's SipHash.

use std::hash::{BuildHasher, Hasher, RandomState};

/// The keys of one table, and the state of one hash computation.
#[derive(Clone, Copy)]
pub(super) struct KeyedHash {
    state: u64,
    multiplier: u64,
}

impl KeyedHash {
    /// Chooses random keys.
    pub(super) fn new() -> Self {
        let random = RandomState::new();
        Self {
            state: random.hash_one(0_u8),
            multiplier: random.hash_one(1_u8) | 1,
        }
    }
}

impl BuildHasher for KeyedHash {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for KeyedHash {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        let product = u128::from(number ^ self.state) * u128::from(self.multiplier);
        self.state = (product as u64) ^ ((product >> 64) as u64);
    }

    fn finish(&self) -> u64 {
        self.state
    }
}
