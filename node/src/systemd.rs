//! Reports the state of the process to systemd, for units with `Type=notify`. Without `NOTIFY_SOCKET` it sends nothing.
//!
//! A node reports readiness once its local startup is done, even without a quorum. Otherwise `systemctl start` would
//! block on the first node of a cluster, before the operator could start the others.

use std::time::Duration;

use glimpse_http::serve::RunningUploads;
use glimpse_registry::Registry;
use sd_notify::NotifyState;

/// The longest that a report may delay the process if systemd does not read its socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node checks whether its status has changed.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// The time that systemd is asked to allow beyond the longest shutdown.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// Sets the line that `systemctl status` shows.
pub(crate) async fn notify_systemd_status(status: &'static str) {
    send_to_systemd(vec![NotifyState::Status(status)]).await;
}

/// Ends the start of the unit.
pub(crate) async fn notify_systemd_ready(status: &'static str) {
    send_to_systemd(vec![NotifyState::Ready, NotifyState::Status(status)]).await;
}

/// Reports that the process has begun to shut down.
pub(crate) async fn notify_systemd_stopping(status: &'static str) {
    send_to_systemd(vec![NotifyState::Stopping, NotifyState::Status(status)]).await;
}

/// Reports that a node has started, and then each time that its registry becomes available or unavailable. Never
/// returns if systemd listens.
pub(crate) async fn report_availability_to_systemd(registry: &Registry) {
    if !has_systemd_socket() {
        return;
    }
    let describe = || {
        let status = registry.status();
        match (status.away.is_some(), status.leader) {
            (true, _) => "Waiting for the database",
            (false, 0) => "Waiting for the registry to elect a leader",
            (false, _) => "Serving",
        }
    };
    let mut reported = describe();
    notify_systemd_ready(reported).await;
    loop {
        tokio::time::sleep(STATUS_INTERVAL).await;
        let current = describe();
        if current != reported {
            notify_systemd_status(current).await;
            reported = current;
        }
    }
}

/// Extends the unit's `TimeoutStopSec` for as long as a shutdown waits for uploads. `drain_timeout` is the time that
/// the rest of the shutdown may take. Never returns if systemd listens.
pub(crate) async fn extend_stop_for_uploads(uploads: &RunningUploads, drain_timeout: Duration) {
    let mut was_waiting = false;
    while has_systemd_socket() {
        let time_left = uploads.time_left();
        let is_waiting = uploads.count() > 0 && !time_left.is_zero();
        if is_waiting {
            // The extension counts from now and is repeated, so systemd still kills a process that hangs.
            let needed = time_left + drain_timeout + STOP_MARGIN;
            let micros = u32::try_from(needed.as_micros()).unwrap_or(u32::MAX);
            let status = NotifyState::Status("Stopping: waiting for uploads to finish");
            send_to_systemd(vec![NotifyState::ExtendTimeoutUsec(micros), status]).await;
        } else if was_waiting {
            notify_systemd_status("Stopping").await;
        }
        was_waiting = is_waiting;
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

fn has_systemd_socket() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

async fn send_to_systemd(states: Vec<NotifyState<'static>>) {
    if !has_systemd_socket() {
        return;
    }
    let sending = glimpse_base::concurrency::spawn_blocking(move || {
        if let Err(cause) = sd_notify::notify(&states) {
            tracing::warn!(%cause, "cannot report to systemd through NOTIFY_SOCKET");
        }
    });
    drop(tokio::time::timeout(SEND_TIMEOUT, sending).await);
}
