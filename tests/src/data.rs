//! Test data for uploads, digest helpers, and a random number generator that prints its seed.

use std::{fs, process::Command};

use bytes::Bytes;
use md5::{Digest, Md5};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use sha2::{Sha256, Sha512};

/// A random number generator whose seed can be set through an environment variable to reproduce a run.
pub struct Random {
    /// The seed in use.
    pub seed: u64,
    /// The underlying generator.
    pub source: StdRng,
}

impl Random {
    /// Reads the seed from the environment variable, or picks a random seed if it is unset. Prints the seed.
    pub fn from_env(variable: &str) -> Self {
        let seed = match std::env::var(variable) {
            Ok(text) => text.parse().expect("the seed is a number"),
            Err(_) => rand::random(),
        };
        println!("{variable}={seed}");
        Self::new(seed)
    }

    /// Creates a generator with the given seed.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            source: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns a random number less than `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.source.random_range(0..bound)
    }

    /// Returns true with a probability of 1 in `n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of the slice.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        // Use BLAKE3's output stream because it is compiled with optimizations; rand's generic `fill` would not be.
        let key: [u8; 32] = self.source.random();
        (blake3::Hasher::new_keyed(&key).finalize_xof()).fill(&mut bytes);
        // Avoid the MBR signature, with which the data could count as a truncated disk.
        if let Some([first @ 0x55, 0xaa]) = bytes.get_mut(510..512) {
            *first = 0;
        }
        Bytes::from(bytes)
    }
}

/// Returns pseudo-random bytes that depend only on the length and the seed.
pub fn random_bytes(length: usize, seed: u64) -> Bytes {
    Random::new(seed).bytes(length)
}

/// Returns the data of a rebuilt successor of `base`. Of every 100 blocks of 4 KiB, 10 are replaced by 11 new ones, so
/// all others move and the images share no chunk.
pub fn rebuilt_image(base: &[u8], seed: u64) -> Bytes {
    const BLOCK: usize = 4 << 10;
    let mut random = Random::new(seed);
    let mut rebuilt = Vec::new();
    for part in base.chunks(100 * BLOCK) {
        rebuilt.extend_from_slice(&random.bytes(11 * BLOCK));
        rebuilt.extend_from_slice(part.get(10 * BLOCK..).unwrap_or_default());
    }
    rebuilt.into()
}

/// Returns a disk of 9 MiB and one sector, with two runs of random data. Its first MiB and its end are zeros.
pub fn sparse_disk(seed: u64) -> Vec<u8> {
    let mut disk = vec![0; (9 << 20) + 512];
    for (start, length) in [(1 << 20, 1_200_000), ((6 << 20) + 70_000, 300_000)] {
        disk[start..start + length].copy_from_slice(&random_bytes(length, seed ^ length as u64));
    }
    disk
}

/// Returns the MD5 digest in hex, as in an image's `checksum`.
pub fn md5_hex(bytes: &[u8]) -> String {
    hex(&Md5::digest(bytes))
}

/// Returns the SHA-512 digest in hex, as in an image's `os_hash_value`.
pub fn sha512_hex(bytes: &[u8]) -> String {
    hex(&Sha512::digest(bytes))
}

/// Returns the SHA-256 digest in hex.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

/// Returns the bytes in lower-case hex.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Converts a raw disk to a compressed qcow2 file with the real `qemu-img`.
pub fn compressed_qcow2(disk: &[u8]) -> Bytes {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("disk.raw"), disk).unwrap();
    let made = Command::new("qemu-img")
        .args([
            "convert",
            "-c",
            "-f",
            "raw",
            "-O",
            "qcow2",
            "disk.raw",
            "disk.qcow2",
        ])
        .current_dir(folder.path())
        .status();
    assert!(made.expect("qemu-img").success());
    fs::read(folder.path().join("disk.qcow2")).unwrap().into()
}
