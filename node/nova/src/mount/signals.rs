//! Detects that a thread which waits for a FUSE request is being killed.
//!
//! The kernel's interrupts are of no use for that. It reports only the first signal that a thread gets, does not say
//! which it was, and does not repeat it to a process that takes over.

use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The bit of SIGKILL in a signal mask. Any fatal signal makes it pending in all threads of the process.
const SIGKILL_MASK: u64 = 1 << 8;

/// Returns when `thread` is being killed. Never returns for a thread that this process cannot see in `/proc`.
pub(crate) async fn wait_until_killed(thread: u32) {
    loop {
        // Most waits end sooner, so the pause comes first.
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = tokio::fs::read(format!("/proc/{thread}/status")).await;
        if status.is_ok_and(|status| has_pending_sigkill(&status)) {
            return;
        }
    }
}

fn has_pending_sigkill(status: &[u8]) -> bool {
    // The thread's name need not be UTF-8.
    let status = String::from_utf8_lossy(status);
    let pending = status.lines().find_map(|line| line.strip_prefix("SigPnd:"));
    let mask = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & SIGKILL_MASK != 0)
}
