//! The connection to the edge for one open image. A task owns the socket, and reconnects until the image is closed.
//!
//! While the edge is unreachable, the task drops the questions that it has. Their readers then look at the chunk map
//! and ask again, because the edge may have written a chunk just before it stopped.

use std::{
    collections::HashMap,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
    time::Duration,
};

use rustix::{
    fs::OFlags,
    net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    runtime::Handle,
    sync::{mpsc, oneshot},
};

use crate::mount::{
    layout::{ImageName, Layout},
    wire::{self, Answer, MESSAGE_LEN, Request},
};

const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Limit on the reports of reads that wait for a slow or stopped edge. Further reports are dropped.
const MAX_QUEUED_REPORTS: usize = 16_384;

/// What a reader waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    Open,
    Chunk(u32),
    /// A chunk, and a mask of its blocks.
    Blocks(u32, u16),
}

type Question = (Subject, oneshot::Sender<bool>);

/// The handle of a connection. Dropping it closes the connection.
pub(super) struct Connection {
    /// Each question belongs to a waiting request of the kernel, which bounds this queue.
    questions: mpsc::UnboundedSender<Question>,
    reports: mpsc::Sender<(u32, u16)>,
}

impl Connection {
    pub(super) fn start(runtime: &Handle, layout: Layout, name: ImageName) -> Self {
        let (questions, question_queue) = mpsc::unbounded_channel();
        let (reports, report_queue) = mpsc::channel(MAX_QUEUED_REPORTS);
        let task = ConnectionTask {
            layout,
            name,
            questions: question_queue,
            reports: report_queue,
            waiting: HashMap::new(),
            is_unreachable: false,
        };
        runtime.spawn(task.run());
        Self { questions, reports }
    }

    /// Asks the edge. The result is whether the edge succeeded, or an error if the caller should ask again.
    pub(super) fn send_request(&self, subject: Subject) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        // The task lives as long as this handle.
        let _ = self.questions.send((subject, sender));
        receiver
    }

    /// Tells the edge that blocks of a chunk were read, unless that would have to wait.
    pub(super) fn report_read(&self, index: u32, mask: u16) {
        let _ = self.reports.try_send((index, mask));
    }
}

struct ConnectionTask {
    layout: Layout,
    name: ImageName,
    questions: mpsc::UnboundedReceiver<Question>,
    reports: mpsc::Receiver<(u32, u16)>,
    waiting: HashMap<Subject, Vec<oneshot::Sender<bool>>>,
    /// Whether an outage has been logged and has not ended.
    is_unreachable: bool,
}

impl ConnectionTask {
    async fn run(mut self) {
        while !self.questions.is_closed() {
            match self.exchange_messages().await {
                // After a refusal, connect again only when a reader needs something.
                Ok(()) => {
                    if let Some(question) = self.questions.recv().await {
                        self.add_waiter(question);
                    }
                }
                Err(cause) => {
                    if !std::mem::replace(&mut self.is_unreachable, true) {
                        tracing::warn!(
                            image = %self.name.id, socket = %self.layout.socket().display(), %cause,
                            "the edge is unreachable; reads of missing chunks wait for it"
                        );
                    }
                    while let Ok(question) = self.questions.try_recv() {
                        self.add_waiter(question);
                    }
                    self.waiting.clear();
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
    }

    /// Uses one connection until it fails, the edge refuses the image, or the image is closed.
    async fn exchange_messages(&mut self) -> io::Result<()> {
        let stream = UnixStream::from_std(connect_to(&self.layout, &self.layout.socket())?.into())?;
        let (mut reader, mut writer) = stream.into_split();
        let mut output = wire::encode_open(self.name).to_vec();
        for subject in self.waiting.keys() {
            append_chunk_request(&mut output, *subject);
        }

        let mut input = [0; MESSAGE_LEN];
        let mut filled = 0;
        let mut is_open = false;
        loop {
            tokio::select! {
                // Reading comes first, so that a refusal is seen before a write fails on the closed socket.
                biased;
                count = reader.read(&mut input[filled..]) => match count? {
                    0 => return Err(io::Error::other("the edge closed the connection")),
                    count => filled += count,
                },
                count = writer.write(&output), if !output.is_empty() => drop(output.drain(..count?)),
                Some(report) = self.reports.recv(), if output.is_empty() => {
                    self.append_reports(&mut output, report);
                }
                question = self.questions.recv() => {
                    let Some(question) = question else { return Ok(()) };
                    if let Some(subject) = self.add_waiter(question) {
                        append_chunk_request(&mut output, subject);
                    }
                }
            }

            if filled == MESSAGE_LEN {
                filled = 0;
                match Answer::decode(input).map_err(io::Error::other)? {
                    Answer::Opened => is_open = true,
                    Answer::BlocksReady(index, mask) => {
                        self.notify_waiters(Subject::Blocks(index, mask), true)
                    }
                    Answer::BlocksFailed(index, mask) => {
                        self.notify_waiters(Subject::Blocks(index, mask), false)
                    }
                    Answer::Ready(index) => self.notify_waiters(Subject::Chunk(index), true),
                    Answer::Failed(index) => self.notify_waiters(Subject::Chunk(index), false),
                    Answer::Refused => {
                        for sender in self.waiting.drain().flat_map(|(_, senders)| senders) {
                            let _ = sender.send(false);
                        }
                        return Ok(());
                    }
                }
            }

            if is_open {
                self.notify_waiters(Subject::Open, true);
                if std::mem::take(&mut self.is_unreachable) {
                    tracing::info!(image = %self.name.id, "the edge is reachable again");
                }
            }
        }
    }

    /// Appends `first` and the reports that wait behind it, so that they take one write.
    fn append_reports(&mut self, output: &mut Vec<u8>, first: (u32, u16)) {
        let rest = std::iter::from_fn(|| self.reports.try_recv().ok());
        for (index, mask) in std::iter::once(first).chain(rest.take(MAX_QUEUED_REPORTS)) {
            output.extend(Request::BlocksWereRead(index, mask).encode());
        }
    }

    /// Adds a question. Returns its subject if the edge has not been asked about it yet.
    fn add_waiter(&mut self, (subject, sender): Question) -> Option<Subject> {
        let senders = self.waiting.entry(subject).or_default();
        let is_new = senders.is_empty();
        senders.retain(|sender| !sender.is_closed());
        senders.push(sender);
        is_new.then_some(subject)
    }

    fn notify_waiters(&mut self, subject: Subject, has_succeeded: bool) {
        for sender in self.waiting.remove(&subject).unwrap_or_default() {
            // The reader may have been interrupted.
            let _ = sender.send(has_succeeded);
        }
    }
}

/// Connects without waiting. It uses a descriptor of the socket's file, because `connect` would follow a symbolic link.
pub(super) fn connect_to(layout: &Layout, path: &Path) -> io::Result<OwnedFd> {
    let file = layout.open(path, OFlags::PATH)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::connect(&socket, &address)?;
    Ok(socket)
}

fn append_chunk_request(output: &mut Vec<u8>, subject: Subject) {
    match subject {
        Subject::Open => {}
        Subject::Chunk(index) => output.extend(Request::Need(index).encode()),
        Subject::Blocks(index, mask) => output.extend(Request::NeedBlocks(index, mask).encode()),
    }
}
