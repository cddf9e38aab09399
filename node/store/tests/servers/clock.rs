//! Time for tests that wait until a timeout has passed. It stands while a real server works, so that only what a test
//! holds back is ever late, however busy the machine is.

use std::{cell::Cell, time::Duration};

use tokio::{task::spawn_blocking, time};

const TICK: Duration = Duration::from_millis(20);

thread_local! {
    /// How many it stands for. All tasks of a test have one thread.
    static WAITED_FOR: Cell<usize> = const { Cell::new(0) };
}

/// Makes it the time of this test.
pub(crate) fn start() {
    time::pause();
    tokio::spawn(async {
        // While something blocks, the runtime does not skip to its next timer.
        while spawn_blocking(|| std::thread::sleep(TICK / 2))
            .await
            .is_ok()
        {
            if WAITED_FOR.get() == 0 {
                time::advance(TICK).await;
            }
        }
    });
}

/// The work takes none of it.
pub(crate) async fn stands_for<T>(work: impl Future<Output = T>) -> T {
    WAITED_FOR.set(WAITED_FOR.get() + 1);
    let done = work.await;
    WAITED_FOR.set(WAITED_FOR.get() - 1);
    done
}
