//! Sources that have asked to be left alone for a while (`Retry-After`, RFC 9110 10.2.3).

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use http::header;
use parking_lot::Mutex;
use reqwest::{Response, Url};
use tokio::time::Instant;

use crate::http::fields;

/// Pauses that are kept. No key: one that is forgotten costs a request that comes too soon.
const MOST: usize = 64;

/// By URL, the oldest first. Not by host: what one user's object answers must not hold up those of others.
#[derive(Default)]
pub(super) struct Pauses(Mutex<VecDeque<(Url, Instant)>>);

impl Pauses {
    /// Takes note of what an answer asks for, up to `longest`.
    pub(super) fn heed(&self, url: &Url, answer: &Response, longest: Duration) {
        let Some(asked) = retry_after(answer) else {
            return;
        };
        let (now, mut pauses) = (Instant::now(), self.0.lock());
        pauses.retain(|(of, end)| of != url && *end > now);
        if pauses.len() == MOST {
            pauses.pop_front();
        }
        pauses.push_back((url.clone(), now + asked.min(longest)));
    }

    /// When it may be asked again; `None`: now.
    pub(super) fn end(&self, url: &Url) -> Option<Instant> {
        let pauses = self.0.lock();
        let (_, end) = pauses.iter().find(|(of, _)| of == url)?;
        (*end > Instant::now()).then_some(*end)
    }
}

/// Returns the wait that a 429 or 503 asks for, in seconds or by a date.
pub(super) fn retry_after(response: &Response) -> Option<Duration> {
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
    // The server's own clock is used where it is known.
    let now = date(header::DATE).unwrap_or_else(SystemTime::now);
    Some(
        date(header::RETRY_AFTER)?
            .duration_since(now)
            .unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_bounded_and_holds_for_its_url_alone() {
        let [url, other] = ["http://a/1", "http://a/2"].map(|url| Url::parse(url).unwrap());
        for (status, asked, seconds) in [
            (503, "2", Some(2)),
            (429, "999999999999", Some(5)),
            (503, "Fri, 31 Dec 2999 23:59:59 GMT", Some(5)),
            (503, "soon", None),
            (200, "2", None),
        ] {
            let answer = http::Response::builder().status(status);
            let answer = answer.header(header::RETRY_AFTER, asked).body("").unwrap();
            let pauses = Pauses::default();
            pauses.heed(&url, &answer.into(), Duration::from_secs(5));
            let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
            assert_eq!((pauses.end(&url), pauses.end(&other)), (end, None));
        }
    }
}
