//! Keeps a host's prefetches from running far ahead of one that is slow.
//!
//! TCP shares a full link unevenly. One transfer can get a tenth of the rate of the others, for as long as new ones
//! follow. This does not harm a host on its own. In a group or a site, every host behind it in the chain waits for that
//! chunk, falls behind, and may ask the upstream too. A host therefore starts no further prefetch until the slow one has
//! ended or has run for [`MAX_AGE`]. The slow one then has the link to itself.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout_at},
};

/// A prefetch that has run for this long no longer holds up others, so that a stuck one cannot stop them.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The running prefetches of a host.
#[derive(Default)]
pub(crate) struct Window {
    state: watch::Sender<State>,
    /// Makes waiting prefetches start in the order of their arrival, which is the same on all hosts.
    queue: Mutex<()>,
}

#[derive(Default)]
struct State {
    next_number: u64,
    running: BTreeMap<u64, Running>,
}

struct Running {
    began: Instant,
    /// How many prefetches that began later have ended.
    overtaken_by: usize,
}

/// Counts as a running prefetch until it is dropped.
pub(super) struct Prefetch<'a> {
    window: &'a Window,
    number: u64,
}

impl Window {
    pub(super) fn begin_prefetch(&self) -> Prefetch<'_> {
        let mut number = 0;
        self.state.send_modify(|state| {
            number = state.next_number;
            state.next_number += 1;
            let running = Running {
                began: Instant::now(),
                overtaken_by: 0,
            };
            state.running.insert(number, running);
        });
        Prefetch {
            window: self,
            number,
        }
    }

    /// Returns a permit from `acquire` once no running prefetch has been overtaken by `limit` later ones.
    pub(crate) async fn admit<F: Future>(
        &self,
        acquire: impl Fn() -> F,
        limit: impl Fn() -> usize,
    ) -> F::Output {
        let _first_in_queue = self.queue.lock().await;
        let mut state = self.state.subscribe();
        loop {
            // The permit comes first, because a prefetch can become slow during the wait for it.
            let permit = acquire().await;
            let limit = limit();
            let Some(deadline) = state.borrow_and_update().closed_until(limit) else {
                return permit;
            };

            // A guest's reads may need the permit meanwhile.
            drop(permit);
            drop(timeout_at(deadline, state.changed()).await);
        }
    }
}

impl State {
    /// Returns until when new prefetches must wait at most, or `None` if they can start.
    fn closed_until(&self, limit: usize) -> Option<Instant> {
        let overtaken = self
            .running
            .values()
            .filter(|request| request.overtaken_by >= limit);
        let deadline = overtaken.map(|request| request.began + MAX_AGE).max()?;
        (deadline > Instant::now()).then_some(deadline)
    }
}

impl Drop for Prefetch<'_> {
    fn drop(&mut self) {
        self.window.state.send_modify(|state| {
            state.running.remove(&self.number);
            for (_, earlier) in state.running.range_mut(..self.number) {
                earlier.overtaken_by += 1;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overtaken_prefetch_holds_up_new_ones_until_it_ends() {
        let (window, permits) = (Window::default(), Semaphore::new(1));
        let admit = || window.admit(|| permits.acquire(), || 2).boxed();
        let slow = window.begin_prefetch();
        drop(window.begin_prefetch());
        assert!(admit().now_or_never().is_some());

        drop(window.begin_prefetch());
        let (mut first, mut second) = (admit(), admit());
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(permits.available_permits(), 1, "they wait without a permit");

        drop(slow);
        assert!(
            (&mut second).now_or_never().is_none(),
            "they keep their order"
        );
        assert!(first.now_or_never().is_some());
        assert!(second.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_prefetch_holds_up_others_only_once() {
        let (window, began) = (Window::default(), Instant::now());
        let _stuck = window.begin_prefetch();
        for _ in 0..3 {
            drop(window.begin_prefetch());
            window.admit(|| async {}, || 1).await;
            assert_eq!(began.elapsed(), MAX_AGE);
        }
    }
}
