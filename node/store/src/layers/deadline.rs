//! A layer that puts a timeout on every store call.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time::timeout;

use super::{Call, Layer, Operation};
use crate::{Result, StoreError};

/// Timeout multiplier for operations that consist of many requests, each of which has the driver's own timeout.
const MULTI_REQUEST_FACTOR: u32 = 40;

/// A layer that fails a call with `Unavailable` if the store does not respond within this time. Writing, deleting and
/// listing objects can take many requests, so they get `MULTI_REQUEST_FACTOR` times as long.
#[derive(Debug, Clone, Copy)]
pub struct Deadline(pub Duration);

#[async_trait]
impl Layer for Deadline {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        let limit = match operation {
            Operation::Stat | Operation::Get | Operation::Read | Operation::Put => self.0,
            Operation::Write | Operation::Delete | Operation::List => {
                self.0.saturating_mul(MULTI_REQUEST_FACTOR)
            }
        };
        let result = timeout(limit, call).await;
        result.unwrap_or_else(|_| Err(StoreError::silent(limit)))
    }
}
