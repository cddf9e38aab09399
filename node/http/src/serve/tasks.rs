//! The tasks of a listener's open connections, which a shutdown waits for and finally aborts.

use std::time::Instant;

use glimpse_base::concurrency::log_throttle::LogThrottle;
use tokio::task::{JoinError, JoinSet};

use super::{BAD_REQUEST_LOG_INTERVAL, Counters, connection::ConnectionError};

pub(super) struct ConnectionTasks {
    tasks: JoinSet<Result<(), ConnectionError>>,
    counters: Counters,
    bad_request_log: LogThrottle,
}

impl ConnectionTasks {
    pub(super) fn new(counters: Counters) -> Self {
        Self {
            tasks: JoinSet::new(),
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
        self.tasks.spawn(connection);
    }

    /// Waits until a connection ends. Returns `None` if none is open. It is safe to cancel.
    pub(super) async fn join_next(&mut self) -> Option<()> {
        let ended = self.tasks.join_next().await?;
        self.record_connection_end(ended);
        Some(())
    }

    /// Aborts all connections, waits until they have ended, and returns their number.
    pub(super) async fn abort_all(&mut self) -> usize {
        let aborted = self.count();
        self.tasks.abort_all();
        while self.join_next().await.is_some() {}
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
