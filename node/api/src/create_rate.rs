//! Limits the rate at which each project can create images (OSSN-0057, OSSN-0076). A flood of records slows down
//! listings for everyone long before any storage quota is reached.
//!
//! Each project has a token bucket, represented by the time at which it will be full again.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_auth::Context;
use glimpse_config::Limits;
use http::StatusCode;
use moka::{policy::EvictionPolicy, sync::Cache};
use parking_lot::Mutex;

use crate::{ApiError, ApiResult, metrics::ApiMetrics, state::ApiState};

/// Maximum number of projects whose token bucket is tracked. Beyond this, the least recently used bucket is dropped,
/// and its project starts again with a full one.
const MAX_BUCKETS: u64 = 16 << 10;

/// The per-project token buckets that limit the image creation rate.
#[derive(Debug)]
pub(crate) struct CreateRateLimiter {
    buckets: Cache<String, Arc<Mutex<Instant>>>,
}

impl Default for CreateRateLimiter {
    fn default() -> Self {
        let buckets = Cache::builder().max_capacity(MAX_BUCKETS);
        Self {
            buckets: buckets.eviction_policy(EvictionPolicy::lru()).build(),
        }
    }
}

impl CreateRateLimiter {
    /// Takes a token from the bucket of the caller's project, or fails with 429. Admins and services are exempt,
    /// because they act for many projects at once.
    pub(crate) fn check_create_rate(app: &ApiState, context: &Context) -> ApiResult<()> {
        if context.is_admin || context.roles.iter().any(|role| role == "service") {
            return Ok(());
        }
        let project = context.project_id.as_deref().unwrap_or_default();
        let taken = app
            .creates
            .take_token(project, &app.config.limits, Instant::now());
        taken.map_err(|wait| {
            app.metrics.group::<ApiMetrics>().http_refused_creates.inc();
            let seconds = wait.as_secs_f64().ceil() as u32;
            let mut error = ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                format!(
                    "This project has exceeded its image creation rate limit. Retry in \
                     {seconds} seconds."
                ),
            );
            error.retry_after = Some(seconds);
            error
        })
    }

    /// Takes a token, or returns the time until one is available.
    fn take_token(&self, project: &str, limits: &Limits, now: Instant) -> Result<(), Duration> {
        let Some(interval) = Duration::from_secs(60).checked_div(limits.create_rate) else {
            return Ok(());
        };
        let empty = now + interval.saturating_mul(limits.create_burst);
        let full_bucket = || Arc::new(Mutex::new(now));
        let bucket = self.buckets.get_with_by_ref(project, full_bucket);
        let mut stored = bucket.lock();
        // If a configuration reload shrank the bucket, treat it as empty rather than overdrawn.
        let full_at = Instant::clamp(*stored, now, empty) + interval;
        if full_at > empty {
            return Err(full_at - empty);
        }
        *stored = full_at;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate_limits(create_rate: u32, create_burst: u32) -> Limits {
        Limits {
            create_rate,
            create_burst,
            ..Limits::default()
        }
    }

    #[test]
    fn bucket_refills_after_burst() {
        let rate = CreateRateLimiter::default();
        let limits = rate_limits(6, 3);
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let count = |at| {
            let mut taken = 0;
            for _ in 0..10 {
                if rate.take_token("p", &limits, at).is_ok() {
                    taken += 1;
                }
            }
            taken
        };
        assert_eq!(count(now), 3);
        assert_eq!(rate.take_token("p", &limits, now), Err(10 * second));
        assert_eq!(rate.take_token("q", &limits, now), Ok(()));
        assert_eq!(rate.take_token("p", &limits, now + 9 * second), Err(second));
        assert_eq!(count(now + 10 * second), 1);
        assert_eq!(count(now + 1000 * second), 3);
    }

    #[test]
    fn rate_limit_changes_apply_immediately() {
        let rate = CreateRateLimiter::default();
        let now = Instant::now();
        for _ in 0..10 {
            assert_eq!(rate.take_token("p", &rate_limits(1, 10), now), Ok(()));
        }
        let wait = rate.take_token("p", &rate_limits(60, 10), now);
        assert_eq!(wait, Err(Duration::from_secs(1)));
        assert_eq!(rate.take_token("p", &rate_limits(0, 10), now), Ok(()));
    }

    #[test]
    fn rate_limiter_bucket_count_is_bounded() {
        let rate = CreateRateLimiter::default();
        let limits = rate_limits(1, 1);
        let now = Instant::now();
        for number in 0..MAX_BUCKETS + 10 {
            assert_eq!(rate.take_token(&number.to_string(), &limits, now), Ok(()));
        }
        rate.buckets.run_pending_tasks();
        assert_eq!(rate.buckets.entry_count(), MAX_BUCKETS);
    }
}
