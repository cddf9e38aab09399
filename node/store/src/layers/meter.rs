//! Counts what a store does, for whoever shows metrics.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;

use super::{Call, Layer, Operation};
use crate::{Result, StoreError};

/// Each operation with its name.
const NAMES: [(Operation, &str); 7] = [
    (Operation::Stat, "stat"),
    (Operation::Get, "get"),
    (Operation::Read, "read"),
    (Operation::Put, "put"),
    (Operation::Write, "write"),
    (Operation::Delete, "delete"),
    (Operation::List, "list"),
];

/// The totals of one store.
#[derive(Debug, Default)]
pub struct Meter(Mutex<[Reading; NAMES.len()]>);

/// Those of one operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// Calls that have ended.
    pub calls: u64,
    /// Those that failed. That an object is missing, there or in use is an answer.
    pub failures: u64,
    /// What they took.
    pub time: Duration,
    /// Of image data.
    pub bytes: u64,
}

impl Meter {
    /// By the name of each operation.
    pub fn readings(&self) -> impl Iterator<Item = (&'static str, Reading)> {
        let all = *self.0.lock();
        NAMES
            .map(|(operation, name)| (name, all[operation as usize]))
            .into_iter()
    }
}

#[async_trait]
impl Layer for Meter {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        let began = Instant::now();
        let result = call.await;
        let answered = matches!(
            result,
            Ok(_) | Err(StoreError::NotFound | StoreError::Exists | StoreError::InUse)
        );
        let reading = &mut self.0.lock()[operation as usize];
        reading.calls += 1;
        reading.failures += u64::from(!answered);
        reading.time += began.elapsed();
        result
    }

    fn moved(&self, operation: Operation, bytes: usize) {
        self.0.lock()[operation as usize].bytes += bytes as u64;
    }
}
