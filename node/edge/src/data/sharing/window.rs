//! Keeps a host's prefetches from running far ahead of one that is slow.
//!
//! TCP shares a full link unevenly. One transfer can get a tenth of the rate of the others, for as long as new ones
//! follow. That costs a host alone nothing. In a group, every host behind it in the chain waits for that chunk, falls
//! behind, and may ask the upstream too. A host therefore starts no further prefetch until the slow one has ended, which
//! then has the link to itself.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// A prefetch that has run for this long no longer holds up others, because the link cannot be what delays it.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The running prefetches of a host.
#[derive(Default)]
pub(crate) struct Window(watch::Sender<State>);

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
        self.0.send_modify(|state| {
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

    /// Waits for the prefetches that at least `limit` later ones have overtaken.
    pub(crate) async fn wait_for_overtaken(&self, limit: usize) {
        let mut state = self.0.subscribe();
        loop {
            let deadline = {
                let state = state.borrow_and_update();
                let overtaken = state.running.values().filter(|it| it.overtaken_by >= limit);
                overtaken.map(|it| it.began + MAX_AGE).max()
            };
            match deadline {
                Some(at) if at > Instant::now() => drop(timeout_at(at, state.changed()).await),
                _ => return,
            }
        }
    }
}

impl Drop for Prefetch<'_> {
    fn drop(&mut self) {
        self.window.0.send_modify(|state| {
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

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overtaken_prefetch_holds_up_new_ones_until_it_ends() {
        let window = Window::default();
        let slow = window.begin_prefetch();
        drop(window.begin_prefetch());
        assert!(window.wait_for_overtaken(2).now_or_never().is_some());

        drop(window.begin_prefetch());
        let mut waiting = window.wait_for_overtaken(2).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        drop(slow);
        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_prefetch_holds_up_others_only_once() {
        let (window, began) = (Window::default(), Instant::now());
        let _stuck = window.begin_prefetch();
        for _ in 0..3 {
            drop(window.begin_prefetch());
            window.wait_for_overtaken(1).await;
            assert_eq!(began.elapsed(), MAX_AGE);
        }
    }
}
