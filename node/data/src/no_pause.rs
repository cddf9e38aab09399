//! Keeps a background worker from being paused while it holds something that clients may need, such as a read permit.

use std::sync::Arc;

/// Prevents the running step of a background worker from being paused, because the step holds a resource that clients
/// may be waiting for.
#[derive(Debug, Default)]
pub(crate) struct NoPauseGuard {
    _counter: Option<Arc<()>>,
}

impl NoPauseGuard {
    /// Creates a guard for the worker step that this task is running. It has no effect in other tasks.
    pub(crate) fn new() -> Self {
        let _counter = GUARDS.try_with(Arc::clone).ok();
        Self { _counter }
    }
}

tokio::task_local! {
    /// Counts the live guards of the current worker step: each `NoPauseGuard` holds a clone of this `Arc`.
    static GUARDS: Arc<()>;
}

/// Runs one step of a background worker, tracking the `NoPauseGuard`s that it creates so that `is_guarded` sees them.
pub fn count_guards<F: Future>(step: F) -> impl Future<Output = F::Output> {
    GUARDS.scope(Arc::default(), step)
}

/// Returns true if the current worker step holds a `NoPauseGuard` and so must not be paused.
pub fn is_guarded() -> bool {
    GUARDS
        .try_with(|guards| Arc::strong_count(guards) > 1)
        .unwrap_or(false)
}
