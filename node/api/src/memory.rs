//! A memory budget (`limits.json_memory`) for partly received JSON request bodies and unsent JSON responses. Without
//! it, every connection with a slow client could hold a whole body or list page in memory.
//!
//! Small bodies are not counted, so ordinary requests still succeed when the budget is exhausted. The connection limit
//! bounds their total size. One project gets half of the budget, unless it has only one request.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use glimpse_auth::Context;
use parking_lot::Mutex;

use crate::{ApiError, ApiResult};

/// Bodies up to this many bytes do not count against the budget. A typical list page fits, and with the default
/// `limits.connections` all uncounted bodies together are no larger than the budget.
pub(crate) const MAX_UNCOUNTED_BYTES: usize = 64 << 10;

tokio::task_local! {
    /// The request that the task is handling.
    static REQUEST: Arc<RequestMemory>;
}

/// What the reservations of one request have in common.
#[derive(Debug)]
struct RequestMemory {
    caller: Arc<Context>,
    /// The sum of their counted bytes. It changes only while the budget is locked.
    counted: AtomicUsize,
}

impl RequestMemory {
    fn new(caller: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            caller,
            counted: AtomicUsize::new(0),
        })
    }
}

/// Runs a request's handler, so that its reservations count against the caller's project.
pub(crate) fn with_memory_charged_to_caller<F: Future>(
    caller: Arc<Context>,
    handler: F,
) -> impl Future<Output = F::Output> {
    REQUEST.scope(RequestMemory::new(caller), handler)
}

/// The memory budget shared by all requests on a node.
#[derive(Debug)]
pub struct MemoryBudget {
    limit: usize,
    /// The most that a project may reserve for several requests together.
    project_limit: usize,
    reserved: Mutex<Reserved>,
    refused: AtomicU64,
}

/// The reserved bytes.
#[derive(Debug, Default)]
struct Reserved {
    total: usize,
    by_project: HashMap<Option<String>, usize>,
}

impl MemoryBudget {
    /// Creates an unused budget of `limit` bytes.
    #[cfg(test)]
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Self::with_project_limit(limit, limit)
    }

    pub(crate) fn with_project_limit(limit: usize, project_limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            project_limit,
            reserved: Mutex::default(),
            refused: AtomicU64::new(0),
        })
    }

    /// Returns the number of bytes currently reserved.
    pub fn held(&self) -> u64 {
        self.reserved.lock().total as u64
    }

    /// Returns the number of reservations rejected so far.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Creates an empty reservation for one request or response body.
    pub fn reservation(self: &Arc<Self>) -> MemoryReservation {
        MemoryReservation {
            budget: Arc::clone(self),
            request: REQUEST.try_with(Arc::clone).ok(),
            counted: 0,
        }
    }

    /// Like [`Self::reservation`], for code that runs outside the request's handler.
    pub(crate) fn empty_reservation_for_caller(
        self: &Arc<Self>,
        caller: Arc<Context>,
    ) -> MemoryReservation {
        MemoryReservation {
            budget: Arc::clone(self),
            request: Some(RequestMemory::new(caller)),
            counted: 0,
        }
    }
}

/// A memory reservation for one request or response body, released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: Arc<MemoryBudget>,
    request: Option<Arc<RequestMemory>>,
    counted: usize,
}

impl MemoryReservation {
    /// Resizes the reservation to `bytes`. If the budget is exhausted, fails with 503 and keeps the old size.
    pub(crate) fn resize(&mut self, bytes: usize) -> ApiResult<()> {
        let wanted = if bytes <= MAX_UNCOUNTED_BYTES {
            0
        } else {
            bytes
        };
        if wanted == self.counted {
            return Ok(());
        }
        let budget = &self.budget;
        let request = self.request.as_deref();
        let project = request.and_then(|request| request.caller.project_id.clone());

        let mut reserved = budget.reserved.lock();
        let others = reserved.total - self.counted;
        let own = reserved.by_project.get(&project).copied().unwrap_or(0) - self.counted;
        let same_request = request.map_or(0, |request| {
            request.counted.load(Ordering::Relaxed) - self.counted
        });
        // A project's only request may exceed its share, so that a small budget still admits a large page or record.
        let fits = wanted <= budget.limit.saturating_sub(others)
            && (own == same_request || wanted <= budget.project_limit.saturating_sub(own));
        if wanted > self.counted && !fits {
            budget.refused.fetch_add(1, Ordering::Relaxed);
            return Err(ApiError::busy("large requests and responses"));
        }

        if let Some(request) = request {
            request
                .counted
                .store(same_request + wanted, Ordering::Relaxed);
        }
        reserved.total = others + wanted;
        match own + wanted {
            0 => reserved.by_project.remove(&project),
            bytes => reserved.by_project.insert(project, bytes),
        };
        self.counted = wanted;
        Ok(())
    }

    /// Ties the reservation to the response's bytes, so that it is released only when the connection has dropped them
    /// all. If the HTTP body owned it instead, it would be released when the bytes are queued, long before sending.
    pub(crate) fn attach_to_bytes(self, response: Vec<u8>) -> Bytes {
        if self.counted == 0 {
            return response.into();
        }
        Bytes::from_owner(ReservedBytes {
            bytes: response,
            _reservation: self,
        })
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        // Shrinking never fails.
        drop(self.resize(0));
    }
}

struct ReservedBytes {
    bytes: Vec<u8>,
    _reservation: MemoryReservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_reservations_count_until_dropped() {
        let memory = MemoryBudget::new(4 * MAX_UNCOUNTED_BYTES);
        let mut body = memory.reservation();
        body.resize(MAX_UNCOUNTED_BYTES).unwrap();
        assert_eq!(memory.held(), 0);
        body.resize(2 * MAX_UNCOUNTED_BYTES).unwrap();
        body.resize(3 * MAX_UNCOUNTED_BYTES).unwrap();
        let mut other = memory.reservation();
        let refused = other.resize(2 * MAX_UNCOUNTED_BYTES).unwrap_err();
        assert_eq!((refused.status.as_u16(), memory.refused()), (503, 1));
        assert!(refused.retry_after.is_some());
        // Small reservations still succeed, and existing ones can shrink.
        other.resize(MAX_UNCOUNTED_BYTES).unwrap();
        body.resize(2 * MAX_UNCOUNTED_BYTES).unwrap();
        other.resize(2 * MAX_UNCOUNTED_BYTES).unwrap();
        assert_eq!(memory.held(), 4 * MAX_UNCOUNTED_BYTES as u64);
        drop((body, other));
        assert_eq!(memory.held(), 0);
    }

    #[test]
    fn response_slices_keep_reservation_alive() {
        let memory = MemoryBudget::new(4 * MAX_UNCOUNTED_BYTES);
        let response = vec![7; 2 * MAX_UNCOUNTED_BYTES];
        let mut reservation = memory.reservation();
        reservation.resize(response.len()).unwrap();
        let bytes = reservation.attach_to_bytes(response);
        // Keep a slice, as a connection's write queue would.
        let part = bytes.slice(2 * MAX_UNCOUNTED_BYTES - 1..);
        drop(bytes);
        assert_eq!(memory.held(), 2 * MAX_UNCOUNTED_BYTES as u64);
        assert_eq!(part, [7][..]);
        drop(part);
        assert_eq!(memory.held(), 0);
    }
}
