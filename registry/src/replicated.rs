//! The metadata backend that stores the registry in a Raft group. It retries proposals across timeouts and leader
//! changes, and relies on command ids to apply each one only once.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_model::status::Status as ImageStatus;
use glimpse_replication::{Handle, LogIndex, Status, Unavailable};
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    Result,
    command::{Command, Envelope},
    metadata_backend::Backend,
    outcome::Outcome,
    shares,
    store::Reader,
};

/// Delay before retrying a proposal that was not accepted.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The size in bytes from which a command, together with the record that it rewrites, counts as a large write.
const LARGE_WRITE_BYTES: usize = 16 << 10;

/// How many large writes a node has under way at a time. The registry keeps disk space free for those.
pub(crate) const MAX_LARGE_WRITES: usize = 4;

/// A Raft group whose state machine is a [`crate::store::Store`].
pub(crate) struct RaftBackend {
    pub(crate) group: Handle<Outcome>,
    pub(crate) timeout: Duration,
    /// How long a leader may be silent before a new election starts.
    pub(crate) election_timeout: Duration,
    pub(crate) reader: Reader,
    pub(crate) large_writes: Semaphore,
}

impl RaftBackend {
    /// Returns the size of the record that a client's command writes again in full, however little it changes.
    fn rewritten_image_record_size(&self, command: &Command) -> usize {
        let (Command::AddTag { id, .. }
        | Command::RemoveTag { id, .. }
        | Command::SetStatus { id, .. }
        | Command::RestoreImage { id, .. }
        | Command::BeginUpload { id, .. }) = command
        else {
            return 0;
        };
        let image = self.reader.image(*id).ok().flatten();
        image.map_or(0, |image| image.weight())
    }

    /// Returns true if the command only takes access to an image away, which a nearly full disk must not prevent.
    fn only_revokes_access(&self, command: &Command) -> bool {
        if let Command::UpdateImage { id, attributes, .. } = command {
            let image = self.reader.image(*id).ok().flatten();
            return image
                .is_some_and(|image| shares::only_revokes_access(&image.attributes, attributes));
        }
        matches!(
            command,
            Command::SetStatus {
                to: ImageStatus::Deactivated,
                ..
            }
        )
    }

    /// Proposes a command, with retries. An attempt that timed out or lost its leader may still be applied. All
    /// attempts carry the same id, so the command is applied only once, whichever attempt gets the response.
    async fn propose_with_retries(&self, command: Bytes) -> Result<Outcome, Unavailable> {
        let leader = self.group.leader();
        let begun = Instant::now();
        // `may_apply`: an unanswered attempt may still be applied. `may_retry`: a retry after a timeout may help.
        let mut may_apply = false;
        let mut may_retry = true;

        loop {
            let before = *leader.borrow();
            let result = tokio::select! {
                biased;
                result = self.group.propose(command.clone()) => result,
                () = self.group.another_leader(before) => {
                    (may_apply, may_retry) = (true, true);
                    continue;
                }
                // No response yet, so the proposal may have been lost in transit. Retry it, but only once per leader,
                // because the leader may just be slow.
                () = tokio::time::sleep(self.election_timeout * 2), if may_retry && before.raft_id != 0 => {
                    (may_apply, may_retry) = (true, false);
                    continue;
                }
            };

            let in_time = begun.elapsed() < self.timeout;
            match result {
                Err(Unavailable::Timeout) if may_retry => (may_apply, may_retry) = (true, false),
                // A leader accepts no proposals during a leadership transfer. Wait briefly for the next one and retry.
                Err(Unavailable::NoLeader) if in_time => {
                    let next = self.group.another_leader(before);
                    let _ = tokio::time::timeout(RETRY_DELAY, next).await;
                }
                Err(Unavailable::Overloaded) if may_apply && in_time => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                // Only the last attempt was refused. An earlier one may still be applied, so report a timeout.
                Err(Unavailable::NoLeader | Unavailable::Overloaded) if may_apply => {
                    return Err(Unavailable::Timeout);
                }
                result => return result,
            }
        }
    }
}

#[async_trait]
impl Backend for RaftBackend {
    async fn apply(&self, envelope: Envelope) -> Result<Outcome> {
        let encoded = envelope.encode()?;
        let rewritten = self.rewritten_image_record_size(&envelope.command);
        let grows = envelope.command.grows() || rewritten >= LARGE_WRITE_BYTES;
        let _permits = if grows && encoded.len() + rewritten >= LARGE_WRITE_BYTES {
            let acquire = async {
                let share = if self.only_revokes_access(&envelope.command) {
                    None
                } else {
                    shares::acquire_project_large_write_permit().await
                };
                (share, self.large_writes.acquire().await)
            };
            let permits = tokio::time::timeout(self.timeout, acquire).await;
            Some(permits.map_err(|_| Unavailable::Overloaded)?)
        } else {
            None
        };
        if grows && self.group.status().tight && !self.only_revokes_access(&envelope.command) {
            return Err(Unavailable::Full.into());
        }
        Ok(self.propose_with_retries(encoded.into()).await?)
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
