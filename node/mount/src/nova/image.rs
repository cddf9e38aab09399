//! Reads a lazy image from its backing file. Only the chunk map decides whether a chunk may be served. The edge's
//! answers merely say when to look at the map again, so no answer can make the mount serve a hole as data.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use glimpse_cache::overlapping_chunks;
use glimpse_registry::image::ImageId;
use tokio::task::spawn_blocking;

use super::connection::{Connection, Subject};
use crate::{
    chunk_map::{ChunkMap, ChunkState, MapState},
    source::OpenImage,
};

pub(super) struct LazyImage {
    id: ImageId,
    file: File,
    map: ChunkMap,
    connection: Connection,
    /// For each chunk, whether the edge has been told that it was read.
    reported: Box<[AtomicBool]>,
}

impl LazyImage {
    pub(super) fn new(id: ImageId, file: File, map: ChunkMap, connection: Connection) -> Self {
        let reported = (0..map.chunk_count())
            .map(|_| AtomicBool::new(false))
            .collect();
        Self {
            id,
            file,
            map,
            connection,
            reported,
        }
    }

    /// Returns the chunks among `chunks` that the map does not list.
    fn missing(&self, chunks: Range<u32>) -> io::Result<Vec<u32>> {
        let mut missing = Vec::new();
        for index in chunks {
            if self.map.get(index)? == ChunkState::Missing {
                missing.push(index);
            }
        }
        match !missing.is_empty() && self.map.state()? == MapState::Failed {
            true => Err(io::Error::other("the image failed verification")),
            false => Ok(missing),
        }
    }

    async fn missing_async(self: &Arc<Self>, chunks: Range<u32>) -> io::Result<Vec<u32>> {
        let image = Arc::clone(self);
        spawn_blocking(move || image.missing(chunks)).await?
    }

    /// Marks a chunk as reported, and returns true if it was not before.
    fn mark_reported(&self, index: u32) -> bool {
        let reported = self.reported.get(index as usize);
        reported.is_some_and(|reported| !reported.swap(true, Ordering::Relaxed))
    }
}

impl OpenImage for LazyImage {
    fn id(&self) -> ImageId {
        self.id
    }

    fn size(&self) -> u64 {
        self.map.size()
    }

    async fn confirm(self: Arc<Self>) -> io::Result<()> {
        let mut answer = None;
        while !self.missing_async(0..1).await?.is_empty() {
            if answer == Some(false) {
                return Err(io::Error::other(
                    "the edge refused the image; its log has the reason",
                ));
            }
            answer = self.connection.ask(Subject::Open).await.ok();
            if answer == Some(true) {
                break;
            }
        }
        Ok(())
    }

    fn try_read(&self, range: &Range<u64>, buffer: &mut [u8]) -> io::Result<bool> {
        let chunks = overlapping_chunks(range);
        if !self.map.lists_all(chunks.clone())? && !self.missing(chunks)?.is_empty() {
            return Ok(false);
        }
        self.file.read_exact_at(buffer, range.start)?;
        for index in overlapping_chunks(range).filter(|index| self.mark_reported(*index)) {
            self.connection.report_read(index);
        }
        Ok(true)
    }

    async fn read(self: Arc<Self>, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut is_answered = false;
        while !is_answered {
            let mut answers = Vec::new();
            for index in self.missing_async(overlapping_chunks(&range)).await? {
                self.mark_reported(index);
                answers.push(self.connection.ask(Subject::Chunk(index)));
            }
            is_answered = true;
            for answer in answers {
                is_answered &= answer.await.is_ok();
            }
        }
        let read = spawn_blocking(move || {
            let mut data = vec![0; (range.end - range.start) as usize];
            match self.try_read(&range, &mut data) {
                Ok(false) => Err(io::Error::other(
                    "the edge cannot supply a chunk; its log has the reason",
                )),
                result => result.map(|_| data),
            }
        });
        read.await?
    }

    fn find_chunk(&self, from: u32, zero: bool) -> io::Result<Option<u32>> {
        let mut entries = (0..).zip(self.map.entries()?).skip(from as usize);
        Ok(entries
            .find(|(_, state)| (*state == ChunkState::Zero) == zero)
            .map(|(index, _)| index))
    }
}
