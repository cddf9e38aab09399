//! Sources that have asked to be left alone for a while (`Retry-After` in seconds, RFC 9110 10.2.3).

use std::{collections::VecDeque, time::Duration};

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
        let seconds = fields::integer(answer.headers(), &header::RETRY_AFTER);
        let (429 | 503, Some(seconds)) = (answer.status().as_u16(), seconds) else {
            return;
        };
        let (now, mut pauses) = (Instant::now(), self.0.lock());
        pauses.retain(|(of, end)| of != url && *end > now);
        if pauses.len() == MOST {
            pauses.pop_front();
        }
        let pause = Duration::from_secs(seconds).min(longest);
        pauses.push_back((url.clone(), now + pause));
    }

    /// When it may be asked again; `None`: now.
    pub(super) fn end(&self, url: &Url) -> Option<Instant> {
        let pauses = self.0.lock();
        let (_, end) = pauses.iter().find(|(of, _)| of == url)?;
        (*end > Instant::now()).then_some(*end)
    }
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
