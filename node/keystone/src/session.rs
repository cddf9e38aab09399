//! Holds the token of one account, and logs in again before it expires and after a server has rejected it.
//!
//! Only one login runs at a time. Callers that have a usable token do not wait for another caller's login, and those
//! that must wait share its result. The owner of a session supplies the login, with its own transport and errors.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use http::HeaderValue;
use parking_lot::Mutex;

/// A token is renewed when less than a fifth of its lifetime remains. It must outlast a download from Swift, which
/// checks it again for each segment.
const RENEWAL_DIVISOR: u32 = 5;

/// A token is not used in the last twentieth of its lifetime or its last 15 seconds, whichever is shorter, because it
/// must stay valid for a whole call.
const EXPIRY_MARGIN_DIVISOR: u32 = 20;
const MAX_EXPIRY_MARGIN: Duration = Duration::from_secs(15);

/// While the old token works, a failed renewal is followed by a pause of this many times its duration. A server that
/// hangs then delays only a few requests.
const RENEWAL_PAUSE_FACTOR: u32 = 10;

/// The pause after a renewal that failed at once, unless the old token is about to expire.
const MIN_RENEWAL_PAUSE: Duration = Duration::from_secs(10);

/// The result of a successful login.
pub struct IssuedToken<T = ()> {
    /// The value for `X-Auth-Token`.
    pub value: HeaderValue,
    /// The token's whole lifetime. With `None`, it is used until a server rejects it.
    pub lifetime: Option<Duration>,
    /// Whatever else the login returned, such as the service catalog.
    pub details: T,
    /// Wall-clock time, because it also advances while the machine is suspended.
    received_at: SystemTime,
    is_rejected: AtomicBool,
}

impl<T> IssuedToken<T> {
    /// Wraps a token that has just been received, and keeps its value out of logs.
    pub fn new(mut value: HeaderValue, lifetime: Option<Duration>, details: T) -> Self {
        value.set_sensitive(true);
        Self {
            value,
            lifetime,
            details,
            received_at: SystemTime::now(),
            is_rejected: AtomicBool::new(false),
        }
    }

    /// Records that a server has responded to this token with 401, so that [`Session::token`] replaces it.
    pub fn reject(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    fn remaining(&self, lifetime: Duration) -> Duration {
        // Distrust the token if the clock was set back, which would make it look newer than it is.
        lifetime.saturating_sub(self.received_at.elapsed().unwrap_or(lifetime))
    }

    fn is_usable(&self) -> bool {
        !self.is_rejected.load(Ordering::Relaxed)
            && self.lifetime.is_none_or(|lifetime| {
                self.remaining(lifetime) > (lifetime / EXPIRY_MARGIN_DIVISOR).min(MAX_EXPIRY_MARGIN)
            })
    }

    fn needs_renewal(&self) -> bool {
        self.lifetime
            .is_some_and(|lifetime| self.remaining(lifetime) < lifetime / RENEWAL_DIVISOR)
    }
}

struct FailedLogin<E> {
    error: E,
    ended_at: Instant,
    duration: Duration,
}

/// The token of one account. `T` holds the details of a login, and `E` is its error.
pub struct Session<T, E> {
    latest: Mutex<Option<Arc<IssuedToken<T>>>>,
    /// The latest login, if it failed. The lock is held during a login.
    failure: tokio::sync::Mutex<Option<FailedLogin<E>>>,
    pause_after: fn(&E) -> Duration,
}

impl<T, E: Clone> Default for Session<T, E> {
    fn default() -> Self {
        Self::with_pause(|_| Duration::ZERO)
    }
}

impl<T, E: Clone> Session<T, E> {
    /// Creates a session that repeats the error of a failed login, without trying another, for as long as `pause_after`
    /// says. This is for the errors that [`crate::refusals`] does not remember.
    pub fn with_pause(pause_after: fn(&E) -> Duration) -> Self {
        Self {
            latest: Mutex::new(None),
            failure: tokio::sync::Mutex::new(None),
            pause_after,
        }
    }

    /// Returns the token of the latest successful login, even if it has expired or was rejected.
    pub fn latest(&self) -> Option<Arc<IssuedToken<T>>> {
        self.latest.lock().clone()
    }

    /// Returns the latest token, unless it is about to expire or was rejected.
    pub fn usable(&self) -> Option<Arc<IssuedToken<T>>> {
        self.latest().filter(|token| token.is_usable())
    }

    /// Replaces the token with one from a login that the caller has made itself.
    pub fn set(&self, token: IssuedToken<T>) -> Arc<IssuedToken<T>> {
        let token = Arc::new(token);
        *self.latest.lock() = Some(Arc::clone(&token));
        token
    }

