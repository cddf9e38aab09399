//! Long work that is written from its beginning to its end, and done in steps: it goes on only while a step waits for it,
//! and a step ends where the work has spent some bytes. In between the runner keeps the pace.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// Where work tells what it has spent.
#[derive(Clone, Default)]
pub(super) struct Tally(Arc<Mutex<Account>>);

#[derive(Default)]
struct Account {
    /// Since the step began; `Some`: it is to end.
    spent: Option<u64>,
    credit: u64,
}

impl Tally {
    /// Ends the step, which has read or moved so many bytes.
    pub(super) async fn spend(&self, bytes: u64) {
        {
            let mut account = self.0.lock();
            let free = bytes.min(account.credit);
            account.credit -= free;
            *account.spent.get_or_insert(0) += bytes - free;
        }
        tokio::task::yield_now().await;
    }

    /// So many of the next bytes do not count.
    pub(super) fn credit(&self, bytes: u64) {
        self.0.lock().credit = bytes;
    }
}

/// Such work.
pub(super) struct Job<T> {
    work: BoxFuture<'static, T>,
    tally: Tally,
}

impl<T> Job<T> {
    pub(super) fn new<F>(work: impl FnOnce(Tally) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let tally = Tally::default();
        let work = Box::pin(work(tally.clone()));
        Self { work, tally }
    }

    /// One step: its bytes, and what came of the work if that has ended.
    pub(super) async fn advance(&mut self) -> (u64, Option<T>) {
        poll_fn(|context| {
            let polled = self.work.as_mut().poll(context);
            match (self.tally.0.lock().spent.take(), polled) {
                (spent, Poll::Ready(outcome)) => Poll::Ready((spent.unwrap_or(0), Some(outcome))),
                (Some(spent), Poll::Pending) => Poll::Ready((spent, None)),
                (None, Poll::Pending) => Poll::Pending,
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_step_ends_where_bytes_are_spent_and_credit_is_not_counted() {
        let mut job = Job::new(async |tally| {
            tally.spend(5).await;
            tokio::task::yield_now().await;
            tally.credit(4);
            tally.spend(3).await;
            tally.spend(3).await;
            "done"
        });
        for expected in [(5, None), (0, None), (2, None), (0, Some("done"))] {
            assert_eq!(job.advance().await, expected);
        }
    }
}
