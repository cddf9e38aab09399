//! The holder's side of [`glimpse_protocol::hold`], for lazy images, NBD exports and mounted files alike.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::{
    ImageId, Timestamp,
    clock::{Clock as _, SystemClock},
    concurrency::{spawn, spawn_blocking},
};
use glimpse_cache::{ChunkName, chunk_len};
use glimpse_protocol::{
    batch,
    hold::{self, HeldData, HoldGrant},
};
use http::{HeaderValue, Method};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{OnceCell, RwLock, oneshot},
    time::{sleep, timeout},
};

use crate::transfer::TransferError;

/// The bounds for the time between two renewals.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// How soon a failed renewal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

const RELEASE_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_factor(1.5)
    .with_max_delay(MAX_RENEWAL_INTERVAL)
    .without_max_times();

/// How long a command that is about to exit waits for its releases.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many of the last chunks stay in memory. Held chunks enter no cache, but consecutive reads need the same ones.
const MAX_RECENT_CHUNKS: usize = 8;

/// Each [`OpenHold`] has a read lock until it is released.
static UNRELEASED: RwLock<()> = RwLock::const_new(());

/// A request that concerns a hold.
pub struct HoldRequest {
    /// The HTTP method.
    pub method: Method,
    /// The path and the query.
    pub path: String,
    /// The value of the header [`hold::HEADER`].
    pub token: HeaderValue,
}

impl HoldRequest {
    /// Returns true if the request needs a login. The others must also work while the login fails.
    pub fn needs_login(&self) -> bool {
        self.method == Method::POST
    }
}

/// The connection to an Image API.
pub trait HoldServer: Send + Sync {
    /// Returns the body of a successful response, which is at most one chunk's frame.
    fn send_hold_request(
        &self,
        request: HoldRequest,
    ) -> BoxFuture<'_, Result<Bytes, TransferError>>;
}

/// A hold that has been granted. It does not implement `Debug`, because the token is secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Hold {
    token: String,
    /// When the hold expires, by this host's clock.
    until: Timestamp,
    /// This holder has chosen the token, so nobody else relies on it.
    #[serde(default)]
    is_own: bool,
    /// The data is on a web server, which the hold does not bind.
    #[serde(skip)]
    pub is_external: bool,
    /// The server renews the hold only while the login's project may download the image.
    #[serde(skip)]
    pub needs_access: bool,
}

impl Hold {
    /// Returns how long the hold is still valid.
    pub fn remaining(&self) -> Duration {
        self.until.since(now())
    }

    /// Returns the time after which to renew the hold.
    pub fn renewal_delay(&self) -> Duration {
        (self.remaining() / 4).clamp(MIN_RENEWAL_INTERVAL, MAX_RENEWAL_INTERVAL)
    }

    /// Returns true if both have the same token.
    pub fn is_same(&self, other: &Self) -> bool {
        self.token == other.token
    }

    /// Lets the server remove the data. Keeps trying until the hold expires anyway.
    pub async fn release(&self, server: &dyn HoldServer, id: ImageId) {
        if !self.is_own {
            return;
        }

        let mut delays = RELEASE_BACKOFF.build();
        loop {
            // A node confirms every release with an empty response, so any other comes from something in between.
            let response = send(server, Method::DELETE, id, "/lease", &self.token).await;
            if response.is_ok_and(|body| body.is_empty()) || self.remaining().is_zero() {
                return;
            }
            sleep(delays.next().unwrap_or(MAX_RENEWAL_INTERVAL)).await;
        }
    }
}

fn now() -> Timestamp {
    Timestamp(0).plus(SystemClock::default().wall())
}

async fn send(
    server: &dyn HoldServer,
    method: Method,
    id: ImageId,
    rest: &str,
    token: &str,
) -> Result<Bytes, TransferError> {
    let mut token = HeaderValue::try_from(token).map_err(|_| invalid("a hold"))?;
    token.set_sensitive(true);
    let request = HoldRequest {
        method,
        path: format!("/v2/images/{id}/glimpse/v1/hold{rest}"),
        token,
    };
    server.send_hold_request(request).await
}

/// A proxy may send any body with any status, so a wrong one is no refusal.
fn invalid(expected: &str) -> TransferError {
    TransferError::Cut(format!("the response is not {expected}"))
}

/// Takes and renews the hold on one image, and reads with it.
pub struct Holder {
    server: Arc<dyn HoldServer>,
    id: ImageId,
    data: HeldData,
    /// The token that this holder asks for. It stays the same, so that a repeated request makes no second hold.
    own_token: String,
    granted: Mutex<Option<Hold>>,
    recent_chunks: Mutex<VecDeque<(u32, Arc<OnceCell<Bytes>>)>>,
}

impl Holder {
    /// Creates a holder that continues with the `saved` hold of an earlier run, if there is one.
    pub fn new(
        server: Arc<dyn HoldServer>,
        id: ImageId,
        data: HeldData,
        saved: Option<Hold>,
    ) -> Self {
        let own = saved.as_ref().filter(|hold| hold.is_own);
        Self {
            server,
            id,
            data,
            own_token: own.map_or_else(hold::new_token, |hold| hold.token.clone()),
            granted: Mutex::new(saved),
            recent_chunks: Mutex::default(),
        }
    }

