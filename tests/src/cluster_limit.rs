//! Limits how many tests run a cluster at the same time, because a node without enough CPU time misses heartbeats.

use parking_lot::{Condvar, Mutex};

static FREE_PERMITS: Mutex<usize> = Mutex::new(4);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    /// Each test has its own thread, so the permit is released when the test ends.
    static PERMIT: Permit = Permit::acquire();
}

/// Blocks until the current test may run a cluster. Further calls on the test's thread return at once.
pub(crate) fn wait_for_permit() {
    PERMIT.with(|_| ());
}

struct Permit;

impl Permit {
    fn acquire() -> Self {
        let mut free = FREE_PERMITS.lock();
        RELEASED.wait_while(&mut free, |free| *free == 0);
        *free -= 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *FREE_PERMITS.lock() += 1;
        RELEASED.notify_one();
    }
}
