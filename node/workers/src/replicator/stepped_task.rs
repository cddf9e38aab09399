//! Runs a long task, written as one future, as a series of worker steps.
//!
//! The future makes progress only while a step polls it, and a step ends whenever the task reports the bytes it has
//! processed. The runner applies the rate limit between steps.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// The handle through which a task reports the bytes it has processed.
#[derive(Clone, Default)]
pub(super) struct StepMeter(Arc<Mutex<MeterState>>);

#[derive(Default)]
struct MeterState {
    /// Bytes processed in the current step. `Some` signals that the step should end.
    spent: Option<u64>,
    credit: u64,
}

impl StepMeter {
    /// Ends the current step, reporting that it has read or transferred `bytes`.
    pub(super) async fn end_step_with_bytes(&self, bytes: u64) {
        {
            let mut state = self.0.lock();
            let free = bytes.min(state.credit);
            state.credit -= free;
            *state.spent.get_or_insert(0) += bytes - free;
        }
        tokio::task::yield_now().await;
    }

    /// Exempts the next `bytes` that the task reports from the rate limit.
    pub(super) fn exempt_from_rate_limit(&self, bytes: u64) {
        self.0.lock().credit = bytes;
    }
}

/// A long task that runs one step at a time.
pub(super) struct SteppedTask<T> {
    work: BoxFuture<'static, T>,
    meter: StepMeter,
}

impl<T> SteppedTask<T> {
    pub(super) fn new<F>(work: impl FnOnce(StepMeter) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let meter = StepMeter::default();
        let work = Box::pin(work(meter.clone()));
        Self { work, meter }
    }

    /// Runs one step. Returns the bytes processed, and the task's result if it has finished.
    pub(super) async fn run_step(&mut self) -> (u64, Option<T>) {
        poll_fn(|context| {
            let polled = self.work.as_mut().poll(context);
            match (self.meter.0.lock().spent.take(), polled) {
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
    async fn step_bytes_exclude_rate_limit_exemptions() {
        let mut job = SteppedTask::new(async |step_meter| {
            step_meter.end_step_with_bytes(5).await;
            tokio::task::yield_now().await;
            step_meter.exempt_from_rate_limit(4);
            step_meter.end_step_with_bytes(3).await;
            step_meter.end_step_with_bytes(3).await;
            "done"
        });
        for expected in [(5, None), (0, None), (2, None), (0, Some("done"))] {
            assert_eq!(job.run_step().await, expected);
        }
    }
}
