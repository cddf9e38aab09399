//! Lets the data path keep a worker from being paused while the worker holds something that clients may wait for.

use std::sync::Arc;

/// A guard that prevents the current step from being paused, because the step holds a resource that clients may be
/// waiting for.
#[derive(Debug, Default)]
pub(crate) struct NoPauseGuard {
    _counter: Option<Arc<()>>,
}

impl NoPauseGuard {
    /// Creates a guard for the current step. It has no effect outside a step.
    pub(crate) fn new() -> Self {
        let _of = GUARDS.try_with(Arc::clone).ok();
        Self { _counter: _of }
    }
}

tokio::task_local! {
    /// Each guard of the current worker step holds a clone.
    static GUARDS: Arc<()>;
}

/// Runs one step of a worker, and counts the guards that the step creates.
pub fn count_guards<F: Future>(step: F) -> impl Future<Output = F::Output> {
    GUARDS.scope(Arc::default(), step)
}

/// Returns true if the current step holds a guard.
pub fn is_guarded() -> bool {
    GUARDS
        .try_with(|guards| Arc::strong_count(guards) > 1)
        .unwrap_or(false)
}
