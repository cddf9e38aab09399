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
type Key = [u8; 32];
type Flight<V> = Shared<BoxFuture<'static, Result<V, NoAnswer>>>;
type Open<V> = Arc<Mutex<HashMap<Key, Flight<V>>>>;

/// Why a call produced no result.
#[derive(Debug, Clone)]
pub enum NoAnswer {
    /// Too many other calls are in flight.
    Full,
    /// The call's task panicked or was cancelled, with this message.
    Broken(String),
}

/// Deduplicates concurrent calls by key.
#[derive(Debug)]
pub struct Flights<V> {
    open: Open<V>,
    most: usize,
}

impl<V: Clone + Send + Sync + 'static> Flights<V> {
    /// Creates an empty set with the given limit on calls in flight.
    pub fn new(most: usize) -> Self {
        Self {
            open: Arc::default(),
            most,
        }
    }

    /// Returns true if a call for this key is in flight.
    pub fn has(&self, key: &Key) -> bool {
        self.open.lock().contains_key(key)
    }

    /// Joins the call in flight for `key`, or starts one with `ask`. Before starting, it checks `known` for the result
    /// of a call that has just finished.
    pub async fn answer<F>(
        &self,
        key: Key,
        known: impl FnOnce() -> Option<V>,
        ask: impl FnOnce() -> F,
    ) -> Result<V, NoAnswer>
    where
        F: Future<Output = V> + Send + 'static,
    {
        let flight = {
            let mut open = self.open.lock();
            match open.get(&key) {
                Some(flight) => flight.clone(),
                None if open.len() >= self.most => return Err(NoAnswer::Full),
                None => match known() {
                    Some(value) => return Ok(value),
                    None => {
                        let flight = self.take_off(key, ask());
                        open.insert(key, flight.clone());
                        flight
                    }
                },
            }
        };
        flight.await
    }

    /// Runs the call in its own task, so that a client that disconnects does not cancel it for the other waiters.
    fn take_off(&self, key: Key, asking: impl Future<Output = V> + Send + 'static) -> Flight<V> {
        let open = Arc::clone(&self.open);
        let task = tokio::spawn(async move {
            // Remove the entry however the task ends, so that the next request can start a new call.
            let _landing = Landing(open, key);
            asking.await
        });
        task.map(|done| done.map_err(|broken| NoAnswer::Broken(broken.to_string())))
            .boxed()
            .shared()
    }
}

struct Landing<V>(Open<V>, Key);

impl<V> Drop for Landing<V> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}
