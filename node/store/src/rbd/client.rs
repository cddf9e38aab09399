//! An async wrapper around the connection to a Ceph cluster.
//!
//! The connection is made on demand. It is replaced when the cluster rejects it or times out, which is also how a new
//! key from the keyring takes effect. Blocking calls run on a limited number of threads, so a hanging cluster ties up
//! only those.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use glimpse_config::sections::rbd::Config;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::{OnceCell, Semaphore};

use super::{
    ffi::{Ceph, Image, Pool},
    read::{self, Reader},
    space::Measurements,
};
use crate::{
    Result, StoreError,
    blocking_limiter::BlockingLimiter,
    remote::{Settings, ttl_cache::TtlCache},
};

/// Minimum time before a connection, or a failed attempt to connect, is replaced. Each connection starts about a dozen
/// threads.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a connection attempt, and when it finished.
type ConnectAttempt = OnceCell<(Result<Arc<Session>>, Instant)>;

pub(super) struct Client {
    pub(super) config: Config,
    pub(super) settings: Settings,
    /// Allows one free-space query at a time, so that unresponsive Ceph monitors block only one thread.
    pub(super) measuring: Arc<Semaphore>,
    /// Allows one task at a time to free the images in the trash.
    pub(super) emptying_trash: Arc<Semaphore>,
    pub(super) measurements: Measurements,
    limiter: BlockingLimiter,
    connected: Mutex<Arc<ConnectAttempt>>,
    /// The cluster's ID, set by the first connection.
    fsid: OnceLock<String>,
}

/// One connection to the cluster.
pub(super) struct Session {
    pub(super) fsid: String,
    pub(super) readers: TtlCache<OnceCell<Arc<Reader>>>,
    pool: Arc<Pool>,
    limiter: BlockingLimiter,
    timeout: Duration,
    /// Set once this connection has to be replaced.
    pub(super) failed: OnceLock<()>,
}

impl Client {
    pub(super) fn new(config: Config, settings: Settings) -> Self {
        Self {
            limiter: BlockingLimiter::new(settings.threads, None),
            emptying_trash: Arc::new(Semaphore::new(1)),
            config,
            settings,
            measuring: Arc::new(Semaphore::new(1)),
            measurements: Measurements::default(),
            connected: Mutex::default(),
            fsid: OnceLock::new(),
        }
    }

    pub(super) fn fsid(&self) -> Option<&str> {
        self.fsid.get().map(String::as_str)
    }

    pub(super) async fn get_or_connect(self: &Arc<Self>) -> Result<Arc<Session>> {
        let connected = {
            let mut connected = self.connected.lock();
            match connected.get() {
                Some((Ok(session), _)) if session.failed.get().is_none() => {
                    return Ok(Arc::clone(session));
                }
                Some((_, since)) if since.elapsed() >= MIN_RECONNECT_INTERVAL => {
                    *connected = Arc::default()
                }
                Some(_) | None => {}
            }
            Arc::clone(&connected)
        };
        let client = Arc::clone(self);
        // Connect in a separate task, so that if the first caller is cancelled, the next does not start a second
        // connection.
        let connecting = glimpse_base::concurrency::spawn(async move {
            let connect = async || {
                let limiter = client.limiter.clone();
                let session = limiter.run(move || Ok(client.connect())).await;
                (session.flatten().map(Arc::new), Instant::now())
            };
            connected.get_or_init(connect).await.0.clone()
        });
        connecting.await.map_err(StoreError::unavailable)?
    }

