//! The threads that read the kernel's requests and answer them.
//!
//! A thread blocks while it reads from the disk, so there must be one for each read in flight. The last thread that
//! waits for requests therefore starts another before it handles one. Surplus threads end again, because a few busy
//! threads need fewer context switches than many that take turns.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::mpsc;

use crate::mount::{
    filesystem::ImageFilesystem,
    journal::{MAX_THREADS, RequestBuffer},
    source::Source,
};

const THREADS_PER_CORE: usize = 16;
/// The limit on a small machine. With this many threads, its CPUs are busy before a disk with 1 ms of latency is.
const MIN_THREAD_LIMIT: usize = 128;

/// A thread is surplus if this many others are waiting for requests.
const ENOUGH_WAITING: usize = 4;
/// A surplus thread stays this long after its start, so that bursts of requests do not start threads all the time.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Returns the most threads that a mount runs on this machine.
pub(crate) fn thread_limit() -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (cores * THREADS_PER_CORE).clamp(MIN_THREAD_LIMIT, MAX_THREADS)
}

/// Starts serving `filesystem`, with at most one thread for each buffer. The returned channel gets the errors of the
/// threads, and closes when the last one has ended.
pub(crate) fn start<S: Source>(
    filesystem: Arc<ImageFilesystem<S>>,
    buffers: Vec<RequestBuffer>,
) -> mpsc::Receiver<io::Error> {
    let (failures, receiver) = mpsc::channel(1);
    let threads = Arc::new(Threads {
        filesystem,
        unused_buffers: Mutex::new(buffers),
        waiting: AtomicUsize::new(0),
        failures,
    });
    if let Err(error) = threads.start_thread() {
        threads.report_failure(error);
    }
    receiver
}

struct Threads<S: Source> {
    filesystem: Arc<ImageFilesystem<S>>,
    unused_buffers: Mutex<Vec<RequestBuffer>>,
    /// The number of threads that wait for a request, or are about to.
    waiting: AtomicUsize,
    failures: mpsc::Sender<io::Error>,
}

impl<S: Source> Threads<S> {
    /// Starts a thread, unless the limit is reached.
    fn start_thread(self: &Arc<Self>) -> io::Result<()> {
        if self.unused_buffers.lock().is_empty() {
            return Ok(());
        }

        // The thread counts as waiting from now on. Otherwise each request would start one more until it runs.
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let threads = Arc::clone(self);
        let builder = thread::Builder::new().name("fuse".to_owned());
        let spawned = builder.spawn(move || threads.run());
        if spawned.is_err() {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        spawned.map(drop)
    }

    fn run(self: Arc<Self>) {
        let buffer = self.unused_buffers.lock().pop();
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        let Some(mut buffer) = buffer else {
            return;
        };
        let _runtime = self.filesystem.runtime.enter();
        match catch_unwind(AssertUnwindSafe(|| self.answer_requests(&mut buffer))) {
            Ok(Ok(())) => {
                buffer.clear();
                self.unused_buffers.lock().push(buffer);
            }
            // The request stays in the journal, for the standby.
            Ok(Err(error)) => self.report_failure(error),
            Err(_) => self.report_failure(io::Error::other("a thread has panicked")),
        }
    }

    /// Returns when this thread is surplus, or when the file system is unmounted and its last file is closed.
    fn answer_requests(self: &Arc<Self>, buffer: &mut RequestBuffer) -> io::Result<()> {
        let started = Instant::now();
        loop {
            self.waiting.fetch_add(1, Ordering::Relaxed);
            let received = buffer.receive(&self.filesystem.connection);
            let was_last = self.waiting.fetch_sub(1, Ordering::Relaxed) == 1;
            let request = match received {
                Ok(request) => request,
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::NODEV | Errno::CONNABORTED) => return Ok(()),
                    // A signal has arrived, or the request has been withdrawn.
                    Some(Errno::INTR | Errno::NOENT) => continue,
                    _ => return Err(error),
                },
            };

            // If no thread can be started, further requests wait until one is free.
            if was_last && let Err(cause) = self.start_thread() {
                tracing::debug!(%cause, "cannot start another thread");
            }
            self.filesystem.handle(&request);

            if self.waiting.load(Ordering::Relaxed) >= ENOUGH_WAITING
                && started.elapsed() >= MIN_LIFETIME
            {
                return Ok(());
            }
        }
    }

    fn report_failure(&self, error: io::Error) {
        // The first error ends the mount, so further ones are not needed.
        let _ = self.failures.try_send(error);
    }
}
