//! A layer that injects planned faults into the calls of any store.

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    Result, StoreError,
    layers::{Call, Layer, Operation},
};

/// The fault to inject into one call.
#[derive(Debug, Clone)]
pub enum Fault {
    /// No fault. Use this to skip ahead to a later call.
    Passes,
    /// The call is not made, and fails with this error.
    Fails(StoreError),
    /// The call is made, but reports a failure as if its response was lost.
    LosesResponse,
    /// The call never completes.
    Hangs,
}

/// A layer with a queue of faults to inject. Calls without a planned fault run normally.
#[derive(Debug, Default)]
pub struct Faults(Mutex<Vec<(Operation, Fault)>>);

impl Faults {
    /// Queues one fault for each of the next calls of `operation`, after any that are already queued.
    pub fn plan(&self, operation: Operation, faults: impl IntoIterator<Item = Fault>) {
        let planned = faults.into_iter().map(|fault| (operation, fault));
        self.0.lock().extend(planned);
    }

    /// Returns the number of faults that have not been injected yet.
    pub fn remaining(&self) -> usize {
        self.0.lock().len()
    }

    fn take_next_fault(&self, operation: Operation) -> Fault {
        let mut planned = self.0.lock();
        let first = planned.iter().position(|(of, _)| *of == operation);
        first.map_or(Fault::Passes, |at| planned.remove(at).1)
    }
}

#[async_trait]
impl Layer for Faults {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        match self.take_next_fault(operation) {
            Fault::Passes => call.await,
            Fault::Fails(error) => Err(error),
            Fault::LosesResponse => {
                drop(call.await);
                Err(StoreError::unavailable("its answer was lost"))
            }
            Fault::Hangs => std::future::pending().await,
        }
    }
}
