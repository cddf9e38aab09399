//! Exports cached images as block devices for `[[edge.nbd]]`. Each listener logs in with its own credentials and is
//! authorized like any other client. An open image may be a guest's disk, so a Glimpse upstream is asked to hold it.

use std::{
    io,
    net::IpAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use glimpse_base::ImageId;
use glimpse_client::{
    hold::{Holder, OpenHold},
    transfer::{Attempts, TransferError},
};
use glimpse_config::NbdConfig;
use glimpse_http::serve::{self, SocketFile};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::OnceCell, time::Instant};

use crate::{
    Edge,
    account::{Account, AccountError, Session},
    authorization::Authorization,
    caller::Caller,
    data::{FetchMethod, Image, Reader},
    error::EdgeError,
    nbd::{Counters, Disk, DiskError, Listener, Server, split_range_by_chunk},
    upstream::{self, Priority},
};

/// Binds one NBD listener, and returns a future that serves it until the future is dropped.
pub(crate) async fn bind_nbd_listener(
    edge: &Arc<Edge>,
    config: &NbdConfig,
) -> io::Result<BoxFuture<'static, ()>> {
    let mode = edge.config.edge.socket_mode;
    let listener = match &config.socket {
        Some(path) => Listener::Unix(Box::new(SocketFile::bind(path, mode)?)),
        None => Listener::Tcp(TcpListener::bind(&config.listen).await?),
    };
    let metrics = &edge.metrics;
    let login = config.clone();
    let server = Server::<CachedDisk> {
        source: Arc::new(Exports {
            edge: Arc::clone(edge),
            account: Arc::new(Account::new(&edge.plane, "an NBD listener", move || {
                login.cloud().map_err(anyhow::Error::msg)
            })),
        }),
        image: config.image.parse().ok(),
        limits: edge.config.edge.nbd_limits.clone(),
        slow_client_timeout: edge.config.limits.slow_client_timeout,
        mappings: edge.cache.mappings().clone(),
        counters: Counters {
            connections: serve::Counters {
                open: metrics.nbd_connections.clone(),
                refused: metrics.nbd_refused_connections.clone(),
                ..serve::Counters::default()
            },
            requests: metrics.nbd_requests.clone(),
            errors: metrics.nbd_errors.clone(),
        },
    };
    Ok(serve_exports(server, listener))
}

/// Runs an NBD server. The future is boxed so that only this crate compiles it.
fn serve_exports(server: Server<CachedDisk>, listener: Listener) -> BoxFuture<'static, ()> {
    Box::pin(server.run(listener))
}

/// The source of one listener's disks.
struct Exports {
    edge: Arc<Edge>,
    account: Arc<Account>,
}

/// An image that an NBD client has opened.
struct CachedDisk {
    exports: Arc<Exports>,
    session: Mutex<Session>,
    /// The image's state from when the client opened it. If the image fails verification, this state stays marked as
    /// corrupt, so a client that may have read bad data gets nothing more.
    image: Arc<Image>,
    hold: OnceCell<OpenHold>,
    /// True while the upstream serves the image only with the hold.
    needs_hold: AtomicBool,
}

impl CachedDisk {
    /// Checks that the login may still read the image. This runs for every request, so that a revocation also affects
    /// open connections that have no hold. Failures other than a denial are retried for `edge.link.retry_timeout`,
    /// because a virtual machine does not retry a failed read.
    async fn authorize(&self, caller: &Arc<Caller>) -> Result<Authorization, EdgeError> {
        let edge = &self.exports.edge;
        let mut since = None;
        loop {
            match edge.authorizer.authorize(caller, self.image.id).await {
                Err(failure)
                    if !failure.is_denial()
                        && since.get_or_insert_with(Instant::now).elapsed()
                            < edge.config.edge.link.retry_timeout =>
                {
                    Box::pin(upstream::sleep_health_interval(&edge.config.edge)).await;
                }
                known => return known,
            }
        }
    }

    async fn open_reader(&self, caller: Arc<Caller>) -> Result<Reader, EdgeError> {
        let plane = &self.exports.edge.plane;
        if self.authorize(&caller).await?.image.tag != self.image.tag {
            return Err(EdgeError::InvalidResponse(
                "the image data has changed since the export was opened",
            ));
        }
        let reader = Reader::new(plane, &caller, Arc::clone(&self.image), Priority::Boot);
        reader.image.check_not_corrupt()?;
        // This wait has no time limit, because a virtual machine does not retry a failed read.
        if reader.delays_ranges() {
            Box::pin(reader.wait_for_verification(&self.exports.edge.authorizer)).await?;
        }
        Ok(reader)
    }

