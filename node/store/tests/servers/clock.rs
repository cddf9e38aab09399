//! A test clock for tests that wait for a timeout. It stops while a real server is working, so only responses that the
//! test delays can time out, however busy the machine is.

use std::{cell::Cell, time::Duration};

use tokio::{task::spawn_blocking, time};

const TICK: Duration = Duration::from_millis(20);

thread_local! {
    /// Number of operations that currently keep the clock stopped. All tasks of a test run on one thread.
    static ACTIVE_PAUSES: Cell<usize> = const { Cell::new(0) };
}

/// Switches the current test to this clock.
pub(crate) fn start() {
    time::pause();
    tokio::spawn(async {
        // A running blocking task keeps the runtime from skipping ahead to its next timer.
        while spawn_blocking(|| std::thread::sleep(TICK / 2))
            .await
            .is_ok()
        {
            if ACTIVE_PAUSES.get() == 0 {
                time::advance(TICK).await;
            }
        }
    });
}

/// Runs `work` with the clock stopped.
pub(crate) async fn with_clock_stopped<T>(work: impl Future<Output = T>) -> T {
    ACTIVE_PAUSES.set(ACTIVE_PAUSES.get() + 1);
    let done = work.await;
    ACTIVE_PAUSES.set(ACTIVE_PAUSES.get() - 1);
    done
}
