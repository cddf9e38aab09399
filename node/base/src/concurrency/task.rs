//! Starts Tokio tasks without naming their types to Tokio.
//!
//! Tokio compiles about 90 functions for each type of future or closure that is spawned. Boxing lets all tasks share a
//! few copies of them, which shortens the build at the cost of an allocation or two for each task.

use std::{
    any::Any,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::FutureExt as _;
use tokio::task::{JoinError, JoinHandle};

type AnyOutput = Box<dyn Any + Send>;

/// Works like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Works like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        handle: spawn_boxed(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

fn spawn_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`]. The work continues if this is dropped.
#[derive(Debug)]
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> BlockingTask<T> {
    /// Returns true if the work has ended.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = self.handle.poll_unpin(context);
        result.map_ok(|output| match output.downcast() {
            Ok(output) => *output,
            Err(_) => unreachable!("`spawn_blocking` boxed a value of this type"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_task_returns_its_output_or_its_panic() {
        assert_eq!(spawn_blocking(|| "done").await.unwrap(), "done");

        let boxed = spawn_blocking(|| -> AnyOutput { Box::new(7_u8) });
        assert_eq!(boxed.await.unwrap().downcast_ref(), Some(&7_u8));

        let panicked = spawn_blocking::<()>(|| panic!("planted"));
        assert!(panicked.await.unwrap_err().is_panic());
    }
}
