//! Where a registry is kept: in a Raft group (`replicated`), or in a database that others write to as well.
//!
//! A home orders commands, makes what follows from them durable, and keeps the tables of this node up to date. It knows no
//! rule of images: [`crate::machine`] decides in all of them, and every [`crate::View`] is one of those tables.

use async_trait::async_trait;
use glimpse_replication::{LogIndex, Status, Unavailable};

use crate::{Result, command::Envelope, outcome::Outcome};

/// What a [`crate::Registry`] needs of the place where it is kept.
#[async_trait]
pub trait Home: Send + Sync {
    /// Has the machine decide on a command, once. On return what it changed is durable, and in the tables of this node.
    ///
    /// # Errors
    /// After [`Unavailable::Timeout`] and [`Unavailable::Stopped`] it may be applied all the same, after no other.
    async fn apply(&self, envelope: Envelope) -> Result<Outcome>;

    /// An index up to which the tables of this node are, and behind which nothing was acknowledged before this call.
    async fn read_index(&self) -> Result<LogIndex, Unavailable>;

    /// What it says of itself.
    fn status(&self) -> Status;

    /// Ends it in order.
    async fn stop(&self) -> Result<()>;

    /// Resolves when it has stopped on a fault, with the reason.
    async fn faulted(&self) -> String;
}
