//! The current trace context, which is a task-local value. A spawned task or a response body does not inherit it, and
//! must be given it explicitly.

use std::{pin::Pin, sync::Arc};

use futures_util::future::Either;
use opentelemetry::trace::SpanContext;
use tokio::task::futures::TaskLocalFuture;

use crate::trace::is_on;

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// A future that runs in a trace context. Only a sampled one is boxed and pays for setting the context.
pub type Scoped<F> = Either<F, TaskLocalFuture<TraceContext, Pin<Box<F>>>>;

/// Identifies a sampled span as the parent of new spans, or is empty. It does not keep that span from ending.
#[derive(Debug, Clone, Default)]
pub struct TraceContext(pub(crate) Option<Arc<SpanContext>>);

impl TraceContext {
    /// Returns the context that the calling code runs in.
    #[inline]
    pub fn current() -> Self {
        if is_on() {
            CURRENT.try_with(Self::clone).unwrap_or_default()
        } else {
            Self(None)
        }
    }

    /// Makes this the current context whenever `future` is polled.
    #[inline]
    pub fn scope<F: Future>(self, future: F) -> Scoped<F> {
        if self.0.is_some() {
            Either::Right(CURRENT.scope(self, Box::pin(future)))
        } else {
            Either::Left(future)
        }
    }

    /// Makes this the current context while `work` runs.
    #[inline]
    pub fn sync_scope<T>(self, work: impl FnOnce() -> T) -> T {
        if self.0.is_some() {
            CURRENT.sync_scope(self, work)
        } else {
            work()
        }
    }
}

/// Gives the current context to a future that another task will run.
pub fn propagate<F: Future>(future: F) -> Scoped<F> {
    TraceContext::current().scope(future)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scoped_future_adds_little_size() {
        let future = std::future::ready([0_u8; 4096]);
        let size = size_of_val(&future);
        assert!(size_of_val(&propagate(future)) <= size + 16);
    }
}
