//! A listener that serves in its own task, and the drain that stops it.

use std::net::SocketAddr;

use glimpse_cache::Mappings;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::{DrainOutcome, Server, Service};

/// A listener that is serving. Dropping this handle does not stop it.
pub struct RunningListener {
    /// The bound address.
    pub address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<DrainOutcome>,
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
            task: tokio::spawn(self.run(service, mappings, stop.clone())),
            stop,
        }
    }
}

impl RunningListener {
    /// Cancels the listener's stop signal and waits until its connections have ended.
    pub async fn stop(self) -> Result<DrainOutcome, JoinError> {
        self.stop.cancel();
        self.task.await
    }

    /// Stops a listener that serves transfers, and warns if `limits.drain_timeout` cut any of them short.
    pub async fn drain(self) -> Result<(), JoinError> {
        if let DrainOutcome { cut: cut @ 1.. } = self.stop().await? {
            tracing::warn!(
                cut,
                "closed active connections because limits.drain_timeout expired"
            );
        }
        Ok(())
    }
}
