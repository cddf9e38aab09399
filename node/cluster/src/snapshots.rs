//! Transfers registry snapshots to nodes that are too far behind to catch up from the log. A snapshot is not sent
//! between the Raft messages but as a separate, rate-limited HTTP request. An interrupted transfer resumes where it
//! stopped.
//!
//! The payload is one byte stream: the length of the Raft message (32 bits, little endian), that message, and the
//! snapshot. `HEAD /snapshots/{id}` reports how many bytes the receiver already has. `PUT /snapshots/{id}?{offset}`
//! sends the rest, and gets its response once the snapshot is installed.

use std::{
    fs,
    io::{self, Read, Seek as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_http::fields;
use glimpse_registry::Registry;
use glimpse_replication::transport::{Attached, Message, Snapshot};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{Mutex, Notify, mpsc, oneshot},
    time::timeout,
};

use crate::{Cluster, RequestPurpose};

/// Maximum number of attempts to start or resume the transfer of one snapshot. After that, Raft creates a new snapshot.
const MAX_ATTEMPTS: u32 = 5;
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A transfer is aborted if the receiver accepts no data for this long, or has all the data and does not confirm the
/// installation. While a transfer runs, the sender cannot free the log entries and table data that the snapshot needs.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How often the receiver checks that the sender is still the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The receiver waits this many times longer for a snapshot's first block than for later ones. When resuming, the
/// sender must first read past the bytes that the receiver already has.
const FIRST_BLOCK_TIMEOUT_FACTOR: u32 = 10;
/// Number of bytes that are read at a time.
const BLOCK_BYTES: usize = 1 << 20;
/// Number of bytes written between fsyncs. A single fsync of the whole snapshot would delay the fsyncs of other files.
const BYTES_PER_FSYNC: u64 = 4 << 20;
/// A snapshot file that is no longer needed is truncated by this many bytes every `TRUNCATE_STEP_DELAY`. Freeing a lot
/// of space at once keeps the disk busy and delays writes to the Raft log.
const TRUNCATE_STEP_BYTES: u64 = 8 << 20;
const TRUNCATE_STEP_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of blocks queued for sending.
const MAX_QUEUED_BLOCKS: usize = 4;
/// Response header with the number of bytes that the receiver already has.
const OFFSET: HeaderName = HeaderName::from_static("snapshot-offset");

/// The file in which a node receives snapshots, one at a time.
pub(crate) struct SnapshotReceiver {
    path: PathBuf,
    partial: Mutex<Option<PartialSnapshot>>,
}

/// The progress of a partly received snapshot.
struct PartialSnapshot {
    id: String,
    bytes: u64,
}

impl SnapshotReceiver {
    /// Creates a receiver that writes incoming snapshots to a file in the data directory `root`.
    pub(crate) fn new(root: &Path) -> Self {
        let path = root.join("SNAPSHOT.incoming");
        // Remove any file left behind by a killed process. Usually there is none.
        drop(fs::remove_file(&path));
        Self {
            path,
            partial: Mutex::default(),
        }
    }
}

/// Sends the snapshots that Raft queues for `node`, one after another.
pub(crate) async fn send_queued_snapshots(
    node: u64,
    cluster: &Arc<Cluster>,
    mut queue: mpsc::Receiver<Message>,
) {
    while let Some(message) = queue.recv().await {
        let id = format!("{:032x}", rand::random::<u128>());
        let begun = Instant::now();
        tracing::info!(peer.id = node, "sending a snapshot of the registry");
        for attempt in 1..=MAX_ATTEMPTS {
            match send_snapshot(node, cluster, &id, &message).await {
                Ok(()) => {
                    let took_ms = begun.elapsed().as_millis() as u64;
                    tracing::info!(peer.id = node, took_ms, "sent a snapshot of the registry");
                    break;
                }
                Err(error) => {
                    tracing::warn!(peer.id = node, attempt, %error, "sending a snapshot was interrupted");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

async fn send_snapshot(
    node: u64,
    cluster: &Arc<Cluster>,
    id: &str,
    message: &Message,
) -> io::Result<()> {
    let path = format!("/snapshots/{id}");
    let request = |method, uri: &str, body| {
        let request = Request::builder().method(method).uri(uri).body(body);
        request.map_err(io::Error::other)
    };

    let probe = request(Method::HEAD, &path, Body::empty())?;
    let head = cluster.call(node, RequestPurpose::Snapshot, probe);
    let head = timeout(cluster.config.timeout, head).await??;
    let offset = fields::integer(head.headers(), &OFFSET).unwrap_or(0);

    let (pieces, mut waiting) = mpsc::channel(MAX_QUEUED_BLOCKS);
    let message = message.clone();
    let rate = cluster.config.snapshot_rate;
    spawn_blocking(move || {
        if let Err(error) = stream_snapshot_payload(&message, offset, rate, &pieces) {
            // An error in the body aborts the request and closes the connection.
            drop(pieces.blocking_send(Err(error)));
        }
    });

    let moved = Arc::new(Notify::new());
    let progress = Arc::clone(&moved);
    let rest = stream::poll_fn(move |context| waiting.poll_recv(context));
    let rest = rest.inspect(move |_| progress.notify_one());
    let uri = format!("{path}?{offset}");
    let rest = request(Method::PUT, &uri, Body::from_stream(rest))?;

    let stalled = async { while timeout(STALL_TIMEOUT, moved.notified()).await.is_ok() {} };
    let response = tokio::select! {
        response = cluster.call(node, RequestPurpose::Snapshot, rest) => response?,
        () = stalled => return Err(io::ErrorKind::TimedOut.into()),
    };
    match response.status() {
        StatusCode::OK => Ok(()),
        status => Err(io::Error::other(format!(
            "the peer responded with {status}"
        ))),
    }
}

/// Reads the payload from `offset` onward into `pieces`, at no more than `rate` bytes per second.
fn stream_snapshot_payload(
    message: &Message,
    offset: u64,
    rate: u64,
    pieces: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let attached = message.snapshot.as_ref().ok_or(io::ErrorKind::NotFound)?;
    let length = u32::try_from(message.body.len()).map_err(io::Error::other)?;
    let head = [&length.to_le_bytes()[..], &message.body].concat();
    let mut all = head.chain(attached.snapshot.read()?);
    io::copy(&mut (&mut all).take(offset), &mut io::sink())?;
    let begun = Instant::now();
    let mut sent = 0u64;
    loop {
        let mut piece = Vec::with_capacity(BLOCK_BYTES);
        (&mut all)
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut piece)?;
        if piece.is_empty() {
            return Ok(());
        }
        sent += piece.len() as u64;
        if pieces.blocking_send(Ok(piece.into())).is_err() {
            return Ok(());
        }
        let due = Duration::from_secs_f64(sent as f64 / rate.max(1) as f64);
        std::thread::sleep(due.saturating_sub(begun.elapsed()));
    }
}

/// Fails if the disk may lack the space to install the snapshot in `file`. A failed write would stop the node.
fn check_snapshot_disk_space(file: &Path) -> io::Result<()> {
    // The new tables are written beside the old ones, and their pages are not full.
    let needed = 3 * file.metadata()?.len() + (1 << 20);
    let disk = glimpse_base::disk_space::DiskSpace::of(file)?;
    if disk.total > 0 && disk.free < needed {
        let message =
            format!("the disk is full: installing the snapshot needs {needed} free bytes");
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

impl Cluster {
    /// Handles a `HEAD` or `PUT` request from a node that sends this node a snapshot.
    pub(crate) async fn receive_snapshot(
        &self,
        from: u64,
        registry: &Registry,
        request: Request<Body>,
    ) -> Response {
        let path = request.uri().path();
        let id = path.trim_start_matches("/snapshots/").to_owned();
        let receiver = &self.snapshot_receiver;
        // Wait for any earlier transfer to end. The wait is short, because that transfer has either lost its connection
        // and times out, or comes from a former leader and is aborted.
        let mut current = receiver.partial.lock().await;
        let received = current.as_ref().filter(|partial| partial.id == id);
        let received = received.map_or(0, |partial| partial.bytes);
        if request.method() == Method::HEAD {
            return [(OFFSET, HeaderValue::from(received))].into_response();
        }

        let offset = request.uri().query().and_then(|query| query.parse().ok());
        let is_deposed = || {
            let leader = registry.status().leader;
            leader != 0 && leader != from
        };
        if offset != Some(received) || is_deposed() {
            return StatusCode::CONFLICT.into_response();
        }

        let deposed = async {
            while !is_deposed() {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        let partial = current.insert(PartialSnapshot {
            id,
            bytes: received,
        });
        let writing =
            receiver.write_body_to_file(partial, request.into_body(), self.config.timeout, deposed);
        let result = match writing.await {
            Ok(()) => {
                // The transfer is complete. Whether or not the snapshot is valid, the next transfer starts from zero.
                *current = None;
                let path = receiver.path.clone();
                let to = self.members.own_id;
                let loaded = spawn_blocking(move || {
                    check_snapshot_disk_space(&path)?;
                    load_snapshot_message(&path, from, to)
                })
                .await;
                loaded.map_err(io::Error::other).flatten()
            }
            Err(error) => Err(error),
        };

        match result {
            Ok((message, installed)) => {
                registry.receive(message);
                // Wait until Raft has installed or discarded the snapshot.
                drop(installed.await);
                StatusCode::OK.into_response()
            }
            Err(error) => {
                if current.as_ref().is_none_or(|partial| partial.bytes == 0) {
                    // The transfer cannot be resumed, so delete its file, which may be filling the disk.
                    drop(tokio::fs::remove_file(&receiver.path).await);
                }
                tracing::warn!(peer.id = from, %error, "receiving a snapshot was interrupted");
                StatusCode::SERVICE_UNAVAILABLE.into_response()
            }
        }
    }
}

impl SnapshotReceiver {
    /// Writes the request body to the receive file. `block_timeout` is the timeout for each block, because the sender
    /// may disappear without closing the connection. `deposed` completes when the sender is no longer the leader, which
    /// aborts the transfer.
    async fn write_body_to_file(
        &self,
        partial: &mut PartialSnapshot,
        body: Body,
        block_timeout: Duration,
        deposed: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut options = tokio::fs::OpenOptions::new();
        options.create(true).write(true).mode(0o600);
        let mut file = match partial.bytes {
            0 => options.truncate(true).open(&self.path).await?,
            _ => options.append(true).open(&self.path).await?,
        };

        let mut pieces = body.into_data_stream();
        // Reset the progress until the writes have been flushed, so that a failed write restarts the transfer from
        // zero.
        let mut written = std::mem::take(&mut partial.bytes);
        let mut synced = written;
        let mut deposed = pin!(deposed);
        let mut limit = block_timeout.saturating_mul(FIRST_BLOCK_TIMEOUT_FACTOR);

        let ended = loop {
            // Only the wait for data is cancellable. A cancelled file write would continue in the background.
            let next = tokio::select! {
                next = timeout(limit, pieces.next()) => next,
                () = &mut deposed => break Err(io::Error::other("the leader has changed")),
            };
            limit = block_timeout;
            match next {
                Ok(None) => break Ok(()),
                Ok(Some(Ok(piece))) => {
                    file.write_all(&piece).await?;
                    written += piece.len() as u64;
                    if written - synced >= BYTES_PER_FSYNC {
                        file.sync_data().await?;
                        synced = written;
                    }
                }
                Ok(Some(Err(error))) => break Err(io::Error::other(error)),
                Err(late) => break Err(late.into()),
            }
        };

        file.flush().await?;
        partial.bytes = written;
        ended
    }
}

/// Verifies the received snapshot and turns it into a Raft message. Also returns a channel that closes when Raft no
/// longer needs the snapshot. Blocks.
fn load_snapshot_message(
    path: &Path,
    from: u64,
    to: u64,
) -> io::Result<(Message, oneshot::Receiver<()>)> {
    /// Maximum size of the Raft message that precedes the snapshot data. The message only lists a few members.
    const MAX_MESSAGE_BYTES: u32 = 1 << 20;
    let mut file = fs::File::options().read(true).write(true).open(path)?;
    // Once unlinked, the file cannot be changed by anyone else, and it is freed when its last reader closes it.
    fs::remove_file(path)?;
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > MAX_MESSAGE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; length as usize];
    file.read_exact(&mut body)?;
    let (used, installed) = oneshot::channel();
    let snapshot = ReceivedSnapshot {
        start_offset: file.stream_position()?,
        file,
        _used: used,
    };
    glimpse_registry::snapshot::inspect(&mut *snapshot.read()?).map_err(io::Error::other)?;
    let message = Message {
        from,
        to,
        body,
        urgent: false,
        snapshot: Some(Attached::new(Arc::new(snapshot))),
    };
    Ok((message, installed))
}

/// A received snapshot in an unlinked file. Dropping it frees the disk space gradually.
struct ReceivedSnapshot {
    file: fs::File,
    start_offset: u64,
    _used: oneshot::Sender<()>,
}

impl Drop for ReceivedSnapshot {
    fn drop(&mut self) {
        let file = self.file.try_clone();
        let shrink = move || -> io::Result<()> {
            let file = file?;
            let mut len = file.metadata()?.len();
            while len > 0 {
                len = len.saturating_sub(TRUNCATE_STEP_BYTES);
                file.set_len(len)?;
                std::thread::sleep(TRUNCATE_STEP_DELAY);
            }
            Ok(())
        };
        let thread = std::thread::Builder::new().name("freeing".to_owned());
        // If the thread cannot be started, the space is freed all at once.
        drop(thread.spawn(shrink));
    }
}

impl Snapshot for ReceivedSnapshot {
    fn read(&self) -> io::Result<Box<dyn Read + Send + '_>> {
        let from = OffsetReader {
            file: &self.file,
            next: self.start_offset,
        };
        Ok(Box::new(io::BufReader::with_capacity(BLOCK_BYTES, from)))
    }
}

/// Reads a file sequentially from an offset, independently of other readers of the same file.
struct OffsetReader<'f> {
    file: &'f fs::File,
    next: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(into, self.next)?;
        self.next += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn leader_change_aborts_snapshot_transfer() {
        let folder = tempfile::tempdir().unwrap();
        let incoming = SnapshotReceiver::new(folder.path());
        let mut partial = PartialSnapshot {
            id: "old".to_owned(),
            bytes: 0,
        };
        let first = stream::iter([Ok::<_, io::Error>(Bytes::from_static(b"piece"))]);
        let body = Body::from_stream(first.chain(stream::pending()));
        let deposed = async {
            while fs::metadata(&incoming.path).map_or(0, |file| file.len()) == 0 {
                tokio::task::yield_now().await;
            }
        };
        let result = incoming.write_body_to_file(&mut partial, body, Duration::MAX, deposed);
        assert!(
            result
                .await
                .unwrap_err()
                .to_string()
                .contains("the leader has changed")
        );
        assert_eq!(partial.bytes, 5);
    }

    #[tokio::test]
    async fn interrupted_snapshot_transfer_resumes() {
        let folder = tempfile::tempdir().unwrap();
        let incoming = SnapshotReceiver::new(folder.path());
        let mut partial = PartialSnapshot {
            id: "one".to_owned(),
            bytes: 0,
        };
        let cut = [
            Ok(Bytes::from_static(b"what ")),
            Err(io::Error::from(io::ErrorKind::ConnectionReset)),
        ];
        let rest = [Ok::<_, io::Error>(Bytes::from_static(b"came"))];
        let mut take = async |body| {
            let result = incoming.write_body_to_file(
                &mut partial,
                body,
                Duration::MAX,
                std::future::pending(),
            );
            (result.await.is_ok(), partial.bytes)
        };
        assert_eq!(take(Body::from_stream(stream::iter(cut))).await, (false, 5));
        assert_eq!(take(Body::from_stream(stream::iter(rest))).await, (true, 9));
        assert_eq!(fs::read(&incoming.path).unwrap(), b"what came");
    }
}
