//! A layer that counts a store's operations for metrics.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;

use super::{Call, Layer, Operation};
use crate::{Result, StoreError};

/// The metric label of each operation.
const OPERATION_LABELS: [(Operation, &str); 7] = [
    (Operation::Stat, "stat"),
    (Operation::Get, "get"),
    (Operation::Read, "read"),
    (Operation::Put, "put"),
    (Operation::Write, "write"),
    (Operation::Delete, "delete"),
    (Operation::List, "list"),
];

/// The operation counters of one store.
#[derive(Debug, Default)]
pub struct Meter(Mutex<[Reading; OPERATION_LABELS.len()]>);

/// The counters of one operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// Number of completed calls.
    pub calls: u64,
    /// Number of failed calls. `NotFound`, `Exists` and `InUse` are valid responses and do not count.
    pub failures: u64,
    /// Total duration of the calls.
    pub time: Duration,
    /// Bytes of image data transferred.
    pub bytes: u64,
}

impl Meter {
    /// Returns the name and the counters of each operation.
    pub fn readings(&self) -> impl Iterator<Item = (&'static str, Reading)> {
        let all = *self.0.lock();
        OPERATION_LABELS
            .map(|(operation, name)| (name, all[operation as usize]))
            .into_iter()
    }
}

#[async_trait]
impl Layer for Meter {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        let began = Instant::now();
        let result = call.await;
        let is_success = matches!(
            result,
            Ok(_) | Err(StoreError::NotFound | StoreError::Exists | StoreError::InUse)
        );
        let reading = &mut self.0.lock()[operation as usize];
        reading.calls += 1;
        reading.failures += u64::from(!is_success);
        reading.time += began.elapsed();
        result
    }

    fn moved(&self, operation: Operation, bytes: usize) {
        self.0.lock()[operation as usize].bytes += bytes as u64;
    }
}
