//! The metadata backend that stores the registry in a Raft group. It retries proposals across timeouts and leader
//! changes, and relies on command ids to apply each one only once.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_replication::{Handle, LogIndex, Status, Unavailable};
use tokio::time::Instant;

use crate::{Result, command::Envelope, encoding::encode_envelope, home::Home, outcome::Outcome};

/// Delay before retrying a proposal that was not accepted.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A Raft group whose state machine is a [`crate::store::Store`].
pub(crate) struct RaftBackend {
    pub(crate) group: Handle<Outcome>,
    pub(crate) timeout: Duration,
    /// How long a leader may be silent before a new election starts.
    pub(crate) election_timeout: Duration,
}

impl RaftBackend {
    /// Proposes a command, with retries. An attempt that timed out or lost its leader may still be applied. All
    /// attempts carry the same id, so the command is applied only once, whichever attempt gets the response.
    async fn propose_with_retries(&self, command: Bytes) -> Result<Outcome, Unavailable> {
        let leader = self.group.leader();
        let begun = Instant::now();
        // `open`: an unanswered attempt may still be applied. `again`: a retry after a timeout is still worthwhile.
        let (mut open, mut again) = (false, true);
        loop {
            let before = *leader.borrow();
            let answer = tokio::select! {
                biased;
                answer = self.group.propose(command.clone()) => answer,
                () = self.group.another_leader(before) => {
                    (open, again) = (true, true);
                    continue;
                }
                // No response yet, so the proposal may have been lost in transit. Retry it, but only once per leader,
                // because the leader may just be slow.
                () = tokio::time::sleep(self.election_timeout * 2), if again && before.raft_id != 0 => {
                    (open, again) = (true, false);
                    continue;
                }
            };
            let in_time = begun.elapsed() < self.timeout;
            match answer {
                Err(Unavailable::Timeout) if again => (open, again) = (true, false),
                // A leader accepts no proposals during a leadership transfer. Wait briefly for the next one and retry.
                Err(Unavailable::NoLeader) if in_time => {
                    let next = self.group.another_leader(before);
                    let _ = tokio::time::timeout(RETRY_DELAY, next).await;
                }
                Err(Unavailable::Overloaded) if open && in_time => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                // Only the last attempt was refused. An earlier one may still be applied, so report a timeout.
                Err(Unavailable::NoLeader | Unavailable::Overloaded) if open => {
                    return Err(Unavailable::Timeout);
                }
                answer => return answer,
            }
        }
    }
}

#[async_trait]
impl Home for RaftBackend {
    async fn apply(&self, envelope: Envelope) -> Result<Outcome> {
        if envelope.command.grows() && self.group.status().tight {
            return Err(Unavailable::Full.into());
        }
        Ok(self
            .propose_with_retries(encode_envelope(&envelope)?.into())
            .await?)
    }

    async fn read_index(&self) -> Result<LogIndex, Unavailable> {
        self.group.read_index().await
    }

    fn status(&self) -> Status {
        self.group.status()
    }

    async fn stop(&self) -> Result<()> {
        Ok(self.group.stop().await?)
    }

    async fn faulted(&self) -> String {
        self.group.faulted().await
    }
}
