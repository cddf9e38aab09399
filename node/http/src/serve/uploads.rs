//! Tracks the uploads that a process receives, so that a shutdown can wait for those that make progress.
//!
//! A client can repeat a download, but often not an upload: Nova and Cinder cannot send a disk again from its start.
//! Progress is measured for all uploads together, so one that pauses is not cut while the process waits for another.

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use glimpse_config::{Config, Limits};
use glimpse_protocol::delta;
use http::{Method, Request, header};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::{
    task,
    time::{Instant, sleep},
};

/// The value of an empty `limits.upload_shutdown_timeout`, unless `limits.drain_timeout` was lowered.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a shutdown checks whether the uploads have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between log messages while a shutdown waits for uploads.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The media types of image data.
const UPLOAD_TYPES: [&str; 3] = [
    "application/octet-stream",
    "application/partial-upload",
    delta::MEDIA_TYPE,
];

/// The uploads that a process is receiving. Clones share their state.
#[derive(Clone, Default)]
pub struct RunningUploads(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The task in which each upload began, which is that of its connection.
    tasks: Vec<Option<task::Id>>,
    /// When an upload last began or received data.
    last_progress: Option<Instant>,
    shutdown: Option<Shutdown>,
}

#[derive(Clone, Copy)]
struct Shutdown {
    /// The time without progress after which the wait ends.
    max_pause: Duration,
    /// When the wait ends despite progress.
    deadline: Instant,
}

impl RunningUploads {
    /// Counts an upload until the returned guard is dropped. Until then, reading the returned body counts as progress.
    pub fn track(&self, body: Body) -> (Body, Arc<UploadGuard>) {
        let task = task::try_id();
        let mut state = self.0.lock();
        state.tasks.push(task);
        state.last_progress = Some(Instant::now());

        let uploads = self.clone();
        let guard = Arc::new(UploadGuard { uploads, task });
        let body = TrackedBody {
            body,
            guard: Arc::downgrade(&guard),
        };
        (Body::new(body), guard)
    }

    /// Begins the time that uploads have to finish. Without this call, a shutdown does not wait for them.
    pub fn begin_shutdown(&self, config: &Config) {
        self.0.lock().shutdown = Some(Shutdown {
            max_pause: config.limits.drain_timeout,
            deadline: Instant::now() + shutdown_timeout(config),
        });
    }

    /// Returns true after [`Self::begin_shutdown`].
    pub fn is_shutting_down(&self) -> bool {
        self.0.lock().shutdown.is_some()
    }

    /// Returns the number of running uploads.
    pub fn count(&self) -> usize {
        self.0.lock().tasks.len()
    }

    /// Returns when an upload last made progress, or `None` if none is running.
    pub fn last_progress(&self) -> Option<Instant> {
        let state = self.0.lock();
        state.last_progress.filter(|_| !state.tasks.is_empty())
    }

    /// Returns how much longer the shutdown waits for uploads if no more data arrives.
    pub fn time_left(&self) -> Duration {
        let state = self.0.lock();
        let Some((shutdown, progress)) = state.shutdown.zip(state.last_progress) else {
            return Duration::ZERO;
        };
        let end = shutdown.deadline.min(progress + shutdown.max_pause);
        end.saturating_duration_since(Instant::now())
    }

    /// Waits during a shutdown until the uploads have ended, have stalled or have no time left, and logs the wait.
    pub async fn wait_until_finished(&self) {
        let Some(Shutdown { deadline, .. }) = self.0.lock().shutdown else {
            return;
        };
        let mut next_message = Instant::now();
        while self.count() > 0 && !self.time_left().is_zero() {
            let now = Instant::now();
            if now >= next_message {
                next_message = now + LOG_INTERVAL;
                tracing::info!(
                    uploads = self.count(),
                    seconds_left = deadline.saturating_duration_since(now).as_secs(),
                    "waiting for uploads that make progress (limits.upload_shutdown_timeout); a second signal exits \
                     immediately"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the tasks of the connections that are receiving an upload.
    pub(super) fn connection_tasks(&self) -> Vec<task::Id> {
        self.0.lock().tasks.iter().flatten().copied().collect()
    }
}

/// Returns the longest time that a shutdown waits for uploads.
fn shutdown_timeout(config: &Config) -> Duration {
    let drain_timeout = config.limits.drain_timeout;
    match config.limits.upload_shutdown_timeout {
        Some(timeout) => timeout,
        // An operator who has lowered that key wants a quick stop.
        None if drain_timeout < Limits::default().drain_timeout => drain_timeout,
        None => DEFAULT_SHUTDOWN_TIMEOUT,
    }
}

/// Returns true if the request sends image data: a whole image, or a part of a resumable upload.
pub(super) fn is_upload<B>(request: &Request<B>) -> bool {
    if request.method() != Method::PUT && request.method() != Method::PATCH {
        return false;
    }
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    let media_type = media_type.unwrap_or_default().trim();
    UPLOAD_TYPES
        .iter()
        .any(|known| media_type.eq_ignore_ascii_case(known))
}

/// Counts as one running upload until it is dropped.
pub struct UploadGuard {
    uploads: RunningUploads,
    task: Option<task::Id>,
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        let mut state = self.uploads.0.lock();
        if let Some(index) = state.tasks.iter().position(|task| *task == self.task) {
            state.tasks.swap_remove(index);
        }
    }
}

struct TrackedBody {
    body: Body,
    /// The body of a refused upload is still read after the response, which must not delay a shutdown.
    guard: Weak<UploadGuard>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if matches!(frame, Some(Ok(_)))
            && let Some(guard) = self.guard.upgrade()
        {
            guard.uploads.0.lock().last_progress = Some(Instant::now());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns for how many simulated seconds a shutdown waits for an upload that sends a byte every 10 seconds, for
    /// `sending` seconds, and never ends.
    async fn seconds_waited(config: &Config, sending: u64) -> u64 {
        let uploads = RunningUploads::default();
        let pieces = stream::repeat_with(|| Ok::<_, std::io::Error>("x"));
        let (mut body, _guard) = uploads.track(Body::from_stream(pieces));
        let start = Instant::now();
        uploads.begin_shutdown(config);
        let reading = async {
            for _ in 0..sending / 10 {
                sleep(Duration::from_secs(10)).await;
                body.frame().await.unwrap().unwrap();
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = reading => {}
            () = uploads.wait_until_finished() => {}
        }
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_progress_up_to_a_limit() {
        for (drain_timeout, limit, sending, waited) in [
            (30, None, 0, 30),
            (30, None, 100, 130),
            (30, None, 7200, 3600),
            (20, None, 100, 20),
            (20, Some(500), 100, 120),
            (30, Some(50), 100, 50),
        ] {
            let mut config = Config::default();
            config.limits.drain_timeout = Duration::from_secs(drain_timeout);
            config.limits.upload_shutdown_timeout = limit.map(Duration::from_secs);
            assert_eq!(seconds_waited(&config, sending).await, waited);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn body_of_refused_upload_is_no_progress() {
        let uploads = RunningUploads::default();
        let (mut body, guard) = uploads.track(Body::from("data"));
        uploads.begin_shutdown(&Config::default());
        drop(guard);
        sleep(Duration::from_secs(31)).await;
        body.frame().await.unwrap().unwrap();
        assert_eq!((uploads.count(), uploads.time_left()), (0, Duration::ZERO));
    }
}
