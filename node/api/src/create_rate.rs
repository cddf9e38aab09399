//! Limits the rate at which each project can create images (OSSN-0057, OSSN-0076). A flood of records slows down
//! listings for everyone long before any storage quota is reached.
//!
//! Each project has a token bucket, represented by the time at which it will be full again.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_auth::Context;
use glimpse_config::Limits;
use glimpse_http::error::ApiError;
use http::StatusCode;
use parking_lot::Mutex;

use crate::state::ApiState;

/// Maximum number of partly drained buckets to track. Beyond this an arbitrary bucket is dropped, which refills it.
const MAX_BUCKETS: usize = 16 << 10;

/// The per-project token buckets that limit the image creation rate.
#[derive(Debug, Default)]
pub struct CreateRateLimiter(Mutex<HashMap<String, Instant>>);

impl CreateRateLimiter {
    /// Takes a token from the bucket of the caller's project, or fails with 429. Admins and services are exempt,
    /// because they act for many projects at once.
    pub(crate) fn check(app: &ApiState, context: &Context) -> Result<(), ApiError> {
        if context.is_admin || context.roles.iter().any(|role| role == "service") {
            return Ok(());
        }
        let project = context.project_id.as_deref().unwrap_or_default();
        let taken = app
            .creates
            .take(project, &app.config.limits, Instant::now());
        taken.map_err(|wait| {
            app.metrics.http_refused_creates.inc();
            let seconds = wait.as_secs_f64().ceil() as u32;
            ApiError {
                retry_after: Some(seconds),
                ..ApiError::new(
                    StatusCode::TOO_MANY_REQUESTS,
                    format!("This project makes images too fast: try again in {seconds} seconds."),
                )
            }
        })
    }

    /// Takes a token, or returns the time until one is available.
    fn take(&self, project: &str, limits: &Limits, now: Instant) -> Result<(), Duration> {
        let Some(interval) = Duration::from_secs(60).checked_div(limits.create_rate) else {
            return Ok(());
        };
        let empty = now + interval.saturating_mul(limits.create_burst);
        let mut buckets = self.0.lock();
        let known = buckets.get(project).copied();
        // If a configuration reload shrank the bucket, treat it as empty rather than overdrawn.
        let full_at = known.unwrap_or(now).clamp(now, empty) + interval;
        if full_at > empty {
            return Err(full_at - empty);
        }
        if known.is_none() && buckets.len() >= MAX_BUCKETS {
            buckets.retain(|_, full_at| *full_at > now);
            let any = buckets.keys().next().cloned();
            if let Some(any) = any.filter(|_| buckets.len() >= MAX_BUCKETS) {
                buckets.remove(&any);
            }
        }
        buckets.insert(project.to_owned(), full_at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(create_rate: u32, create_burst: u32) -> Limits {
        Limits {
            create_rate,
            create_burst,
            ..Limits::default()
        }
    }

    #[test]
    fn a_burst_passes_then_one_for_each_interval_and_a_rest_fills_the_bucket_again() {
        let (rate, limits, now) = (CreateRateLimiter::default(), limits(6, 3), Instant::now());
        let second = Duration::from_secs(1);
        let count = |at| {
            (0..10)
                .filter(|_| rate.take("p", &limits, at).is_ok())
                .count()
        };
        assert_eq!(count(now), 3);
        assert_eq!(rate.take("p", &limits, now), Err(10 * second));
        assert_eq!(rate.take("q", &limits, now), Ok(()));
        assert_eq!(rate.take("p", &limits, now + 9 * second), Err(second));
        assert_eq!(count(now + 10 * second), 1);
        assert_eq!(count(now + 1000 * second), 3);
    }

    #[test]
    fn a_higher_rate_holds_at_once_and_no_rate_is_none() {
        let (rate, now) = (CreateRateLimiter::default(), Instant::now());
        for _ in 0..10 {
            assert_eq!(rate.take("p", &limits(1, 10), now), Ok(()));
        }
        let wait = rate.take("p", &limits(60, 10), now);
        assert_eq!(wait, Err(Duration::from_secs(1)));
        assert_eq!(rate.take("p", &limits(0, 10), now), Ok(()));
    }

    #[test]
    fn so_many_projects_are_remembered_and_no_more() {
        let (rate, limits, now) = (CreateRateLimiter::default(), limits(1, 1), Instant::now());
        for number in 0..MAX_BUCKETS + 10 {
            assert_eq!(rate.take(&number.to_string(), &limits, now), Ok(()));
        }
        assert_eq!(rate.0.lock().len(), MAX_BUCKETS);
    }
}
