//! Computes the digests of an upload on dedicated threads, because MD5 and the configured hash are the slowest part of
//! an upload.
//!
//! MD5 and the configured hash share a thread or get one each (`pair.rs`). Another thread computes the chunk digests
//! for the manifest. Tokio's blocking pool is not used: if hashers waiting for data filled it, store writes would get
//! no thread and the uploads would deadlock.

mod pair;
#[cfg(test)]
mod tests;

use std::{io, thread};

use bytes::Bytes;
use glimpse_cache::{Manifest, ManifestBuilder};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use sha2::digest::DynDigest;
use tokio::sync::{mpsc, oneshot};

/// Generates [`Algorithm`] from rows of `Variant = "name", hexadecimal digits, hasher;`.
macro_rules! algorithms {
    ($($variant:ident = $name:literal, $digits:literal, $hasher:ty;)*) => {
        /// A value of `api.hashing_algorithm`, named as in Python's `hashlib`, which Glance uses. The variable-length
        /// hashes (`shake_128`, `shake_256`) are left out; in Glance they fail on the first upload.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Algorithm {
            $(#[doc = concat!("The hash algorithm `", $name, "`.")] $variant,)*
        }

        impl Algorithm {
            /// All supported algorithms.
            pub const ALL: [Self; 14] = [$(Self::$variant,)*];

            /// Returns the name used in the configuration and in `os_hash_algo`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the length of a digest in hexadecimal digits.
            pub const fn hex_digits(self) -> usize {
                match self { $(Self::$variant => $digits,)* }
            }

            /// Creates a hasher for this algorithm.
            pub fn start(self) -> Box<dyn DynDigest> {
                match self { $(Self::$variant => Box::new(<$hasher>::default()),)* }
            }
        }
    };
}

algorithms! {
    Md5 = "md5", 32, md5::Md5;
    Sha1 = "sha1", 40, sha1::Sha1;
    Sha224 = "sha224", 56, sha2::Sha224;
    Sha256 = "sha256", 64, sha2::Sha256;
    Sha384 = "sha384", 96, sha2::Sha384;
    Sha512 = "sha512", 128, sha2::Sha512;
    Sha512_224 = "sha512_224", 56, sha2::Sha512_224;
    Sha512_256 = "sha512_256", 64, sha2::Sha512_256;
    Sha3_224 = "sha3_224", 56, sha3::Sha3_224;
    Sha3_256 = "sha3_256", 64, sha3::Sha3_256;
    Sha3_384 = "sha3_384", 96, sha3::Sha3_384;
    Sha3_512 = "sha3_512", 128, sha3::Sha3_512;
    Blake2b = "blake2b", 128, blake2::Blake2b512;
    Blake2s = "blake2s", 64, blake2::Blake2s256;
}

impl Algorithm {
    /// Returns the algorithm with this name, if any.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|a| a.as_str() == name)
    }
}

/// The digests of an image's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digests {
    /// The MD5 digest in hex. Empty if only the manifest was requested.
    pub md5: String,
    /// The digest of the configured algorithm in hex. Empty if only the manifest was requested.
    pub hash: String,
    /// The digest for signature verification. It uses the configured algorithm unless the signature needs another.
    pub signed: Vec<u8>,
    /// The digests of the individual chunks.
    pub manifest: Manifest,
}

/// Default for the maximum number of data buffers that may wait for a hash thread.
const QUEUE_CAPACITY: usize = 4;

/// A thread that hashes the buffers sent to it over a channel, and returns its result when the channel closes.
pub struct HashThread<T> {
    pieces: mpsc::Sender<Bytes>,
    result: oneshot::Receiver<T>,
}

impl<T: Send + 'static> HashThread<T> {
    fn start(
        name: &str,
        capacity: usize,
        work: impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> T + Send + 'static,
    ) -> io::Result<Self> {
        let (pieces, mut receiver) = mpsc::channel(capacity.max(1));
        let (sender, result) = oneshot::channel();
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let value = work(&mut std::iter::from_fn(move || receiver.blocking_recv()));
                // Ignore a failure to send: it means that the upload was abandoned and nobody awaits the digest.
                drop(sender.send(value));
            })?;
        Ok(Self { pieces, result })
    }

    async fn send_piece(&self, piece: &Bytes) -> Result<(), HashThreadDied> {
        let sent = self.pieces.send(piece.clone()).await;
        sent.map_err(|_| HashThreadDied)
    }
}

/// Returns a thread body that computes one digest.
fn make_hashing_closure(
    algorithm: Algorithm,
) -> impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> Vec<u8> {
    move |pieces| {
        // AWS-LC's assembly code is faster than sha2's for this algorithm.
        if algorithm == Algorithm::Sha512 {
            let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA512);
            for bytes in pieces {
                context.update(&bytes);
            }
            return context.finish().as_ref().to_vec();
        }
        let mut digest = algorithm.start();
        for bytes in pieces {
            digest.update(&bytes);
        }
        digest.finalize().into_vec()
    }
}

