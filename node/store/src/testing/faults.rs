//! A layer that makes the calls of any store go wrong, as a test has planned it.

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    Result, StoreError,
    layers::{Call, Layer, Operation},
};

/// What becomes of one call.
#[derive(Debug, Clone)]
pub enum Fault {
    /// Nothing: a later one is meant.
    Spared,
    /// It is not made.
    Fails(StoreError),
    /// It is made, and seems to have failed.
    LosesAnswer,
    /// It never ends.
    Hangs,
}

/// See the module. Calls for which nothing is planned go well.
#[derive(Debug, Default)]
pub struct Faults(Mutex<Vec<(Operation, Fault)>>);

impl Faults {
    /// One for each of the next calls of an operation, after those that are planned already.
    pub fn plan(&self, operation: Operation, faults: impl IntoIterator<Item = Fault>) {
        let planned = faults.into_iter().map(|fault| (operation, fault));
        self.0.lock().extend(planned);
    }

    /// How many have not met their call yet.
    pub fn left(&self) -> usize {
        self.0.lock().len()
    }

    fn next(&self, operation: Operation) -> Fault {
        let mut planned = self.0.lock();
        let first = planned.iter().position(|(of, _)| *of == operation);
        first.map_or(Fault::Spared, |at| planned.remove(at).1)
    }
}

#[async_trait]
impl Layer for Faults {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        match self.next(operation) {
            Fault::Spared => call.await,
            Fault::Fails(error) => Err(error),
            Fault::LosesAnswer => {
                drop(call.await);
                Err(StoreError::unavailable("its answer was lost"))
            }
            Fault::Hangs => std::future::pending().await,
        }
    }
}
