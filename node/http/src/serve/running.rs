//! A listener that serves in its own task, and the drain that stops it.

use std::net::SocketAddr;

use axum::Router;
use glimpse_cache::Mappings;
use tokio::{
    task::{JoinError, JoinHandle},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{DrainOutcome, Server, Service};

/// A listener that is serving. By default, dropping this handle does not stop it.
pub struct RunningListener {
    /// The bound address.
    pub address: SocketAddr,
    stop: CancellationToken,
    end_drain: CancellationToken,
    task: JoinHandle<DrainOutcome>,
    aborts_on_drop: bool,
}

impl Server {
    /// Runs [`Server::run`] in a new task.
    pub fn spawn(
        self,
        service: impl Service,
        mappings: Mappings,
        stop: CancellationToken,
    ) -> RunningListener {
        RunningListener {
            address: self.address,
            end_drain: self.end_drain.clone(),
            task: glimpse_base::concurrency::spawn(self.run(service, mappings, stop.clone())),
            stop,
            aborts_on_drop: false,
        }
    }

    /// Serves `router` in a new task. Unlike [`Self::spawn`], it is not compiled again in the calling crate.
    pub fn spawn_router(self, router: Router, stop: CancellationToken) -> RunningListener {
        self.spawn(router, Mappings::default(), stop)
    }
}

impl RunningListener {
    /// Makes dropping this handle abort the listener and its connections.
    pub fn abort_on_drop(mut self) -> Self {
        self.aborts_on_drop = true;
        self
    }

    /// Cancels the listener's stop signal and waits until its connections have ended.
    pub async fn stop(mut self) -> Result<DrainOutcome, JoinError> {
        self.stop.cancel();
        (&mut self.task).await
    }

    /// Stops a listener that serves transfers. Cuts those that still run at `deadline`, or at the listener's own drain
    /// timeout if that comes first, and warns about them. Uploads that the shutdown waits for postpone that.
    pub async fn drain(mut self, deadline: Instant) -> Result<(), JoinError> {
        self.stop.cancel();
        let in_time = timeout_at(deadline, &mut self.task).await;
        let outcome = match in_time {
            Ok(outcome) => outcome,
            Err(_) => {
                self.end_drain.cancel();
                (&mut self.task).await
            }
        };
        if let DrainOutcome { cut: cut @ 1.. } = outcome? {
            tracing::warn!(
                cut,
                "closed active connections because their time to finish had ended (limits.drain_timeout, \
                 limits.upload_shutdown_timeout)"
            );
        }
        Ok(())
    }
}

impl Drop for RunningListener {
    fn drop(&mut self) {
        if self.aborts_on_drop {
            self.task.abort();
        }
    }
}
