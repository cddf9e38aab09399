//! Files on this host that have an image's chunks at their own offsets, as those in Nova's image cache do.
//!
//! A chunk that is fetched for such a file is written only there. It counts as cached, and is found by its digest like a
//! chunk in the cache. Other programs can change these files, so every read is verified.

use std::{
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::ChunkName;
use parking_lot::RwLock;

use super::Image;

/// How many places of a repeated chunk a lookup tries. Files are filled in order, so the first ones are there first.
const MAX_PLACES: usize = 16;

/// Access to the chunks of one file. All functions but `has_chunk` may block.
pub trait ChunkFile: Send + Sync {
    /// Returns true if the file has the chunk.
    fn has_chunk(&self, index: u32) -> bool;

    /// Returns the bytes at a chunk's offset.
    fn read(&self, index: u32) -> io::Result<Bytes>;

    /// Adds a verified chunk, unless the file has it.
    fn write(&self, index: u32, chunk: &[u8]) -> io::Result<()>;

    /// Takes note that a chunk is corrupt, so that `has_chunk` no longer claims it.
    fn discard(&self, index: u32);
}

/// A file whose chunks the edge serves for as long as this value exists.
pub struct ImageFile {
    image: Arc<Image>,
    pub(super) file: Arc<dyn ChunkFile>,
    /// The start of the digest and the index of each chunk with data, sorted.
    places: Vec<(u32, u32)>,
}

impl ImageFile {
    /// Returns the index at which the file has the chunk with this digest.
    fn find(&self, digest: ChunkName) -> Option<u32> {
        let wanted = digest_prefix(digest);
        let first = self.places.partition_point(|(prefix, _)| *prefix < wanted);
        let places = self.places[first..].iter().take(MAX_PLACES);
        places
            .take_while(|(prefix, _)| *prefix == wanted)
            .map(|(_, index)| *index)
            .find(|index| {
                self.file.has_chunk(*index) && self.image.chunk_digest(*index) == Some(digest)
            })
    }

    /// Returns a chunk if it can be read and matches its digest. Blocks.
    fn read_verified(&self, index: u32, digest: ChunkName) -> Option<Bytes> {
        let chunk = self.file.read(index).ok()?;
        if ChunkName::of([&chunk]) == digest {
            return Some(chunk);
        }
        tracing::error!(image.id = %self.image.id, chunk = index, "a file in Nova's image cache has a corrupt chunk");
        self.file.discard(index);
        None
    }
}

fn digest_prefix(digest: ChunkName) -> u32 {
    let [first, second, third, fourth, ..] = digest.0;
    u32::from_le_bytes([first, second, third, fourth])
}

/// The files whose chunks the edge serves.
#[derive(Default)]
pub struct ImageFiles(RwLock<Vec<Weak<ImageFile>>>);

impl ImageFiles {
    /// Serves the chunks of `file` until the result is dropped. Returns `None` if the image's digests are not verified.
    /// Takes some milliseconds for a large image.
    pub fn add(&self, image: &Arc<Image>, file: Arc<dyn ChunkFile>) -> Option<Arc<ImageFile>> {
        if !image.is_verified() {
            return None;
        }
        let data_chunks = image.data_chunks();
        let mut places = Vec::with_capacity(data_chunks.count());
        for index in data_chunks.chunks() {
            if let Some(digest) = image.chunk_digest(index) {
                places.push((digest_prefix(digest), index));
            }
        }
        places.sort_unstable();

        let added = Arc::new(ImageFile {
            image: Arc::clone(image),
            file,
            places,
        });
        let mut files = self.0.write();
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(&added));
        Some(added)
    }

    /// Returns true if a file has the chunk with this digest.
    pub(crate) fn has(&self, digest: ChunkName) -> bool {
        self.find(digest).is_some()
    }

    /// Reads and verifies the chunk with this digest, if a file has it.
    pub(super) async fn read(&self, digest: ChunkName) -> Option<Bytes> {
        let (file, index) = self.find(digest)?;
        let read = spawn_blocking(move || file.read_verified(index, digest));
        read.await.ok()?
    }

    fn find(&self, digest: ChunkName) -> Option<(Arc<ImageFile>, u32)> {
        let files = self.0.read();
        files.iter().filter_map(Weak::upgrade).find_map(|file| {
            let index = file.find(digest)?;
            Some((file, index))
        })
    }
}
