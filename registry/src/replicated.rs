//! The home of a registry in a Raft group.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_replication::{Handle, LogIndex, Status, Unavailable};
use tokio::time::Instant;

use crate::{Result, command::Envelope, encoding::encode_envelope, home::Home, outcome::Outcome};

/// After so long a command is proposed again that was not taken.
const SOON: Duration = Duration::from_millis(50);

/// A group whose machine is a [`crate::store::Store`].
pub(crate) struct Replicated {
    pub(crate) group: Handle<Outcome>,
    pub(crate) timeout: Duration,
    /// How long a leader may be silent.
    pub(crate) election: Duration,
}

impl Replicated {
    /// Proposes a command until it is answered. One whose answer does not come in time, or whose leader has
    /// gone, may be applied all the same: it has its id, so it is applied once, whichever attempt is answered.
    async fn insist(&self, command: Bytes) -> Result<Outcome, Unavailable> {
        let leader = self.group.leader();
        let begun = Instant::now();
        // Whether an attempt without an answer may be applied, and whether another one is worth it.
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
                // It may have been lost on its way. Once for each leader: it may as well take long.
                () = tokio::time::sleep(self.election * 2), if again && before.raft_id != 0 => {
                    (open, again) = (true, false);
                    continue;
                }
            };
            let in_time = begun.elapsed() < self.timeout;
            match answer {
                Err(Unavailable::Timeout) if again => (open, again) = (true, false),
                // A leader that is handing over takes nothing, and the next one is there soon.
                Err(Unavailable::NoLeader) if in_time => {
                    let next = self.group.another_leader(before);
                    let _ = tokio::time::timeout(SOON, next).await;
                }
                Err(Unavailable::Overloaded) if open && in_time => tokio::time::sleep(SOON).await,
                // That holds for the last attempt only.
                Err(Unavailable::NoLeader | Unavailable::Overloaded) if open => {
                    return Err(Unavailable::Timeout);
                }
                answer => return answer,
            }
        }
    }
}

#[async_trait]
impl Home for Replicated {
    async fn apply(&self, envelope: Envelope) -> Result<Outcome> {
        if envelope.command.grows() && self.group.status().tight {
            return Err(Unavailable::Full.into());
        }
        Ok(self.insist(encode_envelope(&envelope)?.into()).await?)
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
