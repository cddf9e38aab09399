//! Remembers the sources that have asked for a delay before the next request (`Retry-After`, RFC 9110 10.2.3).

use std::time::{Duration, SystemTime};

use http::header;
use moka::{policy::EvictionPolicy, sync::Cache};
use reqwest::{Response, Url};
use tokio::time::Instant;

use crate::fields;

/// Maximum number of URLs whose `Retry-After` delay is remembered. Forgetting a delay only causes one early request.
const MAX_ENTRIES: u64 = 64;

/// The time until which each URL must not be requested, because of `Retry-After`. The key is the URL and not the host,
/// because the response for one user's file must not delay other users' files on the same host.
pub(super) struct RetryAfterTable(Cache<Url, Instant>);

impl Default for RetryAfterTable {
    fn default() -> Self {
        // Use LRU, because the default eviction policy could refuse a new delay in order to keep expired ones.
        let cache = Cache::builder().eviction_policy(EvictionPolicy::lru());
        Self(cache.max_capacity(MAX_ENTRIES).build())
    }
}

impl RetryAfterTable {
    /// Records the delay that a response asks for with `Retry-After`, capped at `max_delay`.
    pub(super) fn record_delay(&self, url: &Url, response: &Response, max_delay: Duration) {
        if let Some(delay) = parse_retry_after(response) {
            let end = Instant::now() + delay.min(max_delay);
            self.0.insert(url.clone(), end);
        }
    }

    /// Returns the time at which `url` may be requested again, or `None` if it may be requested now.
    pub(super) fn retry_at(&self, url: &Url) -> Option<Instant> {
        self.0.get(url).filter(|end| *end > Instant::now())
    }
}

/// Returns the delay that a 429 or 503 response asks for. `Retry-After` may be a number of seconds or a date.
pub(super) fn parse_retry_after(response: &Response) -> Option<Duration> {
    if !matches!(response.status().as_u16(), 429 | 503) {
        return None;
    }
    let headers = response.headers();
    if let Some(seconds) = fields::integer(headers, &header::RETRY_AFTER) {
        return Some(Duration::from_secs(seconds));
    }
    let date = |name: header::HeaderName| {
        httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()
    };
    // Compare with the server's own clock if the response has a `Date`.
    let now = date(header::DATE).unwrap_or_else(SystemTime::now);
    let delay = date(header::RETRY_AFTER)?.duration_since(now);
    Some(delay.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retry_delay_is_bounded_per_url() {
        let [url, other] = ["http://a/1", "http://a/2"].map(|url| Url::parse(url).unwrap());
        for (status, asked, seconds) in [
            (503, "2", Some(2)),
            (429, "999999999999", Some(5)),
            (503, "Tue, 31 Dec 2999 23:59:59 GMT", Some(5)),
            (503, "soon", None),
            (200, "2", None),
        ] {
            let answer = http::Response::builder().status(status);
            let answer = answer.header(header::RETRY_AFTER, asked).body("").unwrap();
            let pauses = RetryAfterTable::default();
            pauses.record_delay(&url, &answer.into(), Duration::from_secs(5));
            let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
            assert_eq!(
                (pauses.retry_at(&url), pauses.retry_at(&other)),
                (end, None)
            );
        }
    }
}
