//! The digests of an upload, on threads beside the one that receives it: MD5 and the configured
//! hash are the slowest part of an upload. MD5 and SHA-512 go in one pass where the processor can
//! (`glimpse-digest`), other pairs side by side, and the chunk digests of the manifest beside them.
//! Threads, not the blocking pool: a pool that was full of hashes that wait for data would leave no
//! thread for the store that the data waits for.

#[cfg(test)]
mod tests;

use std::{io, thread};

use bytes::Bytes;
use glimpse_cache::{Manifest, ManifestBuilder};
use sha2::digest::DynDigest;
use tokio::sync::{mpsc, oneshot};

/// A hash of `api.hashing_algorithm`, named as the reference's hash library names them. Those of any
/// length that it has too (`shake_128`, `shake_256`) fail there with the first upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// `md5`
    Md5,
    /// `sha1`
    Sha1,
    /// `sha224`
    Sha224,
    /// `sha256`
    Sha256,
    /// `sha384`
    Sha384,
    /// `sha512`
    Sha512,
    /// `sha512_224`
    Sha512_224,
    /// `sha512_256`
    Sha512_256,
    /// `sha3_224`
    Sha3_224,
    /// `sha3_256`
    Sha3_256,
    /// `sha3_384`
    Sha3_384,
    /// `sha3_512`
    Sha3_512,
    /// `blake2b`
    Blake2b,
    /// `blake2s`
    Blake2s,
}

impl Algorithm {
    /// Every one there is.
    pub const ALL: [Self; 14] = [
        Self::Md5,
        Self::Sha1,
        Self::Sha224,
        Self::Sha256,
        Self::Sha384,
        Self::Sha512,
        Self::Sha512_224,
        Self::Sha512_256,
        Self::Sha3_224,
        Self::Sha3_256,
        Self::Sha3_384,
        Self::Sha3_512,
        Self::Blake2b,
        Self::Blake2s,
    ];

    /// The name in the configuration and in `os_hash_algo`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Md5 => "md5",
            Self::Sha1 => "sha1",
            Self::Sha224 => "sha224",
            Self::Sha256 => "sha256",
            Self::Sha384 => "sha384",
            Self::Sha512 => "sha512",
            Self::Sha512_224 => "sha512_224",
            Self::Sha512_256 => "sha512_256",
            Self::Sha3_224 => "sha3_224",
            Self::Sha3_256 => "sha3_256",
            Self::Sha3_384 => "sha3_384",
            Self::Sha3_512 => "sha3_512",
            Self::Blake2b => "blake2b",
            Self::Blake2s => "blake2s",
        }
    }

    /// Hexadecimal digits of a hash.
    pub const fn hex_digits(self) -> usize {
        match self {
            Self::Md5 => 32,
            Self::Sha1 => 40,
            Self::Sha224 | Self::Sha512_224 | Self::Sha3_224 => 56,
            Self::Sha256 | Self::Sha512_256 | Self::Sha3_256 | Self::Blake2s => 64,
            Self::Sha384 | Self::Sha3_384 => 96,
            Self::Sha512 | Self::Sha3_512 | Self::Blake2b => 128,
        }
    }

    /// Reads the name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|a| a.as_str() == name)
    }

    pub(super) fn start(self) -> Box<dyn DynDigest> {
        match self {
            Self::Md5 => Box::new(md5::Md5::default()),
            Self::Sha1 => Box::new(sha1::Sha1::default()),
            Self::Sha224 => Box::new(sha2::Sha224::default()),
            Self::Sha256 => Box::new(sha2::Sha256::default()),
            Self::Sha384 => Box::new(sha2::Sha384::default()),
            Self::Sha512 => Box::new(sha2::Sha512::default()),
            Self::Sha512_224 => Box::new(sha2::Sha512_224::default()),
            Self::Sha512_256 => Box::new(sha2::Sha512_256::default()),
            Self::Sha3_224 => Box::new(sha3::Sha3_224::default()),
            Self::Sha3_256 => Box::new(sha3::Sha3_256::default()),
            Self::Sha3_384 => Box::new(sha3::Sha3_384::default()),
            Self::Sha3_512 => Box::new(sha3::Sha3_512::default()),
            Self::Blake2b => Box::new(blake2::Blake2b512::default()),
            Self::Blake2s => Box::new(blake2::Blake2s256::default()),
        }
    }
}

/// What the hashes came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digests {
    /// MD5, hex; empty where only the manifest was asked for.
    pub md5: String,
    /// The configured hash, hex; likewise.
    pub hash: String,
    /// The hash that a signature needs; the configured one where no other is asked for.
    pub signed: Vec<u8>,
    /// Chunk names.
    pub manifest: Manifest,
}

/// A thread that works through the pieces and ends with a result when they end.
pub(crate) struct Lane<T> {
    pieces: mpsc::Sender<Bytes>,
    result: oneshot::Receiver<T>,
}

impl<T: Send + 'static> Lane<T> {
    /// Pieces that may wait for the thread.
    const QUEUE: usize = 4;

    fn start(
        name: &str,
        work: impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> T + Send + 'static,
    ) -> io::Result<Self> {
        let (pieces, mut receiver) = mpsc::channel(Self::QUEUE);
        let (sender, result) = oneshot::channel();
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let value = work(&mut std::iter::from_fn(move || receiver.blocking_recv()));
                // Nobody listens when the upload was given up.
                drop(sender.send(value));
            })?;
        Ok(Self { pieces, result })
    }
}

