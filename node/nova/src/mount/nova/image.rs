//! Reads a lazy image from its backing file. Only the chunk map and the block map decide what may be served. The edge's
//! answers merely say when to look at them again, so no answer can make the mount serve a hole as data.

use std::{
    fs::{File, Metadata},
    io,
    ops::Range,
    os::fd::{AsFd as _, BorrowedFd},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use glimpse_base::{ImageId, concurrency::spawn_blocking};
use glimpse_cache::overlapping_chunks;
use tokio::time::{Instant, sleep, timeout};

use super::{
    NovaView,
    connection::{Connection, Subject},
    direct::DirectReader,
    is_backing_file_unused,
    timeouts::{STALL_TIMEOUT, Timeouts},
};
use crate::mount::{
    block_map::{self, block_mask},
    chunk_map::{ChunkMap, ChunkState, MapState},
    layout::{ImageName, Layout},
    source::OpenImage,
};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The number of chunks whose reported blocks are allocated together, at the first read of any of them.
const GROUP_CHUNKS: u32 = 1024;

pub(super) struct LazyImage {
    pub(super) name: ImageName,
    layout: Layout,
    file: File,
    reader: DirectReader,
    map: ChunkMap,
    connection: Connection,
    timeouts: Arc<Timeouts>,
    /// For each chunk of each group, the blocks of which the edge has been told that they were read.
    reported: Box<[OnceLock<Box<[AtomicU16]>>]>,
}

impl LazyImage {
    pub(super) fn new(view: &NovaView, name: ImageName, file: File, map: ChunkMap) -> Self {
        let groups = 0..map.chunk_count().div_ceil(GROUP_CHUNKS);
        let reported = groups.map(|_| OnceLock::new()).collect();
        Self {
            name,
            layout: view.layout.clone(),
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
        while !self.missing_blocks_async(0..1).await?.is_empty() {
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

    /// Returns each chunk that lacks a block of `range`, with all its blocks in that range.
    fn missing_blocks(&self, range: &Range<u64>) -> io::Result<Vec<(u32, u16)>> {
        let chunks = overlapping_chunks(range);
        let missing = self.missing_chunks(chunks.clone())?;
        if missing.is_empty() {
            return Ok(Vec::new());
        }

        // Without a usable block map, only whole chunks count.
        let present = block_map::read_masks(&self.layout, self.name, &self.map, chunks.clone())
            .unwrap_or_default();
        let needed = missing
            .into_iter()
            .map(|index| (index, block_mask(range, index)));
        let is_missing = |(index, mask): &(u32, u16)| {
            let present = present.get((index - chunks.start) as usize);
            present.is_none_or(|present| mask & !present != 0)
        };
        Ok(needed.filter(is_missing).collect())
    }

    async fn missing_blocks_async(
        self: &Arc<Self>,
        range: Range<u64>,
    ) -> io::Result<Vec<(u32, u16)>> {
        let image = Arc::clone(self);
        spawn_blocking(move || image.missing_blocks(&range)).await?
    }

    /// Asks the edge for what `range` lacks, and waits for the answers. Returns true if it has supplied everything.
    async fn request_missing(
        self: &Arc<Self>,
        range: &Range<u64>,
        wants_blocks: bool,
    ) -> io::Result<bool> {
        loop {
            let mut answers = Vec::new();
            for (index, mask) in self.missing_blocks_async(range.clone()).await? {
                self.mark_reported(index, mask);
                let subject = if wants_blocks {
                    Subject::Blocks(index, mask)
                } else {
                    Subject::Chunk(index)
                };
                answers.push(self.connection.send_request(subject));
            }

            let mut is_answered = true;
            let mut is_supplied = true;
            for answer in answers {
                let answer = answer.await;
                is_answered &= answer.is_ok();
                is_supplied &= answer.unwrap_or(false);
            }
            if is_answered {
                return Ok(is_supplied);
            }
        }
    }

    /// Returns the bytes of `range`, or `None` if some are missing.
    async fn read_if_present(self: &Arc<Self>, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let image = Arc::clone(self);
        let read = move || -> io::Result<Option<Vec<u8>>> {
            let mut data = vec![0; (range.end - range.start) as usize];
            Ok(image.try_read(&range, &mut data)?.then_some(data))
        };
        spawn_blocking(read).await?
    }

    fn report_first_reads(&self, range: &Range<u64>) {
        for index in overlapping_chunks(range) {
            let new = self.mark_reported(index, block_mask(range, index));
            if new != 0 {
                self.connection.report_read(index, new);
            }
        }
    }

    /// Marks blocks of a chunk as reported, and returns those that were not before.
    fn mark_reported(&self, index: u32, mask: u16) -> u16 {
        let Some(group) = self.reported.get((index / GROUP_CHUNKS) as usize) else {
            return 0;
        };
        let group = group.get_or_init(|| (0..GROUP_CHUNKS).map(|_| AtomicU16::new(0)).collect());
        mask & !group[(index % GROUP_CHUNKS) as usize].fetch_or(mask, Ordering::Relaxed)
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

    fn try_read_ahead(&self, range: &Range<u64>) -> Option<Bytes> {
        if !self.reader.should_read_ahead(range)
            || !self.map.has_all_chunks(overlapping_chunks(range)).ok()?
        {
            return None;
        }
        self.report_first_reads(range);
        self.reader.read_ahead(range, self.size())
    }

    fn try_read(&self, range: &Range<u64>, buffer: &mut [u8]) -> io::Result<bool> {
        if !self.map.has_all_chunks(overlapping_chunks(range))?
            && !self.missing_blocks(range)?.is_empty()
        {
            return Ok(false);
        }
        self.reader.read(&self.file, buffer, range.start)?;
        self.report_first_reads(range);
        Ok(true)
    }

    async fn read(self: Arc<Self>, range: Range<u64>) -> io::Result<Vec<u8>> {
        let is_supplied = self.request_missing(&range, true).await?;
        let mut data = self.read_if_present(range.clone()).await?;
        // A guest must not get an error merely because the block map cannot be read or written.
        if data.is_none() && is_supplied {
            self.request_missing(&range, false).await?;
            data = self.read_if_present(range).await?;
        }
        data.ok_or_else(|| {
            io::Error::other("the edge cannot supply a chunk; its log has the reason")
        })
    }

    fn find_chunk(&self, from: u32, zero: bool) -> io::Result<Option<u32>> {
        self.map
            .find(from, |state| (state == ChunkState::Zero) == zero)
    }
}