    /// Returns a usable token, and calls `log_in` if there is none or it is due for renewal. If a renewal fails, returns
    /// the old token for as long as that is usable.
    pub async fn token<F>(&self, log_in: impl FnOnce() -> F) -> Result<Arc<IssuedToken<T>>, E>
    where
        F: Future<Output = Result<IssuedToken<T>, E>>,
    {
        let requested_at = Instant::now();
        let mut failure = match self.usable() {
            Some(token) if !token.needs_renewal() => return Ok(token),
            Some(token) => match self.failure.try_lock() {
                Ok(guard) => guard,
                Err(_) => return Ok(token),
            },
            None => self.failure.lock().await,
        };

        // Another caller may have logged in, or failed to, in the meantime.
        let old = self.usable();
        if let Some(token) = &old
            && !token.needs_renewal()
        {
            return Ok(Arc::clone(token));
        }
        if let Some(failed) = &*failure {
            let mut pause = (self.pause_after)(&failed.error);
            if let Some(token) = &old {
                let left = token
                    .lifetime
                    .map_or(Duration::ZERO, |all| token.remaining(all));
                let least = (left / RENEWAL_PAUSE_FACTOR).min(MIN_RENEWAL_PAUSE);
                pause = pause.max(least).max(failed.duration * RENEWAL_PAUSE_FACTOR);
            }
            if failed.ended_at + pause > requested_at {
                return old.ok_or_else(|| failed.error.clone());
            }
        }

        let began_at = Instant::now();
        // A login is rare, and its large future would otherwise be part of every request's.
        match Box::pin(log_in()).await {
            Ok(token) => {
                *failure = None;
                Ok(self.set(token))
            }
            Err(error) => {
                *failure = Some(FailedLogin {
                    error: error.clone(),
                    ended_at: Instant::now(),
                    duration: began_at.elapsed(),
                });
                self.usable().ok_or(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    type Outcome = Result<IssuedToken, &'static str>;

    /// Returns a 100-minute token that is `minutes` old.
    fn token(value: &'static str, minutes: u64) -> IssuedToken {
        let lifetime = Some(Duration::from_secs(100 * 60));
        let mut token = IssuedToken::new(HeaderValue::from_static(value), lifetime, ());
        token.received_at -= Duration::from_secs(minutes * 60);
        token
    }

    fn session_with_token(minutes: u64) -> Session<(), &'static str> {
        let session = Session::default();
        session.set(token("old", minutes));
        session
    }

    async fn succeed() -> Outcome {
        Ok(token("new", 0))
    }

    async fn fail() -> Outcome {
        Err("down")
    }

    #[tokio::test]
    async fn token_is_renewed_near_its_end() {
        for (minutes, expected) in [(75, "old"), (85, "new"), (101, "new")] {
            let session = session_with_token(minutes);
            assert_eq!(session.token(succeed).await.unwrap().value, expected);
        }
    }

    #[tokio::test]
    async fn failed_renewal_keeps_valid_token() {
        let session = session_with_token(85);
        let old = session.token(fail).await.unwrap();
        assert_eq!(old.value, "old");
        old.reject();
        assert!(session.token(fail).await.is_err());
        assert!(session_with_token(101).token(fail).await.is_err());
    }

    #[tokio::test]
    async fn renewal_that_fails_at_once_is_not_repeated_at_once() {
        let session = session_with_token(85);
        session.token(fail).await.unwrap();
        session.failure.lock().await.as_mut().unwrap().ended_at -= MIN_RENEWAL_PAUSE / 2;
        assert_eq!(session.token(succeed).await.unwrap().value, "old");

        session.failure.lock().await.as_mut().unwrap().ended_at -= MIN_RENEWAL_PAUSE;
        assert_eq!(session.token(succeed).await.unwrap().value, "new");
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_login() {
        for is_up in [false, true] {
            let session = Session::<(), &str>::default();
            let logins = &Cell::new(0);
            let log_in = move || async move {
                logins.set(logins.get() + 1);
                tokio::time::sleep(Duration::from_millis(5)).await;
                if is_up { succeed().await } else { fail().await }
            };
            let (first, second) = tokio::join!(session.token(log_in), session.token(log_in));
            assert_eq!((first.is_ok(), second.is_ok()), (is_up, is_up));
            assert_eq!(logins.get(), 1);
        }
    }

    #[tokio::test]
    async fn failed_login_is_not_repeated_during_its_pause() {
        for (session, is_repeated) in [
            (Session::<(), &str>::default(), true),
            (Session::with_pause(|_| Duration::from_secs(3600)), false),
        ] {
            assert!(session.token(fail).await.is_err());
            assert_eq!(session.token(succeed).await.is_ok(), is_repeated);
        }
    }
}
