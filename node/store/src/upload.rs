//! The check of the declared size, which the uploads of all drivers share.

use crate::{Result, StoreError};

/// Counts the bytes of an upload and checks them against the declared size.
pub(crate) struct SizeCheck {
    pub(crate) declared: Option<u64>,
    pub(crate) written: u64,
}

impl SizeCheck {
    pub(crate) fn new(declared: Option<u64>) -> Self {
        let written = 0;
        Self { declared, written }
    }

    /// Adds `bytes` to the count. Fails with `Damaged` if that exceeds the declared size.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.written += bytes as u64;
        match self.declared {
            Some(declared) if self.written > declared => self.finish().map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the total, or `Damaged` if it differs from the declared size.
    pub(crate) fn finish(&self) -> Result<u64> {
        match (self.declared, self.written) {
            (Some(declared), written) if written != declared => Err(StoreError::Damaged(format!(
                "received {written} bytes, but {declared} were declared"
            ))),
            (_, written) => Ok(written),
        }
    }
}
