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

/// How long a refused login is not repeated. The wait must end, because the cause may be fixed in Keystone. Meanwhile,
/// any node with the right password renews a token of the default lifetime, which resets Keystone's count of failures.
const RETRY_AFTER: Duration = Duration::from_secs(3600);

/// Tells the operator how to end the wait.
pub const ADVICE: &str =
    "correct the password file, or correct the account in Keystone and reload Glimpse";

/// The refusals within [`RETRY_AFTER`]: at most one for each configured account and password.
static REFUSED: Mutex<Vec<(LoginId, Instant)>> = Mutex::new(Vec::new());

fn recent_refusals() -> MutexGuard<'static, Vec<(LoginId, Instant)>> {
    let mut refused = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
    refused.retain(|(_, at)| at.elapsed() < RETRY_AFTER);
    refused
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
        recent_refusals().iter().any(|(id, _)| *id == self)
    }

    /// Records the HTTP status of Keystone's response. Only 401 counts towards a lockout.
    pub fn record_status(self, status: u16) {
        if status == 401 && !self.is_refused() {
            recent_refusals().push((self, Instant::now()));
        }
    }
}

/// Allows one more attempt of every refused login.
pub fn clear() {
    recent_refusals().clear();
}