/// The one or two threads that compute MD5 and the configured hash.
pub struct ImageHashers(HashThread<Option<pair::Pair>>);

impl ImageHashers {
    /// Starts the first thread, which starts a second one unless it can compute both hashes in one pass.
    pub fn start(algorithm: Algorithm) -> io::Result<Self> {
        Self::start_with_capacity(algorithm, QUEUE_CAPACITY)
    }

    /// Starts a thread that computes only `algorithm`, and lets up to `capacity` buffers wait for it. The MD5 digest
    /// that [`Self::finish`] returns is then empty.
    pub fn start_without_md5(algorithm: Algorithm, capacity: usize) -> io::Result<Self> {
        HashThread::start("image-hash", capacity, move |pieces| {
            Some((Vec::new(), make_hashing_closure(algorithm)(pieces)))
        })
        .map(Self)
    }

    fn start_with_capacity(algorithm: Algorithm, capacity: usize) -> io::Result<Self> {
        HashThread::start("upload-hashes", capacity, move |pieces| {
            pair::compute_md5_and_hash(algorithm, pieces)
        })
        .map(Self)
    }

    /// Sends the next buffer of image data to the hash threads, waiting if their queue is full.
    pub async fn update(&self, piece: &Bytes) -> Result<(), HashThreadDied> {
        self.0.send_piece(piece).await
    }

    /// Ends the input and returns the MD5 digest and the configured hash.
    pub async fn finish(self) -> Result<(Vec<u8>, Vec<u8>), HashThreadDied> {
        let HashThread { pieces, result } = self.0;
        drop(pieces);
        result.await.ok().flatten().ok_or(HashThreadDied)
    }
}

/// The hashing threads of one upload.
pub struct Hashers {
    pair: Option<ImageHashers>,
    /// Computes the signature's digest if it uses a different algorithm from the configured one.
    signed: Option<HashThread<Vec<u8>>>,
    manifest: HashThread<Manifest>,
}

/// A hash thread died.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a hash thread has stopped")]
pub struct HashThreadDied;

impl Hashers {
    /// Starts an upload's hash threads. They always compute the manifest. If `algorithm` is set, they also compute that
    /// hash and MD5. `signed` is the hash algorithm of the image's signature, and gets its own thread if it differs
    /// from `algorithm`.
    pub fn start(algorithm: Option<Algorithm>, signed: Option<Algorithm>) -> io::Result<Self> {
        Self::start_with_capacity(algorithm, signed, QUEUE_CAPACITY)
    }

    /// Starts the threads of [`Hashers::start`], and lets up to `capacity` buffers wait for each.
    pub fn start_with_capacity(
        algorithm: Option<Algorithm>,
        signed: Option<Algorithm>,
        capacity: usize,
    ) -> io::Result<Self> {
        let other = if signed == algorithm { None } else { signed };
        Ok(Self {
            pair: algorithm
                .map(|algorithm| ImageHashers::start_with_capacity(algorithm, capacity))
                .transpose()?,
            signed: other
                .map(|other| {
                    HashThread::start("upload-signed", capacity, make_hashing_closure(other))
                })
                .transpose()?,
            manifest: HashThread::start("upload-chunks", capacity, |pieces| {
                let mut builder = ManifestBuilder::new();
                for bytes in pieces {
                    builder.update(&bytes);
                }
                builder.finish()
            })?,
        })
    }

    /// Sends the next buffer of image data to every hash thread, waiting if a thread's queue is full.
    pub async fn update(&self, piece: &Bytes) -> Result<(), HashThreadDied> {
        if let Some(pair) = &self.pair {
            pair.update(piece).await?;
        }
        if let Some(signed) = &self.signed {
            signed.send_piece(piece).await?;
        }
        self.manifest.send_piece(piece).await
    }

    /// Ends the input and waits for the digests.
    pub async fn finish(self) -> Result<Digests, HashThreadDied> {
        // Close the channels before waiting, so that all threads can finish.
        let HashThread { pieces, result } = self.manifest;
        drop(pieces);
        let signed = self.signed.map(|HashThread { result, .. }| result);
        let (md5, hash) = match self.pair {
            Some(pair) => pair.finish().await?,
            None => Default::default(),
        };
        let manifest = result.await.map_err(|_| HashThreadDied)?;
        Ok(Digests {
            md5: hex::encode(md5),
            hash: hex::encode(&hash),
            signed: match signed {
                Some(result) => result.await.map_err(|_| HashThreadDied)?,
                None => hash,
            },
            manifest,
        })
    }
}

impl Serialize for Algorithm {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Algorithm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        Self::parse(&name).ok_or_else(|| {
            let known = Self::ALL.map(Self::as_str).join(", ");
            D::Error::custom(format!(
                "{name:?} is not a supported hash algorithm; use one of {known}"
            ))
        })
    }
}
