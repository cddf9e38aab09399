//! Logs why a request was refused or has failed, if the operator could not learn that otherwise: the response leaves the
//! cause out, or the fault is the server's and only the caller has seen the message.
//!
//! Clients can provoke such errors at will, so the rate is limited. Each route and status has its own limit, so that a
//! flood of one error does not hide the others.

use std::{
    collections::HashMap,
    sync::LazyLock,
    time::{Duration, Instant},
};

use http::StatusCode;
use parking_lot::Mutex;

use crate::{access::AccessLogEntry, error::HttpError};

/// The log target, on edges too. The manual of release 0.3.0 names it for the causes of refusals.
const TARGET: &str = "glimpse_api";

/// A route and status logs at most [`MAX_CAUSES`] causes in this time, and each of them once.
const INTERVAL: Duration = Duration::from_secs(10);
const MAX_CAUSES: usize = 8;
/// A cause can quote a client's input.
const MAX_CAUSE_BYTES: usize = 1024;

/// The keys are bounded, because routes and statuses come from the code.
static LOGGED: LazyLock<Mutex<HashMap<(&'static str, StatusCode), LoggedCauses>>> =
    LazyLock::new(Mutex::default);

/// The causes that a route and status has logged in the current interval.
#[derive(Default)]
struct LoggedCauses {
    since: Option<Instant>,
    causes: Vec<String>,
}

impl LoggedCauses {
    /// Returns whether to log `cause`, and if so remembers it.
    fn admit(&mut self, cause: &str, now: Instant) -> bool {
        if self
            .since
            .is_none_or(|since| now.saturating_duration_since(since) >= INTERVAL)
        {
            self.since = Some(now);
            self.causes.clear();
        }
        if self.causes.len() >= MAX_CAUSES || self.causes.iter().any(|logged| logged == cause) {
            return false;
        }
        self.causes.push(cause.to_owned());
        true
    }
}

/// Logs the cause of an error response. What is not logged at the level `info` is logged at `debug`.
pub fn log_failure(entry: &AccessLogEntry, error: &HttpError) {
    let has_hidden_cause = !error.cause.is_empty();
    let cause = if has_hidden_cause {
        &error.cause
    } else {
        &error.message
    };
    let cause = &cause[..cause.floor_char_boundary(MAX_CAUSE_BYTES)];

    let is_due = (has_hidden_cause || error.status.is_server_error())
        && !cause.is_empty()
        && LOGGED
            .lock()
            .entry((entry.route, error.status))
            .or_default()
            .admit(cause, Instant::now());

    // The level of an event must be a constant.
    let caller = entry.caller.as_deref();
    macro_rules! log {
        ($level:ident) => {
            tracing::$level!(target: TARGET, {
                request.id = entry.id.to_str().unwrap_or_default(),
                http.route = entry.route,
                user.id = caller.and_then(|caller| caller.user_id()),
                project.id = caller.and_then(|caller| caller.project_id()),
                roles = caller.map(|caller| caller.roles()),
                http.status = error.status.as_u16(),
                cause
            }, "a request was refused or has failed")
        };
    }
    if is_due {
        log!(info);
    } else {
        log!(debug);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interval_admits_a_few_causes_once() {
        let (mut logged, now) = (LoggedCauses::default(), Instant::now());
        assert!(logged.admit("first", now));
        assert!(!logged.admit("first", now));

        let admitted = (0..100).filter(|number| logged.admit(&number.to_string(), now));
        assert_eq!(admitted.count(), MAX_CAUSES - 1);
        assert!(logged.admit("first", now + INTERVAL));
    }
}
