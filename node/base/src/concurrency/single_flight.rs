//! Single flight: concurrent requests with the same key share one call and its result.
//!
//! The number of calls in flight is limited. Results are not cached here; that is up to the caller.

use std::{collections::HashMap, sync::Arc};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;

/// A hash that identifies a call.
type FlightKey = [u8; 32];
type Flight<V> = Shared<BoxFuture<'static, Result<V, FlightError>>>;
type FlightMap<V> = Arc<Mutex<HashMap<FlightKey, Flight<V>>>>;

/// Why a call produced no result.
#[derive(Debug, Clone)]
pub enum FlightError {
    /// Too many other calls are in flight.
    Full,
    /// The call's task panicked or was cancelled, with this message.
    Aborted(String),
}

/// Deduplicates concurrent calls by key.
#[derive(Debug)]
pub struct SingleFlight<V> {
    in_flight: FlightMap<V>,
    max_in_flight: usize,
}

impl<V: Clone + Send + Sync + 'static> SingleFlight<V> {
    /// Creates a deduplicator that runs at most `max_in_flight` distinct calls at a time.
    pub fn new(max_in_flight: usize) -> Self {
        Self {
            in_flight: Arc::default(),
            max_in_flight,
        }
    }

    /// Returns true if a call for this key is in flight.
    pub fn is_in_flight(&self, key: &FlightKey) -> bool {
        self.in_flight.lock().contains_key(key)
    }

    /// Joins the call in flight for `key`, or starts one with `call`. Before starting, it checks `cached` for the
    /// result of a call that has just finished.
    pub async fn run<F>(
        &self,
        key: FlightKey,
        cached: impl FnOnce() -> Option<V>,
        call: impl FnOnce() -> F,
    ) -> Result<V, FlightError>
    where
        F: Future<Output = V> + Send + 'static,
    {
        let flight = {
            let mut in_flight = self.in_flight.lock();
            match in_flight.get(&key) {
                Some(flight) => flight.clone(),
                None if in_flight.len() >= self.max_in_flight => return Err(FlightError::Full),
                None => match cached() {
                    Some(value) => return Ok(value),
                    None => {
                        let flight = self.spawn_call(key, call());
                        in_flight.insert(key, flight.clone());
                        flight
                    }
                },
            }
        };
        flight.await
    }

    /// Runs the call in its own task, so that a client that disconnects does not cancel it for the other waiters.
    fn spawn_call(
        &self,
        key: FlightKey,
        call: impl Future<Output = V> + Send + 'static,
    ) -> Flight<V> {
        let in_flight = Arc::clone(&self.in_flight);
        let task = tokio::spawn(crate::trace::propagate(async move {
            // Remove the key from `in_flight` even if the call panics, so that the next request can start a new call.
            let _guard = RemoveOnDrop(in_flight, key);
            call.await
        }));
        task.map(|result| result.map_err(|error| FlightError::Aborted(error.to_string())))
            .boxed()
            .shared()
    }
}

struct RemoveOnDrop<V>(FlightMap<V>, FlightKey);

impl<V> Drop for RemoveOnDrop<V> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}
