//! Tells whether an upstream that responds also serves downloads. It may be another edge that is offline, or answer
//! with server errors. This is only reported: the edge stays online, and uses no expired authorization.

use std::time::Duration;

use glimpse_base::ImageId;
use glimpse_client::header_text;
use glimpse_protocol::reports::status::Outlook;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{error::EdgeError, headers::OFFLINE};

/// For how long a failed request is reported. Its cause may have ended without another request.
const MEMORY: Duration = Duration::from_secs(55);

/// A request that reads an image's record or data.
#[derive(Clone, Copy)]
pub(super) struct ImageRead {
    image: ImageId,
    is_record: bool,
}

impl ImageRead {
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        let path = request.uri().path().strip_prefix("/v2/images/")?;
        let (id, rest) = path.split_once('/').unwrap_or((path, ""));
        let read = Self {
            image: id.parse().ok()?,
            is_record: rest.is_empty(),
        };
        request.method().is_safe().then_some(read)
    }
}

/// The reads that have failed since the last one that did not.
struct FailedReads {
    image: ImageId,
    /// False while all of them concern the data of one image, which may simply be damaged.
    is_general: bool,
    error: EdgeError,
    last_at: Instant,
}

/// What the latest responses of the upstream say about downloads.
#[derive(Default)]
pub(crate) struct Failures {
    health_check: Mutex<Option<String>>,
    reads: Mutex<Option<FailedReads>>,
}

impl Failures {
    pub(super) fn record_health_check<B>(&self, response: &Response<B>) {
        let offline = header_text(response.headers(), OFFLINE);
        // Each edge of a chain passes this header on.
        let cause = if let Some(seconds) = offline.and_then(|text| text.parse::<u64>().ok()) {
            Some(format!(
                "an edge further up the chain has been offline for {seconds} s, so only its earlier callers get \
                 images, and only cached ones"
            ))
        } else if response.status().is_server_error() {
            Some(format!(
                "the upstream's health check returned {}",
                response.status()
            ))
        } else {
            None
        };
        *self.health_check.lock() = cause;
    }

    pub(super) fn record_response<B>(&self, read: ImageRead, response: &Response<B>) {
        // The health check reports an offline edge, and also when it is back.
        if response.status().is_server_error() && !response.headers().contains_key(OFFLINE) {
            self.record_failure(read, EdgeError::UpstreamStatus(response.status()));
        } else {
            *self.reads.lock() = None;
        }
    }

    pub(super) fn record_failure(&self, read: ImageRead, error: EdgeError) {
        let mut reads = self.reads.lock();
        let earlier = reads.take();
        let follows_others = earlier.is_some_and(|earlier| {
            earlier.last_at.elapsed() < MEMORY
                && (earlier.is_general || earlier.image != read.image)
        });
        *reads = Some(FailedReads {
            image: read.image,
            is_general: read.is_record || follows_others,
            error,
            last_at: Instant::now(),
        });
    }

    /// Forgets the failures of an outage that has ended.
    pub(super) fn forget_reads(&self) {
        *self.reads.lock() = None;
    }

    /// Returns the outlook for downloads while the edge is online.
    pub(crate) fn outlook(&self) -> Outlook {
        if let Some(cause) = self.health_check.lock().clone() {
            return Outlook::Fail(cause);
        }
        match &*self.reads.lock() {
            Some(reads) if reads.last_at.elapsed() < MEMORY => {
                let error = &reads.error;
                if reads.is_general {
                    Outlook::Fail(format!("at the latest attempts, {error}"))
                } else {
                    Outlook::MayFail(format!("for the data of one image, {error}"))
                }
            }
            Some(_) | None => Outlook::Work,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_broken_image_only_warns_and_failures_expire() {
        let failures = Failures::default();
        for (image, level) in [(1, 1), (1, 1), (2, 2), (2, 2)] {
            let read = ImageRead {
                image: ImageId([image; 16]),
                is_record: false,
            };
            failures.record_failure(read, EdgeError::Timeout);
            assert_eq!(failures.outlook().level(), level);
        }
        tokio::time::advance(MEMORY).await;
        assert_eq!(failures.outlook().level(), 0);
    }
}
