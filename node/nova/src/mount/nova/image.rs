//! Reads a lazy image from its backing file. Only the chunk map decides whether a chunk may be served. The edge's
//! answers merely say when to look at the map again, so no answer can make the mount serve a hole as data.

use std::{
    fs::{File, Metadata},
    io,
    ops::Range,
    os::fd::{AsFd as _, BorrowedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_base::{ImageId, concurrency::spawn_blocking};
use glimpse_cache::overlapping_chunks;
use parking_lot::MappedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::{
    NovaView,
    connection::{Connection, Subject},
    direct::DirectReader,
    is_backing_file_unused,
    timeouts::{STALL_TIMEOUT, Timeouts},
};
use crate::mount::{
    chunk_map::{ChunkMap, ChunkState, MapState},
    layout::ImageName,
    source::OpenImage,
};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct LazyImage {
    pub(super) name: ImageName,
    file: File,
    reader: DirectReader,
    map: ChunkMap,
    connection: Connection,
    timeouts: Arc<Timeouts>,
    /// For each chunk, whether the edge has been told that it was read.
    reported: Box<[AtomicBool]>,
}

impl LazyImage {
    pub(super) fn new(view: &NovaView, name: ImageName, file: File, map: ChunkMap) -> Self {
        let reported = (0..map.chunk_count())
            .map(|_| AtomicBool::new(false))
            .collect();
        Self {
            name,
            file,
            reader: DirectReader::default(),
            map,
            connection: Connection::start(&view.runtime, view.layout.clone(), name),
            timeouts: Arc::clone(&view.timeouts),
            reported,
        }
    }

    /// Returns the descriptors of the backing file and of the map.
    pub(super) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.file.as_fd(), self.map.file().as_fd()]
    }

    async fn wait_until_opened(self: &Arc<Self>) -> io::Result<()> {
        let mut answer = None;
        while !self.missing_chunks_async(0..1).await?.is_empty() {
            if answer == Some(false) {
                return Err(io::Error::other(
                    "the edge refused the image; its log has the reason",
                ));
            }
            answer = self.connection.send_request(Subject::Open).await.ok();
            if answer == Some(true) {
                break;
            }
        }
        Ok(())
    }

    /// Reads file metadata on a blocking thread.
    async fn metadata(self: &Arc<Self>, file: fn(&Self) -> &File) -> io::Result<Metadata> {
        let image = Arc::clone(self);
        spawn_blocking(move || file(&image).metadata()).await?
    }

    /// Returns when a first open has made no progress for too long. The edge shows progress by touching the map.
    async fn wait_until_first_open_stalls(self: &Arc<Self>) -> io::Result<()> {
        if !is_backing_file_unused(&self.metadata(|image| &image.file).await?) {
            return std::future::pending().await;
        }
        let mut modified = None;
        let mut last_progress = Instant::now();
        loop {
            let current = self.metadata(|image| image.map.file()).await?.modified()?;
            if modified.replace(current) != Some(current) {
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= STALL_TIMEOUT {
                return Ok(());
            }
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Returns the chunks among `chunks` that the map does not list.
    fn missing_chunks(&self, chunks: Range<u32>) -> io::Result<Vec<u32>> {
        let mut missing = Vec::new();
        for index in chunks {
            if self.map.get(index)? == ChunkState::Missing {
                missing.push(index);
            }
        }
        if !missing.is_empty() && self.map.state()? == MapState::Failed {
            Err(io::Error::other("the image failed verification"))
        } else {
            Ok(missing)
        }
    }

    async fn missing_chunks_async(self: &Arc<Self>, chunks: Range<u32>) -> io::Result<Vec<u32>> {
        let image = Arc::clone(self);
        spawn_blocking(move || image.missing_chunks(chunks)).await?
    }

    fn report_first_reads(&self, range: &Range<u64>) {
        for index in overlapping_chunks(range).filter(|index| self.mark_chunk_read_reported(*index))
        {
            self.connection.report_read(index);
        }
    }

    /// Marks a chunk as reported, and returns true if it was not before.
    fn mark_chunk_read_reported(&self, index: u32) -> bool {
        let reported = self.reported.get(index as usize);
        reported.is_some_and(|reported| !reported.swap(true, Ordering::Relaxed))
    }
}

impl OpenImage for LazyImage {
    fn id(&self) -> ImageId {
        self.name.id
    }

    fn size(&self) -> u64 {
        self.map.size()
    }

    async fn confirm(self: Arc<Self>) -> io::Result<()> {
        let began = Instant::now();
        let limit = self.timeouts.open_limit(self.name);
        tokio::select! {
            result = self.wait_until_opened() => result,
            stalled = timeout(limit, self.wait_until_first_open_stalls()) => {
                stalled.unwrap_or(Ok(()))?;
                self.timeouts.record_timeout(self.name, began.elapsed());
                Err(io::Error::other("the edge is down, or gets no data from its upstream in time"))
            }
        }
    }

    fn try_read_ahead(&self, range: &Range<u64>) -> Option<MappedMutexGuard<'_, [u8]>> {
        if !self.reader.should_read_ahead(range)
            || !self.map.has_all_chunks(overlapping_chunks(range)).ok()?
        {
            return None;
        }
        self.report_first_reads(range);
        self.reader.read_ahead(range, self.size())
    }

    fn try_read(&self, range: &Range<u64>, buffer: &mut [u8]) -> io::Result<bool> {
        let chunks = overlapping_chunks(range);
        if !self.map.has_all_chunks(chunks.clone())? && !self.missing_chunks(chunks)?.is_empty() {
            return Ok(false);
        }
        self.reader.read(&self.file, buffer, range.start)?;
        self.report_first_reads(range);
        Ok(true)
    }

    async fn read(self: Arc<Self>, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut is_answered = false;
        while !is_answered {
            let mut answers = Vec::new();
            for index in self
                .missing_chunks_async(overlapping_chunks(&range))
                .await?
            {
                self.mark_chunk_read_reported(index);
                answers.push(self.connection.send_request(Subject::Chunk(index)));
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
