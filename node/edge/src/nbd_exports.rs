//! Exports cached images as block devices for `[[edge.nbd]]`. Each listener logs in with its own credentials and is
//! authorized like any other client.

use std::{io, net::IpAddr, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use glimpse_base::ImageId;
use glimpse_config::NbdConfig;
use glimpse_http::serve::{self, SocketFile};
use parking_lot::Mutex;
use tokio::{net::TcpListener, time::Instant};

use crate::{
    Edge,
    account::{Account, AccountError, Session},
    authorization::Authorization,
    caller::Caller,
    data::{Image, Reader},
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
            account: Account::new(&edge.plane, "an NBD listener", move || {
                login.cloud().map_err(anyhow::Error::msg)
            }),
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
    account: Account,
}

/// An image that an NBD client has opened.
struct CachedDisk {
    exports: Arc<Exports>,
    session: Mutex<Session>,
    /// The image's state from when the client opened it. If the image fails verification, this state stays marked as
    /// corrupt, so a client that may have read bad data gets nothing more.
    image: Arc<Image>,
}

impl CachedDisk {
    /// Checks that the client may still read the image. This runs for every request, so that a revocation also affects
    /// open connections. Failures other than a denial are retried for `edge.link.retry_timeout`, because a virtual
    /// machine does not retry a failed read.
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
        reader.wait_until_servable().await?;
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
}

impl Disk for CachedDisk {
    type Source = Exports;

    async fn open(exports: &Arc<Exports>, id: ImageId, client: IpAddr) -> Result<Self, DiskError> {
        let account = &exports.account;
        let session = Mutex::new(account.get_or_renew_session(client, None).await?);
        let authorizer = &exports.edge.authorizer;
        let authorize =
            |caller: Arc<Caller>| async move { authorizer.authorize(&caller, id).await };
        let granted = account.run_with_relogin(&session, authorize).await?;
        Ok(Self {
            exports: Arc::clone(exports),
            session,
            image: granted.image,
        })
    }

    fn size(&self) -> u64 {
        self.image.size()
    }

    async fn check(&self) -> Result<(), DiskError> {
        let authorize = |caller| self.open_reader(caller);
        let account = &self.exports.account;
        account.run_with_relogin(&self.session, authorize).await?;
        Ok(())
    }

    fn is_zero(&self, index: u32) -> bool {
        self.image.is_zero_chunk(index)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, DiskError> {
        let read = |caller| self.read_range(caller, range.clone());
        let account = &self.exports.account;
        Ok(account.run_with_relogin(&self.session, read).await?)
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