    /// Returns the latest hold that was granted. It may have ended since.
    pub fn granted(&self) -> Option<Hold> {
        self.granted.lock().clone()
    }

    /// Renews the hold. Takes it if there is none yet, or if the server no longer knows it.
    pub async fn renew(&self) -> Result<Hold, TransferError> {
        if let Some(hold) = self.granted() {
            match self.request(Method::PUT, "/lease", &hold.token).await {
                Err(TransferError::Refused(_)) => {}
                renewed => return renewed,
            }
        }
        self.take().await
    }

    async fn take(&self) -> Result<Hold, TransferError> {
        let query = format!("?{}", self.data.to_query());
        self.request(Method::POST, &query, &self.own_token).await
    }

    async fn request(
        &self,
        method: Method,
        rest: &str,
        token: &str,
    ) -> Result<Hold, TransferError> {
        let body = send(&*self.server, method, self.id, rest, token).await?;
        let grant: HoldGrant = serde_json::from_slice(&body).map_err(|_| invalid("a hold"))?;
        let hold = Hold {
            is_own: grant.token == self.own_token,
            token: grant.token,
            until: now().plus(Duration::from_secs(grant.expires_in)),
            is_external: grant.is_external,
            needs_access: grant.needs_access,
        };
        *self.granted.lock() = Some(hold.clone());
        Ok(hold)
    }

    /// Returns the chunk at `index`, once it matches `digest`.
    pub async fn read_chunk(&self, index: u32, digest: ChunkName) -> Result<Bytes, TransferError> {
        let place = self.place_for_chunk(index);
        let fetch = || self.fetch_chunk(index, digest);
        place.get_or_try_init(fetch).await.cloned()
    }

    /// Returns the place that the reads of one chunk share.
    fn place_for_chunk(&self, index: u32) -> Arc<OnceCell<Bytes>> {
        let mut chunks = self.recent_chunks.lock();
        if let Some((_, place)) = chunks.iter().find(|(recent, _)| *recent == index) {
            return Arc::clone(place);
        }
        let place = Arc::default();
        chunks.push_front((index, Arc::clone(&place)));
        chunks.truncate(MAX_RECENT_CHUNKS);
        place
    }

    async fn fetch_chunk(&self, index: u32, digest: ChunkName) -> Result<Bytes, TransferError> {
        let rest = &format!("/chunks?at={index}");
        let fetch = |hold: Hold| async move {
            send(&*self.server, Method::GET, self.id, rest, &hold.token).await
        };
        let no_hold = || TransferError::refused("the image is not held");
        let frame = match fetch(self.granted().ok_or_else(no_hold)?).await {
            // The server may have been restored from a backup that lacks the hold.
            Err(TransferError::Refused(_)) => fetch(self.take().await?).await?,
            fetched => fetched?,
        };

        let len = chunk_len(self.data.0.length, index);
        let verified = spawn_blocking(move || {
            let chunk = batch::decode(&frame, index, len).ok()?;
            (ChunkName::of([&chunk]) == digest).then_some(chunk)
        });
        let chunk = verified.await.ok().flatten();
        chunk.ok_or_else(|| invalid("the requested chunk"))
    }

    /// Frees the memory of the last chunks.
    pub fn forget_chunks(&self) {
        self.recent_chunks.lock().clear();
    }
}

/// A hold that is renewed until this value is dropped, and then released.
pub struct OpenHold {
    /// Reads with the hold.
    pub holder: Arc<Holder>,
    _open: oneshot::Sender<()>,
}

impl OpenHold {
    /// Asks for the hold. If that fails, the image can still be read for as long as its access lasts, and the request is
    /// repeated in the background.
    pub async fn take(server: Arc<dyn HoldServer>, id: ImageId, data: HeldData) -> Self {
        let holder = Arc::new(Holder::new(server, id, data, None));
        let (open, closed) = oneshot::channel();
        let (done, first_attempt) = oneshot::channel();
        spawn(hold_until_closed(Arc::clone(&holder), done, closed));
        drop(first_attempt.await);
        Self {
            holder,
            _open: open,
        }
    }
}

/// Drops `first_attempt` after the first request. No request is abandoned, because it could leave a hold behind.
async fn hold_until_closed(
    holder: Arc<Holder>,
    first_attempt: oneshot::Sender<()>,
    mut closed: oneshot::Receiver<()>,
) {
    let _unreleased = UNRELEASED.read().await;
    let mut renewed = holder.renew().await;
    drop(first_attempt);
    loop {
        let delay = renewed.map_or(RETRY_INTERVAL, |hold| hold.renewal_delay());
        if timeout(delay, &mut closed).await.is_ok() {
            break;
        }
        renewed = holder.renew().await;
    }
    if let Some(hold) = holder.granted() {
        hold.release(&*holder.server, holder.id).await;
    }
}

/// Waits a few seconds at most until all dropped [`OpenHold`]s are released. Call it before the process exits.
pub async fn wait_for_releases() {
    drop(timeout(EXIT_TIMEOUT, UNRELEASED.write()).await);
}
