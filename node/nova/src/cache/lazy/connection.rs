//! Serves the socket on which the mount asks for data. Each connection belongs to one open image, and reports every
//! block's first read. Those reports are recorded for the boot set, and start read-ahead where they are sequential.

use std::{collections::HashSet, io, ops::Range, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use glimpse_cache::chunk_len;
use glimpse_edge::upstream::Priority;
use glimpse_http::serve::SocketFile;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    boots::{Boot, BootHistory},
    filler::Filler,
    image::LazyImage,
};
use crate::{
    cache::blocking,
    mount::{
        block_map::BLOCK_BYTES,
        chunk_map::ChunkMap,
        layout::ImageName,
        wire::{self, Answer, MESSAGE_LEN, OPEN_LEN, Request},
    },
};

/// How long a new connection may take to name its image.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often the edge checks whether a waiting open makes progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The bytes from the upstream and other edges in one interval that count as progress. Health checks and errors are smaller.
pub(super) const MIN_PROGRESS_BYTES: u64 = 16 << 10;

/// Maximum number of chunks that one connection fetches for waiting reads. Further requests stay in the socket.
const MAX_NEEDED_CHUNKS: usize = 256;

/// Maximum distance of the read-ahead from a sequential read, in chunks.
const MAX_READ_AHEAD_CHUNKS: u32 = 8;

/// Maximum number of chunks that one connection reads ahead at the same time, for all its sequential reads.
const MAX_READ_AHEAD_FETCHES: usize = 32;

/// Runs `serve` for each connection. Connections beyond `max_connections` wait in the socket's backlog.
pub(super) async fn accept_mount_connections<
    F: Future<Output = io::Result<()>> + Send + 'static,
>(
    socket: SocketFile,
    max_connections: usize,
    serve: impl Fn(TcpStream) -> F,
) {
    let mut connections = JoinSet::<io::Result<()>>::new();
    loop {
        tokio::select! {
            accepted = socket.accept(), if connections.len() < max_connections.max(1) => match accepted {
                Ok((stream, _)) => drop(connections.spawn(serve(stream))),
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            },
            Some(ended) = connections.join_next() => {
                if let Ok(Err(cause)) = ended
                    && cause.kind() == io::ErrorKind::InvalidData
                {
                    tracing::warn!(%cause, "closed a connection of the mount");
                }
            }
        }
    }
}

/// Serves one connection until the mount closes it. `find` looks up the image that the mount names.
pub(super) async fn serve_mount_connection(
    mut stream: TcpStream,
    find: impl FnOnce(ImageName) -> Option<Arc<LazyImage>>,
    boots: &BootHistory,
) -> io::Result<()> {
    let mut message = [0; OPEN_LEN];
    timeout(OPEN_TIMEOUT, stream.read_exact(&mut message)).await??;
    let Some(image) = find(wire::decode_open(&message).map_err(invalid_data_error)?) else {
        // The mount has the image's files, so the next offer may add the image. A refusal would fail guests' reads.
        return Ok(());
    };
    let boot = boots.find_or_start_boot(image.name.id, &image.shared.nova.metrics);
    let began = Instant::now();
    // An image's first open waits for the first chunk, on which the format is checked.
    let bytes = if image.has_reserved_disk_space() {
        0
    } else {
        chunk_len(image.size(), 0)
    };
    let opened = tokio::select! {
        opened = image.wait_until_readable() => opened,
        never = report_fetch_progress_to_mount(&image) => match never {},
        // During an outage, abandoned opens would otherwise use up the connections.
        () = wait_until_closed(&stream, &image) => return Ok(()),
    };
    let Ok(filler) = opened else {
        return stream.write_all(&Answer::Refused.encode()).await;
    };
    if let Some(filler) = &filler {
        filler.record_use();
    }
    boot.record_read_wait(began.elapsed(), bytes);
    stream.write_all(&Answer::Opened.encode()).await?;
    answer_chunk_requests(stream, &image, filler, &boot).await
}

/// Keeps the mount from failing an open while data arrives over a slow link. The mount limits the total time.
async fn report_fetch_progress_to_mount(image: &LazyImage) -> ! {
    let nova = &image.shared.nova;
    // The mount gives an image that was used before a longer time by itself.
    while !image.has_reserved_disk_space() {
        let before = nova.plane.received_bytes();
        sleep(PROGRESS_INTERVAL).await;
        if nova.plane.received_bytes() - before >= MIN_PROGRESS_BYTES {
            let layout = nova.layout.clone();
            let name = image.name;
            // If this fails, the open times out and the mount logs that.
            drop(blocking(move || ChunkMap::open(&layout, name)?.report_progress()).await);
        }
    }
    std::future::pending().await
}

/// Returns when the mount closes the connection. Its requests stay in the socket, and a needed chunk counts as a wait.
async fn wait_until_closed(stream: &TcpStream, image: &LazyImage) {
    let mut messages = vec![[0; MESSAGE_LEN]; MAX_NEEDED_CHUNKS];
    let is_need = |message: &[u8; MESSAGE_LEN]| {
        matches!(
            Request::decode(*message),
            Ok(Request::Need(_) | Request::NeedBlocks(..))
        )
    };
    while stream.peek(messages.as_flattened_mut()).await.is_ok()
        && !messages.iter().any(is_need)
        && is_connection_open(stream).await
    {
        sleep(PROGRESS_INTERVAL).await;
    }
    let closed = async {
        while is_connection_open(stream).await {
            sleep(PROGRESS_INTERVAL).await;
        }
    };
    image.shared.waits.track(image.name, closed).await;
}

