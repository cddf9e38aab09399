//! Tracks the uploads that a process receives, so that a shutdown can wait for those that make progress.
//!
//! A client can repeat a download, but often not an upload: Nova and Cinder cannot send a disk again from its start.
//! Progress is measured for all uploads together, so one that pauses is not cut while the process waits for another.
//!
//! The wait can last an hour. If another server can take the clients, the listener closes at once, because a refused
//! connection is the only refusal after which every load balancer and edge sends an upload elsewhere. A server that is
//! alone keeps listening instead, and refuses only new uploads: once it has closed, nobody is served until the next
//! process has started.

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
use tokio::time::{Instant, sleep};

use crate::{error::HttpError, slots::Slots};

/// The value of an empty `limits.upload_shutdown_timeout`, unless `limits.drain_timeout` was lowered.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);

/// How long a server that knows of no substitute still accepts new uploads. In a rolling restart, it learns only after
/// a moment that the previous server is back.
const DISCOVERY_TIME: Duration = Duration::from_secs(3);

/// How long a shutdown goes on serving after the response to an upload. Nova then reads the image's record, and deletes
/// its snapshot if it cannot.
const FOLLOW_UP_TIME: Duration = Duration::from_secs(3);

/// How long the last requests have to finish when the listener closes after a wait for uploads.
const CLOSING_TIME: Duration = Duration::from_secs(2);

/// How often a shutdown checks whether the uploads have ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    count: usize,
    /// When an upload last received data, or the wait began.
    last_progress: Option<Instant>,
    /// When a client last got the response to an upload.
    last_response: Option<Instant>,
    is_shutting_down: bool,
    /// True if the listener has stayed open for the wait, because no other server can take its clients.
    refuses_new_uploads: bool,
    /// Set while the shutdown gives uploads more time than other requests.
    wait: Option<Wait>,
}

impl State {
    fn begin_wait(&mut self, config: &Config) {
        let now = Instant::now();
        self.last_progress = Some(now);
        self.wait = Some(Wait {
            max_pause: config.limits.drain_timeout,
            deadline: now + shutdown_timeout(config),
        });
    }
}

#[derive(Clone, Copy)]
struct Wait {
    /// The time without progress after which the wait ends.
    max_pause: Duration,
    /// When the wait ends despite progress.
    deadline: Instant,
}

impl RunningUploads {
    /// Counts an upload until the returned guard is dropped. Until then, reading the returned body counts as progress.
    pub fn track(&self, body: Body) -> (Body, Arc<UploadGuard>) {
        self.0.lock().count += 1;
        let guard = Arc::new(UploadGuard {
            uploads: self.clone(),
        });
        let body = TrackedBody {
            body,
            guard: Arc::downgrade(&guard),
        };
        (Body::new(body), guard)
    }

    /// Begins the shutdown. Returns true if it has uploads to wait for.
    pub fn begin_shutdown(&self, config: &Config) -> bool {
        let mut state = self.0.lock();
        state.is_shutting_down = true;
        if state.count > 0 {
            state.begin_wait(config);
        }
        state.wait.is_some()
    }

