//! Remembers the logins that Keystone has refused, because it can lock a user after a few wrong passwords in a row.
//! Other credentials lock nobody, and wait only long enough to spare Keystone a login for each request.
//!
//! There is one list for the process, so that it outlives clients that are created for each attempt. A login with
//! another password is another entry, so a corrected file takes effect at once.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

/// The longest wait before a refused password is repeated. It must end, because the cause may be fixed in Keystone. By
/// then, any node with the right password renews a token of the default lifetime, which resets Keystone's count of
/// failures.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// Tells the operator how to end the wait.
pub const ADVICE: &str =
    "correct the password file, or correct the account in Keystone and reload Glimpse";

/// The first wait for a password that has worked, and whose refusal may therefore pass. Each further one is four times
/// as long.
const FIRST_WAIT: Duration = Duration::from_secs(15);

/// The wait before the only early retry of a password that has never worked. Only a successful login resets Keystone's
/// count of failures, so their number matters and not their pace. Two stay below a limit of three.
const FIRST_WAIT_FOR_NEW_PASSWORD: Duration = Duration::from_secs(60);

/// The first and the longest wait for an application credential or a token.
const FIRST_WAIT_WITHOUT_LOCKOUT: Duration = Duration::from_secs(2);
const MAX_WAIT_WITHOUT_LOCKOUT: Duration = Duration::from_secs(15);

/// The number of logins that are remembered. The one that was sent longest ago is forgotten first.
const MAX_LOGINS: usize = 1024;

static LOGINS: Mutex<Vec<LastAttempt>> = Mutex::new(Vec::new());

struct LastAttempt {
    id: LoginId,
    retry_at: Instant,
    /// Zero if the login succeeded.
    wait: Duration,
    /// Whether Keystone has ever accepted the credentials.
    has_worked: bool,
}

fn last_attempts() -> MutexGuard<'static, Vec<LastAttempt>> {
    LOGINS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn hash(url: &str, value: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    (url, value.to_string()).hash(&mut hasher);
    hasher.finish()
}

/// Identifies a login by its server, credentials and scope.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LoginId {
    request: u64,
    /// The server and the credentials, without the scope.
    credentials: u64,
    can_lock_user: bool,
}

impl LoginId {
    /// Identifies the login that sends the body `request` to the Keystone at `url`.
    pub fn new(url: &str, request: &Value) -> Self {
        let identity = request.pointer("/auth/identity").unwrap_or(request);
        let has_no_password = identity["methods"] == json!(["application_credential"])
            || identity["methods"] == json!(["token"]);
        Self {
            request: hash(url, request),
            credentials: hash(url, identity),
            can_lock_user: !has_no_password,
        }
    }

    /// Returns the wait after a refusal of this login, given the attempts before it.
    fn next_wait(self, attempts: &[LastAttempt]) -> Duration {
        let before = attempts.iter().find(|attempt| attempt.id == self);
        let longer = before.map_or(Duration::ZERO, |attempt| attempt.wait * 4);
        if !self.can_lock_user {
            return longer.clamp(FIRST_WAIT_WITHOUT_LOCKOUT, MAX_WAIT_WITHOUT_LOCKOUT);
        }

        if self.has_worked(attempts) {
            longer.clamp(FIRST_WAIT, MAX_WAIT)
        } else if attempts
            .iter()
            .any(|attempt| attempt.id.credentials == self.credentials)
        {
            MAX_WAIT
        } else {
            FIRST_WAIT_FOR_NEW_PASSWORD
        }
    }

    /// Returns true if the credentials have worked. If that was with another scope, this one probably lacks only a role.
    fn has_worked(self, attempts: &[LastAttempt]) -> bool {
        attempts
            .iter()
            .any(|attempt| attempt.id.credentials == self.credentials && attempt.has_worked)
    }

    /// Returns true if this login must not be sent now.
    pub fn is_refused(self) -> bool {
        last_attempts()
            .iter()
            .any(|attempt| attempt.id == self && Instant::now() < attempt.retry_at)
    }

    /// Returns true if Keystone refused the latest attempt, even if the wait after it has ended.
    pub fn was_refused(self) -> bool {
        last_attempts()
            .iter()
            .any(|attempt| attempt.id == self && !attempt.wait.is_zero())
    }

    /// Records the HTTP status of Keystone's response. Only 401 counts towards a lockout.
    pub fn record_status(self, status: u16) {
        let is_accepted = (200..300).contains(&status);
        // Concurrent attempts count as one.
        if !is_accepted && (status != 401 || self.is_refused()) {
            return;
        }

        let mut attempts = last_attempts();
        let wait = if is_accepted {
            Duration::ZERO
        } else {
            self.next_wait(&attempts)
        };
        let has_worked = is_accepted || self.has_worked(&attempts);
        attempts.retain(|attempt| attempt.id != self);
        if attempts.len() >= MAX_LOGINS {
            attempts.remove(0);
        }
        attempts.push(LastAttempt {
            id: self,
            retry_at: Instant::now() + wait,
            wait,
            has_worked,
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
    use crate::login::{Identity, LoginScope, Reference};

    /// Refuses `id` several times, and returns the waits in seconds. Does not use the list of the process.
    fn waits(id: LoginId, accepted: Option<LoginId>) -> [u64; 3] {
        let retry_at = Instant::now();
        let mut attempts = Vec::from_iter(accepted.map(|id| LastAttempt {
            id,
            retry_at,
            wait: Duration::ZERO,
            has_worked: true,
        }));
        std::array::from_fn(|_| {
            let wait = id.next_wait(&attempts);
            let has_worked = id.has_worked(&attempts);
            attempts.insert(
                0,
                LastAttempt {
                    id,
                    retry_at,
                    wait,
                    has_worked,
                },
            );
            wait.as_secs()
        })
    }

    #[test]
    fn credentials_that_lock_no_user_wait_only_seconds() {
        for identity in [
            Identity::Credential("c", "s"),
            Identity::NamedCredential(Reference::Id("u"), "c", "s"),
            Identity::Token("t"),
        ] {
            let id = LoginId::new("keystone", &identity.request(None));
            assert_eq!(waits(id, None), [2, 8, 15]);
        }
    }

    #[test]
    fn password_that_works_with_another_scope_is_retried_early() {
        let login = |password, scope| {
            let request = Identity::Password(Reference::Id("u"), password).request(scope);
            LoginId::new("keystone", &request)
        };
        let system = login("right", Some(LoginScope::System));
        assert_eq!(waits(system, None), [60, 3600, 3600]);
        assert_eq!(waits(system, Some(login("other", None))), [60, 3600, 3600]);
        assert_eq!(waits(system, Some(login("right", None))), [15, 60, 240]);
    }

    #[test]
    fn login_that_has_never_worked_is_retried_early_only_once() {
        let id = LoginId::new("keystone", &Value::Null);
        for (status, seconds) in [
            (401, 60),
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
