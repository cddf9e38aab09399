//! Tells a fatal signal from one that a process handles. The kernel reports only the first signal that a thread gets
//! while it waits for a FUSE request, and does not say which it was.

use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The bit of SIGKILL in a signal mask. Any fatal signal makes it pending in all threads of the process.
const SIGKILL_MASK: u64 = 1 << 8;

/// Returns when `thread` is being killed. Never returns for a thread that this process cannot see in `/proc`.
pub(crate) async fn wait_until_killed(thread: u32) {
    let path = format!("/proc/{thread}/status");
    while !tokio::fs::read(&path)
        .await
        .is_ok_and(|status| has_pending_sigkill(&status))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_pending_sigkill(status: &[u8]) -> bool {
    // The thread's name need not be UTF-8.
    let status = String::from_utf8_lossy(status);
    let pending = status.lines().find_map(|line| line.strip_prefix("SigPnd:"));
    let mask = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & SIGKILL_MASK != 0)
}