    /// Waits during a shutdown until the listener should close. That is as soon as `has_substitute` returns true, and
    /// the uploads then finish behind the closed listener. Otherwise it is when no transfer is waited for any more.
    pub async fn serve_while_alone(
        &self,
        config: &Config,
        downloads: &Slots,
        has_substitute: impl Fn() -> bool,
    ) {
        let find_substitute = async {
            while !has_substitute() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let finish_transfers = async {
            let has_uploads = self.0.lock().wait.is_some();
            if has_uploads {
                sleep(DISCOVERY_TIME.min(self.time_left())).await;
                self.0.lock().refuses_new_uploads = true;
                self.wait_while(|| self.needs_connections(downloads.running()))
                    .await;
            }
        };

        tokio::select! {
            biased;
            () = find_substitute => {
                // An upload may already be on its way to the closing listener, so accept it and wait for it too.
                let mut state = self.0.lock();
                state.refuses_new_uploads = false;
                if state.wait.is_none() {
                    state.begin_wait(config);
                }
            }
            () = finish_transfers => self.end_wait(),
        }
    }

    /// Gives uploads no more time than other requests from now on.
    pub fn end_wait(&self) {
        self.0.lock().wait = None;
    }

    /// Returns true after [`Self::begin_shutdown`].
    pub fn is_shutting_down(&self) -> bool {
        self.0.lock().is_shutting_down
    }

    /// Returns true once a shutdown waits for uploads with its listener open. New ones would prolong that wait.
    pub fn refuses_new_uploads(&self) -> bool {
        self.0.lock().refuses_new_uploads
    }

    /// Returns the error for a new upload. The caller must adapt it to clients that would repeat the upload without
    /// its start (see [`crate::upload_retries`]).
    pub fn refusal() -> HttpError {
        HttpError::unavailable("This server is stopping and accepts no new uploads. Retry later.")
    }

    /// Returns the number of running uploads.
    pub fn count(&self) -> usize {
        self.0.lock().count
    }

    /// Returns when an upload last made progress, or `None` if none is running.
    pub fn last_progress(&self) -> Option<Instant> {
        let state = self.0.lock();
        if state.count > 0 {
            state.last_progress
        } else {
            None
        }
    }

    /// Returns how much longer the shutdown waits for transfers if no more data arrives.
    pub fn time_left(&self) -> Duration {
        let state = self.0.lock();
        let Some((wait, progress)) = state.wait.zip(state.last_progress) else {
            return Duration::ZERO;
        };
        let end = wait.deadline.min(progress + wait.max_pause);
        end.saturating_duration_since(Instant::now())
    }

    /// Returns true while a shutdown must cut no connection: an upload or one of the running `downloads` has time left,
    /// or the client of an upload has only just got its response.
    pub(super) fn needs_connections(&self, downloads: usize) -> bool {
        if self.count() + downloads > 0 && !self.time_left().is_zero() {
            return true;
        }
        // Read this after the count, because an upload notes its response before it ends.
        let state = self.0.lock();
        let Some((wait, sent)) = state.wait.zip(state.last_response) else {
            return false;
        };
        Instant::now() < sent.min(wait.deadline) + FOLLOW_UP_TIME
    }

    /// Waits during a shutdown until the uploads have ended, have stalled or have no time left.
    pub async fn wait_until_finished(&self) {
        self.wait_while(|| self.count() > 0 && !self.time_left().is_zero())
            .await;
    }

    /// Waits while `condition` holds, and logs the uploads that are running.
    async fn wait_while(&self, condition: impl Fn() -> bool) {
        let Some(Wait { deadline, .. }) = self.0.lock().wait else {
            return;
        };
        let mut next_message = Instant::now();
        while condition() {
            let now = Instant::now();
            let uploads = self.count();
            if uploads > 0 && now >= next_message {
                next_message = now + LOG_INTERVAL;
                tracing::info!(
                    uploads,
                    seconds_left = deadline.saturating_duration_since(now).as_secs(),
                    "waiting for uploads that make progress (limits.upload_shutdown_timeout); a second signal exits \
                     immediately"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns how long running requests may continue once the listener has closed. That time is short if it has stayed
    /// open during a wait for uploads, because transfers have had theirs then.
    pub fn drain_time(&self, limits: &Limits) -> Duration {
        if self.refuses_new_uploads() {
            CLOSING_TIME.min(limits.drain_timeout)
        } else {
            limits.drain_timeout
        }
    }
}

/// Returns the longest time that a shutdown waits for uploads.
fn shutdown_timeout(config: &Config) -> Duration {
    let drain_timeout = config.limits.drain_timeout;
    match config.limits.upload_shutdown_timeout {
        Some(timeout) => timeout.max(drain_timeout),
        // An operator who has lowered that key wants a quick stop.
        None if drain_timeout < Limits::default().drain_timeout => drain_timeout,
        None => DEFAULT_SHUTDOWN_TIMEOUT,
    }
}

/// Returns true if the request sends image data: a whole image, or a part of a resumable upload.
pub fn is_upload<B>(request: &Request<B>) -> bool {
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
}

impl UploadGuard {
    /// Notes that the upload's client gets its response now, and may follow it with another request.
    pub(super) fn note_response(&self) {
        self.uploads.0.lock().last_response = Some(Instant::now());
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.uploads.0.lock().count -= 1;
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
    use std::cell::Cell;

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
        let downloads = Slots::single();
        let reading = async {
            for _ in 0..sending / 10 {
                sleep(Duration::from_secs(10)).await;
                body.frame().await.unwrap().unwrap();
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = reading => {}
            () = uploads.serve_while_alone(config, &downloads, || false) => {}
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
            (30, Some(5), 100, 30),
        ] {
            let mut config = Config::default();
            config.limits.drain_timeout = Duration::from_secs(drain_timeout);
            config.limits.upload_shutdown_timeout = limit.map(Duration::from_secs);
            assert_eq!(seconds_waited(&config, sending).await, waited);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listener_stays_open_for_the_next_request_and_for_downloads() {
        let config = Config::default();
        for (has_upload, has_download, open, draining) in [
            (false, false, 0, 30),
            (false, true, 0, 30),
            (true, false, 3, 2),
            (true, true, 30, 2),
        ] {
            let uploads = RunningUploads::default();
            let downloads = Slots::single();
            let _download = has_download.then(|| downloads.take(None).unwrap());
            // An upload that has ended before the shutdown does not delay it.
            uploads.track(Body::empty()).1.note_response();
            let upload = has_upload.then(|| uploads.track(Body::empty()).1);

            let start = Instant::now();
            assert_eq!(uploads.begin_shutdown(&config), has_upload);
            if let Some(upload) = upload {
                upload.note_response();
            }
            uploads
                .serve_while_alone(&config, &downloads, || false)
                .await;
            assert_eq!(start.elapsed().as_secs(), open);
            assert_eq!(uploads.drain_time(&config.limits).as_secs(), draining);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listener_closes_once_there_is_a_substitute() {
        let config = Config::default();
        for (seconds, has_refused) in [(0, false), (2, false), (10, true)] {
            let uploads = RunningUploads::default();
            let _upload = uploads.track(Body::empty());
            let start = Instant::now();
            let was_refusing = Cell::new(false);
            let has_substitute = || {
                was_refusing.set(uploads.refuses_new_uploads());
                start.elapsed().as_secs() >= seconds
            };

            uploads.begin_shutdown(&config);
            let downloads = Slots::single();
            uploads
                .serve_while_alone(&config, &downloads, has_substitute)
                .await;
            assert_eq!(start.elapsed().as_secs(), seconds);
            assert_eq!(was_refusing.get(), has_refused);
            assert!(!uploads.refuses_new_uploads() && uploads.needs_connections(0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_that_reaches_the_closing_listener_is_waited_for_only_with_a_substitute() {
        let config = Config::default();
        for has_substitute in [false, true] {
            let uploads = RunningUploads::default();
            let downloads = Slots::single();
            uploads.begin_shutdown(&config);
            uploads
                .serve_while_alone(&config, &downloads, || has_substitute)
                .await;

            let _upload = uploads.track(Body::empty());
            assert!(!uploads.refuses_new_uploads());
            assert_eq!(uploads.needs_connections(0), has_substitute);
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