/// The work of a thread that has one hash to make.
fn digest(algorithm: Algorithm) -> impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> Vec<u8> {
    move |pieces| {
        let mut digest = algorithm.start();
        for bytes in pieces {
            digest.update(&bytes);
        }
        digest.finalize().into_vec()
    }
}

/// The threads of MD5 and the configured hash.
pub(crate) enum Pair {
    Together(Lane<(Vec<u8>, Vec<u8>)>),
    Apart {
        md5: Lane<Vec<u8>>,
        hash: Lane<Vec<u8>>,
    },
}

impl Pair {
    /// Starts them.
    pub(crate) fn start(algorithm: Algorithm) -> io::Result<Self> {
        #[cfg(target_arch = "x86_64")]
        if let (Algorithm::Sha512, Some(mut both)) = (algorithm, glimpse_digest::OnePass::new()) {
            let work = move |pieces: &mut dyn Iterator<Item = Bytes>| {
                for bytes in pieces {
                    both.update(&bytes);
                }
                let (md5, sha512) = both.finish();
                (md5.to_vec(), sha512.to_vec())
            };
            return Lane::start("upload-hashes", work).map(Self::Together);
        }
        if algorithm == Algorithm::Md5 {
            let work = move |pieces: &mut dyn Iterator<Item = Bytes>| {
                let md5 = digest(algorithm)(pieces);
                (md5.clone(), md5)
            };
            return Lane::start("upload-hashes", work).map(Self::Together);
        }
        Ok(Self::Apart {
            md5: Lane::start("upload-md5", digest(Algorithm::Md5))?,
            hash: Lane::start("upload-hash", digest(algorithm))?,
        })
    }

    /// Hands over the next piece; waits where a queue is full.
    pub(crate) async fn update(&self, piece: &Bytes) -> Result<(), Stopped> {
        match self {
            Self::Together(lane) => send(&lane.pieces, piece).await,
            Self::Apart { md5, hash } => {
                send(&md5.pieces, piece).await?;
                send(&hash.pieces, piece).await
            }
        }
    }

    /// The data has ended: MD5 and the hash.
    pub(crate) async fn finish(self) -> Result<(Vec<u8>, Vec<u8>), Stopped> {
        match self {
            Self::Together(lane) => {
                drop(lane.pieces);
                lane.result.await.map_err(|_| Stopped)
            }
            Self::Apart { md5, hash } => {
                drop((md5.pieces, hash.pieces));
                tokio::try_join!(md5.result, hash.result).map_err(|_| Stopped)
            }
        }
    }
}

async fn send(lane: &mpsc::Sender<Bytes>, piece: &Bytes) -> Result<(), Stopped> {
    lane.send(piece.clone()).await.map_err(|_| Stopped)
}

/// The threads of one upload.
pub struct Hashers {
    pair: Option<Pair>,
    /// Of a signature that is of another hash.
    signed: Option<Lane<Vec<u8>>>,
    manifest: Lane<Manifest>,
}

/// A hash thread died.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a hash thread has stopped")]
pub struct Stopped;

impl Hashers {
    /// Starts the threads: those of MD5 and `algorithm`, if there is one, that of the hash that a signature
    /// needs, if there is one and it is another, and that of the manifest.
    pub fn start(algorithm: Option<Algorithm>, signed: Option<Algorithm>) -> io::Result<Self> {
        let other = signed.filter(|_| signed != algorithm);
        Ok(Self {
            pair: algorithm.map(Pair::start).transpose()?,
            signed: other
                .map(|other| Lane::start("upload-signed", digest(other)))
                .transpose()?,
            manifest: Lane::start("upload-chunks", |pieces| {
                let mut builder = ManifestBuilder::new();
                for bytes in pieces {
                    builder.update(&bytes);
                }
                builder.finish()
            })?,
        })
    }

    /// Hands the next piece to every thread; waits where one's queue is full.
    pub async fn update(&self, piece: &Bytes) -> Result<(), Stopped> {
        if let Some(pair) = &self.pair {
            pair.update(piece).await?;
        }
        if let Some(signed) = &self.signed {
            send(&signed.pieces, piece).await?;
        }
        send(&self.manifest.pieces, piece).await
    }

    /// The data has ended: waits for the threads.
    pub async fn finish(self) -> Result<Digests, Stopped> {
        // First, so that all come to their end.
        let Lane { pieces, result } = self.manifest;
        drop(pieces);
        let signed = self.signed.map(|Lane { result, .. }| result);
        let (md5, hash) = match self.pair {
            Some(pair) => pair.finish().await?,
            None => Default::default(),
        };
        let manifest = result.await.map_err(|_| Stopped)?;
        Ok(Digests {
            md5: hex::encode(md5),
            hash: hex::encode(&hash),
            signed: match signed {
                Some(result) => result.await.map_err(|_| Stopped)?,
                None => hash,
            },
            manifest,
        })
    }
}
