//! Remembers the logins that Keystone has refused, because it can lock a user after a few wrong passwords in a row.
//!
//! There is one list for the process, so that it outlives clients that are created for each attempt. A login with
//! another password is another entry, so a corrected file takes effect at once.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde_json::Value;

/// The longest wait before a refused login is repeated. It must end, because the cause may be fixed in Keystone. By then,
/// any node with the right password renews a token of the default lifetime, which resets Keystone's count of failures.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// Tells the operator how to end the wait.
pub const ADVICE: &str =
    "correct the password file, or correct the account in Keystone and reload Glimpse";

/// The first wait for a login that has worked, and whose refusal may therefore pass. Each further one is four times as
/// long.
const FIRST_WAIT: Duration = Duration::from_secs(15);

/// The number of logins that are remembered. The one that was sent longest ago is forgotten first.
const MAX_LOGINS: usize = 1024;

static LOGINS: Mutex<Vec<LastAttempt>> = Mutex::new(Vec::new());

struct LastAttempt {
    id: LoginId,
    retry_at: Instant,
    /// Zero if the login succeeded.
    wait: Duration,
}

fn last_attempts() -> MutexGuard<'static, Vec<LastAttempt>> {
    LOGINS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the wait after a refusal, given the wait after the attempt before it.
fn next_wait(before: Option<Duration>) -> Duration {
    before.map_or(MAX_WAIT, |wait| (wait * 4).clamp(FIRST_WAIT, MAX_WAIT))
}

/// Identifies a login by its server, credentials and scope.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LoginId(u64);

impl LoginId {
    /// Identifies the login that sends the body `request` to the Keystone at `url`.
    pub fn new(url: &str, request: &Value) -> Self {
        let mut hasher = DefaultHasher::new();
        (url, request.to_string()).hash(&mut hasher);
        Self(hasher.finish())
    }

    /// Returns true if this login must not be sent now.
    pub fn is_refused(self) -> bool {
        last_attempts()
            .iter()
            .any(|it| it.id == self && Instant::now() < it.retry_at)
    }

    /// Records the HTTP status of Keystone's response. Only 401 counts towards a lockout.
    pub fn record_status(self, status: u16) {
        let is_accepted = (200..300).contains(&status);
        // Concurrent attempts count as one.
        if !is_accepted && (status != 401 || self.is_refused()) {
            return;
        }

        let mut attempts = last_attempts();
        let index = attempts.iter().position(|it| it.id == self);
        let before = index.map(|index| attempts.remove(index).wait);
        if attempts.len() >= MAX_LOGINS {
            attempts.remove(0);
        }
        let wait = if is_accepted {
            Duration::ZERO
        } else {
            next_wait(before)
        };
        attempts.push(LastAttempt {
            id: self,
            retry_at: Instant::now() + wait,
            wait,
        });
    }
}

/// Allows one more attempt of every refused login.
pub fn clear() {
    for attempt in last_attempts().iter_mut() {
        attempt.retry_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_login_that_has_worked_is_retried_early() {
        let id = LoginId::new("keystone", &Value::Null);
        for (status, seconds) in [
            (401, 3600),
            (401, 3600),
            (201, 0),
            (500, 0),
            (401, 15),
            (401, 60),
        ] {
            clear();
            id.record_status(status);
            assert_eq!(last_attempts()[0].wait.as_secs(), seconds);
            assert_eq!(id.is_refused(), seconds > 0);
        }
    }
}
