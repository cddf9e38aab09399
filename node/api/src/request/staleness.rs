//! Stale reads. With `Cache-Control: max-stale=SECONDS` (RFC 9111 5.2.1.2), a node responds from its local state, even
//! without quorum, and `Age` gives an upper bound on how stale that state is. A caller that has lost access to an image
//! can still get it from a partitioned node for up to SECONDS, so `limits.max_staleness` caps that value.

use std::time::Duration;

use axum::response::Response;
use glimpse_registry::{Registry, View};
use http::{HeaderMap, header};
use tokio::time::Instant;

use crate::{ApiResult, state::ApiState};

/// The last time at which a response's data is known to have been current, or `None` if the request did not allow a
/// stale read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Age(Option<Instant>);

impl Age {
    /// Adds the `Age` header to the response if the request allowed a stale read.
    pub(crate) fn add_header(self, mut response: Response) -> Response {
        if let Self(Some(since)) = self {
            let seconds = since.elapsed().as_millis().div_ceil(1000);
            let seconds = u64::try_from(seconds).unwrap_or(u64::MAX);
            response.headers_mut().insert(header::AGE, seconds.into());
        }
        response
    }
}

/// Returns a registry view that includes every write acknowledged by any node, or a slightly stale view if the request
/// allows it.
pub(crate) async fn read_registry_honoring_max_stale(
    app: &ApiState,
    headers: &HeaderMap,
) -> ApiResult<(View, Age)> {
    match parse_capped_max_stale(headers, app.config.limits.max_staleness) {
        None => Ok((app.registry.read().await?, Age::default())),
        Some(max_age) => read_registry_within_age(&app.registry, max_age).await,
    }
}

/// Returns a registry view that is stale by no more than `max_age`.
pub(crate) async fn read_registry_within_age(
    registry: &Registry,
    max_age: Duration,
) -> ApiResult<(View, Age)> {
    let (view, since) = registry.read_within(max_age).await?;
    Ok((view, Age(Some(since))))
}

/// Returns the staleness that the request allows, capped at `max_age`. `max-stale` without a value would mean any age,
/// and is ignored.
pub(crate) fn parse_capped_max_stale(headers: &HeaderMap, max_age: Duration) -> Option<Duration> {
    let values = headers.get_all(header::CACHE_CONTROL).iter();
    let mut directives = values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    directives.find_map(|directive| {
        let (name, seconds) = directive.split_once('=')?;
        let is_max_stale = name.trim().eq_ignore_ascii_case("max-stale");
        let seconds = seconds.trim().trim_matches('"').parse().ok()?;
        let age = Duration::from_secs(seconds).min(max_age);
        (is_max_stale && !age.is_zero()).then_some(age)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_stale_requires_positive_seconds() {
        for (value, expected) in [
            ("max-stale=5", Some(5)),
            ("no-transform, Max-Stale = \"10\"", Some(10)),
            ("max-stale=0", None),
            ("max-stale", None),
            ("max-stale=-1", None),
            ("max-stale=soon", None),
            ("max-age=5", None),
            ("max-stale=99999999999", Some(60)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::CACHE_CONTROL, value.parse().unwrap());
            let within = |most| parse_capped_max_stale(&headers, Duration::from_secs(most));
            assert_eq!(within(60), expected.map(Duration::from_secs), "{value}");
            assert_eq!(within(0), None);
        }
    }
}