async fn is_connection_open(stream: &TcpStream) -> bool {
    let ready = stream.ready(Interest::READABLE).await;
    ready.is_ok_and(|ready| !ready.is_read_closed())
}

/// Answers requests for the chunks of an image. `filler` is `None` if the image is complete.
async fn answer_chunk_requests(
    stream: TcpStream,
    image: &LazyImage,
    filler: Option<Arc<Filler>>,
    boot: &Boot,
) -> io::Result<()> {
    let size = image.size();
    let (input, mut output) = stream.into_split();
    // As a stream, a partly read request survives when `select!` takes the other branch.
    let mut requests = pin!(stream::unfold(
        BufReader::new(input),
        |mut input| async move {
            let mut message = [0; MESSAGE_LEN];
            input.read_exact(&mut message).await.ok()?;
            Some((message, input))
        }
    ));

    let mut needed = JoinSet::<Answer>::new();
    let mut read_ahead = ReadAhead::default();
    let recorder = filler.as_ref().map(Filler::start_recorder);
    let mut waiting_since = Instant::now();

    loop {
        tokio::select! {
            message = requests.next(), if needed.len() < MAX_NEEDED_CHUNKS => {
                let Some(message) = message else {
                    return Ok(());
                };
                let request = Request::decode(message).map_err(invalid_data_error)?;
                let (index, blocks) = match request {
                    Request::Need(index) => (index, None),
                    Request::NeedBlocks(index, mask) | Request::BlocksWereRead(index, mask) => (index, Some(mask)),
                };
                if chunk_len(size, index) == 0 {
                    return Err(invalid_data_error("the mount asked for a chunk past the end of the image"));
                }

                if matches!(request, Request::Need(_) | Request::NeedBlocks(..)) {
                    if needed.is_empty() {
                        waiting_since = Instant::now();
                    }
                    let fetch = fetch_needed(filler.clone(), index, blocks);
                    needed.spawn(image.shared.waits.track(image.name, fetch));
                }
                if let Some(recorder) = &recorder {
                    // If the queue is full, the boot set merely lacks this read.
                    let _ = recorder.try_send((index, blocks.unwrap_or(u16::MAX)));
                }
                if let Some(filler) = &filler {
                    read_ahead.prefetch_after(filler, index);
                }
            }
            Some(answer) = needed.join_next() => {
                let answer = answer.map_err(io::Error::other)?;
                let bytes = supplied_bytes(answer, size);
                boot.record_read_wait(std::mem::replace(&mut waiting_since, Instant::now()).elapsed(), bytes);
                output.write_all(&answer.encode()).await?;
            }
        }
    }
}

async fn fetch_needed(filler: Option<Arc<Filler>>, index: u32, blocks: Option<u16>) -> Answer {
    let is_ready = match filler {
        Some(filler) => filler.fill_for_guest(index, blocks).await.is_ok(),
        None => true,
    };
    match (blocks, is_ready) {
        (None, true) => Answer::Ready(index),
        (None, false) => Answer::Failed(index),
        (Some(mask), true) => Answer::BlocksReady(index, mask),
        (Some(mask), false) => Answer::BlocksFailed(index, mask),
    }
}

/// Returns how many bytes of an image of `size` bytes an answer supplies.
fn supplied_bytes(answer: Answer, size: u64) -> u32 {
    match answer {
        Answer::Ready(index) => chunk_len(size, index),
        Answer::BlocksReady(_, mask) => mask.count_ones() * BLOCK_BYTES as u32,
        Answer::Opened | Answer::Refused | Answer::Failed(_) | Answer::BlocksFailed(..) => 0,
    }
}

fn invalid_data_error(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

/// Fetches the chunks that follow sequential reads.
#[derive(Default)]
struct ReadAhead {
    read: HashSet<u32>,
    requested: HashSet<u32>,
    fetches: JoinSet<()>,
}

impl ReadAhead {
    fn prefetch_after(&mut self, filler: &Arc<Filler>, index: u32) {
        // The boot set knows better what comes next.
        if !self.read.insert(index) || filler.is_fetching_boot_set() {
            return;
        }
        while self.fetches.try_join_next().is_some() {}
        for next in read_ahead_chunk_range(&self.read, index) {
            if next < filler.backing.chunk_count()
                && !filler.backing.has_chunk(next)
                && self.fetches.len() < MAX_READ_AHEAD_FETCHES
                && self.requested.insert(next)
            {
                let filler = Arc::clone(filler);
                self.fetches.spawn(async move {
                    drop(filler.fill_chunk(next, Priority::Interactive).await)
                });
            }
        }
    }
}

/// Returns the chunks to read ahead after a read of `index`: half as many as were read in a row before it. A short run,
/// as most are in a boot, thus wastes little of the link.
fn read_ahead_chunk_range(read: &HashSet<u32>, index: u32) -> Range<u32> {
    let before = (index.saturating_sub(2 * MAX_READ_AHEAD_CHUNKS)..index).rev();
    let run = before.take_while(|earlier| read.contains(earlier)).count() as u32;
    let next = index.saturating_add(1);
    next..next.saturating_add(run / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_grows_with_sequential_reads() {
        let read: HashSet<u32> = (0..40).chain([50, 60, 61]).collect();
        for (index, expected) in [(0, 0), (2, 1), (8, 4), (39, 8), (50, 0), (61, 0)] {
            assert_eq!(
                read_ahead_chunk_range(&read, index),
                index + 1..index + 1 + expected
            );
        }
    }
}
