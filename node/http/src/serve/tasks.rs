//! The tasks of a listener's open connections, which a shutdown waits for and finally aborts.

use std::{collections::HashMap, time::Instant};

use glimpse_base::concurrency::log_throttle::LogThrottle;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

use super::{BAD_REQUEST_LOG_INTERVAL, Counters, connection::ConnectionError};

pub(super) struct ConnectionTasks {
    tasks: JoinSet<Result<(), ConnectionError>>,
    /// A `JoinSet` can only abort all of its tasks.
    handles: HashMap<Id, AbortHandle>,
    counters: Counters,
    bad_request_log: LogThrottle,
}

impl ConnectionTasks {
    pub(super) fn new(counters: Counters) -> Self {
        Self {
            tasks: JoinSet::new(),
            handles: HashMap::new(),
            counters,
            bad_request_log: LogThrottle::new(BAD_REQUEST_LOG_INTERVAL),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn spawn(
        &mut self,
        connection: impl Future<Output = Result<(), ConnectionError>> + Send + 'static,
    ) {
        self.counters.accepted.inc();
        self.counters.open.inc();
        let handle = self.tasks.spawn(connection);
        self.handles.insert(handle.id(), handle);
    }

    /// Waits until a connection ends, and returns its task. Returns `None` if none is open. It is safe to cancel.
    pub(super) async fn join_next(&mut self) -> Option<Id> {
        let (id, ended) = match self.tasks.join_next_with_id().await? {
            Ok((id, result)) => (id, Ok(result)),
            Err(cause) => (cause.id(), Err(cause)),
        };
        self.handles.remove(&id);
        self.record_connection_end(ended);
        Some(id)
    }

    /// Aborts all connections except those in `kept`, waits until they have ended, and returns their number.
    pub(super) async fn abort_except(&mut self, kept: &[Id]) -> usize {
        let mut aborted = 0;
        for (id, handle) in &self.handles {
            if !kept.contains(id) {
                handle.abort();
                aborted += 1;
            }
        }

        let mut left = aborted;
        while left > 0
            && let Some(id) = self.join_next().await
        {
            left -= usize::from(!kept.contains(&id));
        }
        aborted
    }

    fn record_connection_end(&mut self, ended: Result<Result<(), ConnectionError>, JoinError>) {
        self.counters.open.dec();
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(ConnectionError { client, cause })) => {
                self.counters.failed.inc();
                // Log a request in the wrong protocol here, because it never reaches the API or its access log.
                if cause.is_wrong_protocol()
                    && let Some(count) = self.bad_request_log.record(Instant::now())
                {
                    tracing::info!(
                        client.address = %client,
                        %cause,
                        count,
                        "a request that is not HTTP was refused, and its connection closed"
                    );
                } else {
                    tracing::debug!(client.address = %client, %cause, "connection ended");
                }
            }
            Err(cause) => {
                self.counters.failed.inc();
                if cause.is_panic() {
                    tracing::error!(%cause, "a handler panicked; its connection is closed");
                }
            }
        }
    }
}