    /// Connects to the cluster and opens the pool. Blocks.
    fn connect(&self) -> Result<Session> {
        let missing =
            || StoreError::unavailable("librbd.so.1 of Ceph 15 or later is not installed");
        let timeout = self.settings.timeout;
        let seconds = timeout.as_secs().max(1).to_string();
        let options = [
            (c"client_mount_timeout", seconds.as_str()),
            (c"rados_mon_op_timeout", &seconds),
            (c"rados_osd_op_timeout", &seconds),
            // Disable librbd's cache, because the node has its own and a completed write must be durable.
            (c"rbd_cache", "false"),
            (c"rbd_non_blocking_aio", "true"),
            // Removing an image with clones of format 2 leaves it in the trash, marked for removal with its last clone.
            (c"rbd_move_parent_to_trash_on_remove", "true"),
            // Keep Ceph's messages out of standard error, which carries the node's log. They go to Ceph's `log_file`.
            (c"log_to_stderr", "false"),
            (c"err_to_stderr", "false"),
        ];

        // Never return `NotFound` here, because callers would take it to mean that an image is missing.
        let connect_error = |(step, error): (&str, io::Error)| {
            let reason = format!("{step}: {error}");
            if error.kind() == io::ErrorKind::PermissionDenied {
                StoreError::Denied(reason)
            } else {
                StoreError::unavailable(reason)
            }
        };

        let pool = Pool::connect(Ceph::load().ok_or_else(missing)?, &self.config, &options);
        let pool = Arc::new(pool.map_err(connect_error)?);

        let fsid = pool.fsid().map_err(StoreError::unavailable)?;
        if *self.fsid.get_or_init(|| fsid.clone()) != fsid {
            return Err(StoreError::unavailable(
                "ceph_conf now points to a different Ceph cluster than at startup",
            ));
        }
        Ok(Session {
            fsid,
            readers: TtlCache::new(read::OPEN_IMAGE_TTL),
            pool,
            limiter: self.limiter.clone(),
            timeout,
            failed: OnceLock::new(),
        })
    }
}

impl Session {
    /// Runs blocking work on a thread. Once started, the work runs to completion even if the caller is cancelled.
    pub(super) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Pool>) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let session = Arc::clone(self);
        let work = move || {
            Ok(work(&session.pool)
                .map_err(|error| session.convert_error_and_flag_reconnect(&error)))
        };
        self.limiter.run(work).await?
    }

    /// Awaits an asynchronous librbd call, with the store's timeout.
    pub(super) async fn await_with_timeout<T>(
        &self,
        call: impl Future<Output = io::Result<T>>,
    ) -> Result<T> {
        let result = tokio::time::timeout(self.timeout, call).await;
        let result = result.unwrap_or_else(|_| Err(Errno::TIMEDOUT.into()));
        result.map_err(|error| self.convert_error_and_flag_reconnect(&error))
    }

    fn convert_error_and_flag_reconnect(&self, error: &io::Error) -> StoreError {
        match Errno::from_io_error(error) {
            Some(Errno::BUSY) => return StoreError::InUse,
            // These errors require a new connection. `ESHUTDOWN` means that the cluster has blocklisted this client.
            Some(Errno::ACCESS | Errno::PERM | Errno::TIMEDOUT | Errno::SHUTDOWN) => {
                let _ = self.failed.set(());
            }
            _ => {}
        }
        StoreError::from_io(error)
    }
}

/// An open image owned by async code. Closing blocks, so dropping this closes the image on another thread.
pub(super) struct AsyncImage(Option<Image>);

impl AsyncImage {
    pub(super) fn new(image: Image) -> Self {
        Self(Some(image))
    }

    /// Closes the image on the current thread. Blocks.
    pub(super) fn close(mut self) {
        self.0 = None;
    }
}

impl std::ops::Deref for AsyncImage {
    type Target = Image;

    #[expect(
        clippy::expect_used,
        reason = "the image is removed only when this wrapper is closed or dropped"
    )]
    fn deref(&self) -> &Image {
        self.0.as_ref().expect("it is open")
    }
}

impl Drop for AsyncImage {
    fn drop(&mut self) {
        if let Some(image) = self.0.take() {
            // Close on a dedicated thread, so that a hanging cluster cannot tie up the runtime's blocking threads,
            // which other stores need. If it cannot be spawned, the image is closed here.
            let thread = std::thread::Builder::new().name("rbd-close".into());
            drop(thread.spawn(move || drop(image)));
        }
    }
}
