//! Retries the requests of one lazy image for as long as their failure may pass, because a guest does not retry a
//! failed read. A denial is returned only for a token that is new: an upstream may treat an expired token as anonymous,
//! and then responds as if the image did not exist.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_edge::{account::AccountError, caller::Caller, error::EdgeError};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::error::LazyError;
use crate::cache::{LOCALHOST, Nova};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long after a login its token is taken to be valid.
const NEW_TOKEN_AGE: Duration = Duration::from_secs(60);

/// The same after a 401. It is short because a token can be revoked at any time.
const NEW_TOKEN_AGE_AFTER_401: Duration = Duration::from_secs(5);

/// The token with which one lazy image is fetched.
pub(super) struct ImageLogin {
    nova: Arc<Nova>,
    id: ImageId,
    /// Each image has its own `Caller`, which holds that image's continuation token.
    caller: Mutex<Arc<Caller>>,
    /// When the token was issued, if that is known. The lock is held while the token is replaced.
    issued_at: tokio::sync::Mutex<Option<Instant>>,
    /// When a login last failed.
    failed_at: Mutex<Option<Instant>>,
    needs_continuation: AtomicBool,
    /// True from a logged failure to the next success, so that an outage is logged once.
    is_failing: AtomicBool,
}

impl ImageLogin {
    /// Takes the token of the account's latest login. If the login fails, starts without a token, which is enough for
    /// the chunks in the cache.
    pub(super) async fn new(nova: &Arc<Nova>, id: ImageId) -> Self {
        let caller = match nova.account.get_or_renew_session(LOCALHOST, None).await {
            Ok(session) => session.caller,
            Err(_) => nova.plane.identify_caller(&HeaderMap::new(), LOCALHOST),
        };
        Self {
            nova: Arc::clone(nova),
            id,
            caller: Mutex::new(caller),
            issued_at: tokio::sync::Mutex::default(),
            failed_at: Mutex::default(),
            needs_continuation: true.into(),
            is_failing: false.into(),
        }
    }

    pub(super) fn caller(&self) -> Arc<Caller> {
        Arc::clone(&self.caller.lock())
    }

    /// Returns true once for each token: a continuation token should then be requested with it.
    pub(super) fn take_needs_continuation(&self) -> bool {
        self.needs_continuation.swap(false, Ordering::Relaxed)
    }

    /// Runs `work` until it succeeds, finds bad data, or is denied and the edge can get no better token.
    pub(super) async fn retry_transient_failures<T, F: Future<Output = Result<T, AccountError>>>(
        &self,
        work: impl Fn(Arc<Caller>) -> F,
    ) -> Result<T, LazyError> {
        loop {
            let caller = self.caller();
            let failure = match work(Arc::clone(&caller)).await {
                Ok(done) => {
                    self.is_failing.store(false, Ordering::Relaxed);
                    return Ok(done);
                }
                Err(failure) => failure,
            };
            match &failure {
                AccountError::Edge(cause @ EdgeError::Mismatch(_)) => {
                    return Err(LazyError::BadData(cause.to_string()));
                }
                AccountError::Edge(cause) if cause.is_denial() => {
                    if Box::pin(self.replace_token(&caller, cause)).await == Ok(true) {
                        continue;
                    }
                    return Err(LazyError::Denied(cause.clone()));
                }
                AccountError::Edge(cause) if is_permanent_failure(cause) => {
                    return Err(LazyError::Denied(cause.clone()));
                }
                AccountError::Edge(_) | AccountError::Login => {}
            }
            if !self.is_failing.swap(true, Ordering::Relaxed) {
                tracing::warn!(image.id = %self.id, cause = %failure, "cannot fetch a lazy image; its reads wait");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Replaces the token of `refused`, unless another task has done so. Returns false if another token would get the
    /// same `denial`.
    async fn replace_token(
        &self,
        refused: &Arc<Caller>,
        denial: &EdgeError,
    ) -> Result<bool, AccountError> {
        let requested_at = Instant::now();
        let mut issued_at = self.issued_at.lock().await;
        if !Arc::ptr_eq(refused, &self.caller()) {
            return Ok(true);
        }
        let max_age = if *denial == EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED) {
            NEW_TOKEN_AGE_AFTER_401
        } else {
            NEW_TOKEN_AGE
        };
        if issued_at.is_some_and(|at| at.elapsed() < max_age) {
            return Ok(false);
        }
        // Each login takes a pause, so the reads that have queued behind a failed one must not all repeat it.
        if *self.failed_at.lock() >= Some(requested_at) {
            return Ok(false);
        }

        let note_failure = |_: &AccountError| *self.failed_at.lock() = Some(Instant::now());
        let account = &self.nova.account;
        let mut session = account
            .get_or_renew_session(LOCALHOST, None)
            .await
            .inspect_err(note_failure)?;
        let needs_login = session.caller.key == refused.key;
        if needs_login {
            session = account
                .get_or_renew_session(LOCALHOST, Some(&session))
                .await
                .inspect_err(note_failure)?;
        }
        *issued_at = needs_login.then(Instant::now);
        *self.caller.lock() = session.caller;
        self.needs_continuation.store(true, Ordering::Relaxed);
        Ok(true)
    }
}

/// Returns true if the edge cannot expect to get an image's data after this failure.
pub(super) fn is_permanent_failure(failure: &EdgeError) -> bool {
    (failure.is_permanent() && *failure != EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED))
        || *failure == EdgeError::UpstreamStatus(StatusCode::NO_CONTENT)
}
