//! Questions that are on their way: whoever asks the same waits for that answer.

use std::{collections::HashMap, sync::Arc};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;

/// A hash of the question.
type Key = [u8; 32];
type Flight<V> = Shared<BoxFuture<'static, Result<V, NoAnswer>>>;
type Open<V> = Arc<Mutex<HashMap<Key, Flight<V>>>>;

/// Why a question was not asked to its end.
#[derive(Debug, Clone)]
pub(crate) enum NoAnswer {
    /// Too many others are on their way.
    Full,
    /// Its task has ended so.
    Broken(String),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Flights<V> {
    open: Open<V>,
    most: usize,
}

impl<V: Clone + Send + Sync + 'static> Flights<V> {
    /// So many at once.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            open: Arc::default(),
            most,
        }
    }

    /// Whether the question of this key is on its way.
    pub(crate) fn has(&self, key: &Key) -> bool {
        self.open.lock().contains_key(key)
    }

    /// The answer to the question of this key: of one that is on its way, or else of `ask`. What
    /// landed just before is in `known`.
    pub(crate) async fn answer<F>(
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

    /// In a task of its own, so that a client that leaves takes nothing from others who wait for the same.
    fn take_off(&self, key: Key, asking: impl Future<Output = V> + Send + 'static) -> Flight<V> {
        let open = Arc::clone(&self.open);
        let task = tokio::spawn(async move {
            // However this ends, the next request may ask again.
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