    async fn read_range(
        &self,
        caller: Arc<Caller>,
        range: Range<u64>,
    ) -> Result<Vec<Bytes>, EdgeError> {
        let reader = &self.open_reader(caller).await?;
        reader.image.touch();
        reader.record_image_use();
        reader.record_boot_read(range.clone());
        let retry_timeout = reader.plane.config.edge.link.retry_timeout;
        let piece = |(index, within): (u32, Range<usize>)| async move {
            let ready = reader.chunk_if_ready(index);
            // A chunk that is not ready can still count as a cache hit: it may be on disk and only need verifying.
            let was_cached = ready.is_some() || reader.is_cached(index);
            let chunk = match ready {
                Some(chunk) => chunk,
                None => Box::pin(reader.read_chunk_with_retries(index, retry_timeout)).await?,
            };
            reader.record_served_bytes(within.len(), was_cached);
            Ok::<_, EdgeError>(chunk.slice(within))
        };
        try_join_all(split_range_by_chunk(range).map(piece)).await
    }

    /// Asks for the hold once the upstream has the image's manifest, which may be long after the disk was opened.
    async fn ensure_hold(&self) {
        if !self.hold.initialized()
            && self.image.fetch_method() == FetchMethod::Chunks
            && let Some(data) = self.image.held_data()
        {
            let account = Arc::<Account>::clone(&self.exports.account);
            let take = || OpenHold::take(account, self.image.id, data);
            Box::pin(self.hold.get_or_init(take)).await;
        }
    }

    /// Returns the holder, if the upstream has granted a hold.
    fn holder(&self) -> Option<&Holder> {
        let holder = &self.hold.get()?.holder;
        holder.granted().is_some().then_some(&**holder)
    }

    /// Reads with the hold. Failures other than a refusal are retried for `retry_timeout`.
    async fn read_held_range(
        &self,
        holder: &Holder,
        range: Range<u64>,
        retry_timeout: Duration,
    ) -> Result<Vec<Bytes>, TransferError> {
        let plane = &self.exports.edge.plane;
        let caller = Arc::clone(&self.session.lock().caller);
        let reader = &Reader::new(plane, &caller, Arc::clone(&self.image), Priority::Boot);
        let piece = |(index, within): (u32, Range<usize>)| async move {
            let mut attempts = Attempts::new(retry_timeout);
            loop {
                match reader.read_held_chunk(holder, index).await {
                    Ok(chunk) => return Ok(chunk.slice(within)),
                    Err(failure) => attempts.wait_for_retry(failure).await?,
                }
            }
        };
        try_join_all(split_range_by_chunk(range).map(piece)).await
    }
}

impl Disk for CachedDisk {
    type Source = Exports;

    async fn open(exports: &Arc<Exports>, id: ImageId, client: IpAddr) -> Result<Self, DiskError> {
        let account = &exports.account;
        let session = Mutex::new(account.get_or_renew_session(client, None).await?);
        let authorizer = &exports.edge.authorizer;
        let authorize =
            |caller: Arc<Caller>| async move { authorizer.authorize(&caller, id).await };
        let image = account.run_with_relogin(&session, authorize).await?.image;

        let disk = Self {
            exports: Arc::clone(exports),
            session,
            image,
            hold: OnceCell::new(),
            needs_hold: false.into(),
        };
        disk.ensure_hold().await;
        Ok(disk)
    }

    fn size(&self) -> u64 {
        self.image.size()
    }

    async fn check(&self) -> Result<(), DiskError> {
        if self.holder().is_some() {
            return Ok(());
        }
        let authorize = |caller| self.open_reader(caller);
        let account = &self.exports.account;
        account.run_with_relogin(&self.session, authorize).await?;
        Ok(())
    }

    fn is_zero(&self, index: u32) -> bool {
        self.image.is_zero_chunk(index)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, DiskError> {
        let mut failure = None;
        if !self.needs_hold.load(Ordering::Relaxed) {
            let read = |caller| self.read_range(caller, range.clone());
            let account = &self.exports.account;
            match account.run_with_relogin(&self.session, read).await {
                Ok(pieces) => {
                    self.ensure_hold().await;
                    return Ok(pieces);
                }
                Err(cause) => failure = Some(DiskError::from(cause)),
            }
        }
        let Some(holder) = self.holder() else {
            return Err(failure.unwrap_or(DiskError::Denied("the image is not held".to_owned())));
        };

        // A read that has failed for another reason than a denial has already used up its time.
        let retry_timeout = match failure {
            Some(DiskError::Failed(_)) => Duration::ZERO,
            Some(DiskError::Denied(_)) | None => self.exports.edge.config.edge.link.retry_timeout,
        };
        let read = Box::pin(self.read_held_range(holder, range, retry_timeout)).await;
        self.needs_hold.store(read.is_ok(), Ordering::Relaxed);
        read.map_err(|cause| match (failure, cause) {
            (Some(failure), _) => failure,
            (None, TransferError::Refused(cause)) => DiskError::Denied(cause),
            (None, TransferError::Cut(cause)) => DiskError::Failed(cause),
        })
    }
}

impl From<AccountError> for DiskError {
    fn from(failure: AccountError) -> Self {
        match &failure {
            AccountError::Edge(cause) if cause.is_denial() => Self::Denied(cause.to_string()),
            AccountError::Edge(_) | AccountError::Login => Self::Failed(failure.to_string()),
        }
    }
}
