//! The interface to a registry's metadata backend: either a Raft group (`replicated`) or a database that other services
//! also write to.
//!
//! A backend orders commands, makes their effects durable, and keeps this node's tables up to date. It contains no
//! image logic: with every backend, [`crate::machine`] makes the decisions and every [`crate::View`] reads the local
//! tables.

use async_trait::async_trait;
use glimpse_replication::{LogIndex, Status, Unavailable};

use crate::{Result, command::Envelope, outcome::Outcome};

/// The operations that a [`crate::Registry`] needs from its metadata backend.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Runs a command through the state machine, at most once. On return, its changes are durable and visible in this
    /// node's tables.
    ///
    /// # Errors
    /// After [`Unavailable::Timeout`] or [`Unavailable::Stopped`], the command may still be applied. After any other
    /// error it is not.
    async fn apply(&self, envelope: Envelope) -> Result<Outcome>;

    /// Returns a log index that this node has applied and that covers every write acknowledged before this call.
    async fn read_index(&self) -> Result<LogIndex, Unavailable>;

    /// Applies to this node's tables the writes that [`Self::read_index`] misses if it asks a replica that lags.
    async fn catch_up_with_primary(&self) -> Result<(), Unavailable> {
        Ok(())
    }

    /// Returns the backend's current status.
    fn status(&self) -> Status;

    /// Returns when the backend last became unavailable, even if it has recovered since. `None` if it never did.
    fn last_outage_start(&self) -> Option<tokio::time::Instant> {
        None
    }

    /// Returns why the backend refuses all writes although it may still serve reads, if it does.
    fn write_refusal(&self) -> Option<String> {
        None
    }

    /// Shuts the backend down gracefully.
    async fn stop(&self) -> Result<()>;

    /// Resolves with the reason once the backend has stopped because of a fault.
    async fn faulted(&self) -> String;
}
