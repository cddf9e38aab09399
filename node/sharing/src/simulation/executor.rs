//! Runs the hosts in a repeatable order. As tasks they would not have one, because a `watch` channel wakes its receivers
//! in a random order.

use std::{
    collections::BTreeSet,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use parking_lot::Mutex;
use tokio::{sync::Notify, task::coop::unconstrained};

/// The positions of the futures that have been woken.
#[derive(Default)]
struct Woken {
    positions: Mutex<BTreeSet<usize>>,
    changed: Notify,
}

struct PositionWaker(usize, Arc<Woken>);

impl Wake for PositionWaker {
    fn wake(self: Arc<Self>) {
        self.1.positions.lock().insert(self.0);
        self.1.changed.notify_one();
    }
}

/// Returns the outputs of all futures. Of those that can continue, it always polls the first.
pub(super) async fn join_in_order<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let woken = Arc::new(Woken::default());
    let mut running = Vec::new();
    let mut outputs: Vec<Option<F::Output>> = Vec::new();
    for (position, future) in futures.into_iter().enumerate() {
        let waker = Waker::from(Arc::new(PositionWaker(position, Arc::clone(&woken))));
        waker.wake_by_ref();
        running.push((Box::pin(unconstrained(future)), waker));
        outputs.push(None);
    }

    let mut remaining = running.len();
    while remaining > 0 {
        let next = woken.positions.lock().pop_first();
        let Some(position) = next else {
            woken.changed.notified().await;
            continue;
        };
        let (future, waker) = &mut running[position];
        if outputs[position].is_none()
            && let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(waker))
        {
            outputs[position] = Some(output);
            remaining -= 1;
        }
    }
    outputs.into_iter().flatten().collect()
}
