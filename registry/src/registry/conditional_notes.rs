//! Writes an internal record on the condition that it still has the value that the caller has read.
//!
//! As in [`super::membership`], the condition is in the command's ID, which is a digest of the key and the expected
//! value. Of the commands that expect the same value, the state machine therefore applies only the first. Every release
//! deduplicates commands in this way, so the condition needs no feature level. With Raft, it holds only among conditional
//! writes: one that is under way can still overwrite a plain [`Registry::put_note`].

use std::ops::Range;

use glimpse_model::image::Bounds;
use glimpse_replication::{Fault, Unavailable};

use super::Registry;
use crate::{
    Result,
    cluster::ClusterCommand,
    command::{Command, CommandId, Envelope},
    machine::StateView,
};

/// The values of [`CommandId::sequence`] that conditional writes use, in this order. If a record returns to an earlier
/// value, the ID for that value is used up, and all writers go on to the next.
const SEQUENCES: Range<u64> = FIRST_SEQUENCE..FIRST_SEQUENCE + 8;
const FIRST_SEQUENCE: u64 = u64::from_be_bytes(*b"records\0");

/// Returns the [`CommandId::client`] of the writes that expect this value. All releases must compute the same.
fn condition(key: &str, expected: Option<&str>) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(blake3::hash(key.as_bytes()).as_bytes());
    if let Some(value) = expected {
        hasher.update(blake3::hash(value.as_bytes()).as_bytes());
    }
    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    u128::from_be_bytes(digest)
}

/// Returns true if `envelope` is a conditional write whose record has another value by now. This is for a database,
/// which keeps no history of IDs.
pub(crate) fn is_outdated(envelope: &Envelope, view: &impl StateView) -> Result<bool, Fault> {
    let Command::Cluster(ClusterCommand::PutNote { key, .. }) = &envelope.command else {
        return Ok(false);
    };
    Ok(SEQUENCES.contains(&envelope.id.sequence)
        && envelope.id.client != condition(key, view.note(key)?.as_deref()))
}

impl Registry {
    /// Like [`Self::put_note`], but only if the record still has the value `expected`. Returns true if it has the value
    /// `new` afterwards.
    pub async fn replace_note(
        &self,
        key: &str,
        expected: Option<&str>,
        new: Option<&str>,
    ) -> Result<bool> {
        let mut current = self.read().await?.note(key)?;
        let mut sequences = SEQUENCES;

        // Only the record shows whose write was applied, because a duplicate gets the outcome of the first command.
        while current.as_deref() == expected && expected != new {
            // Do not use up an ID with a command that would be rejected.
            if let Some(reason) = self.closed() {
                return Err(Unavailable::Backend(reason).into());
            }
            let note = new.map(str::to_owned);
            let Some(sequence) = sequences.next() else {
                // A client can make a record return to one value again and again. That must not freeze the record.
                return self.put_note(key, note).await.map(|()| true);
            };

            let command = Command::Cluster(ClusterCommand::PutNote {
                key: key.to_owned(),
                note,
            });
            let envelope = Envelope {
                id: CommandId {
                    client: condition(key, expected),
                    sequence,
                },
                proposer: self.node(),
                time: self.command_time(&command).await?,
                command,
                bounds: Bounds::default(),
                only_at: None,
            };
            self.backend.apply(envelope).await?;
            current = self.read_local().note(key)?;
        }
        Ok(current.as_deref() == new)
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc, time::Duration};

    use glimpse_replication::testing::HostClock;

    use super::*;
    use crate::testing::single_node_config;

    fn open(dir: &Path) -> Registry {
        let config = single_node_config(dir.join("registry"), Duration::from_secs(300), 1);
        Registry::open(config, Arc::new(HostClock::default())).unwrap()
    }

    #[tokio::test]
    async fn only_one_of_two_simultaneous_writes_is_applied_even_if_the_value_recurs() {
        let dir = tempfile::tempdir().unwrap();
        let registry = open(dir.path());
        for _ in SEQUENCES {
            registry.put_note("key", None).await.unwrap();
            let (first, second) = tokio::join!(
                registry.replace_note("key", None, Some("first")),
                registry.replace_note("key", None, Some("second")),
            );
            let stored = registry.read_local().note("key").unwrap().unwrap();
            assert_eq!(first.unwrap(), stored == "first");
            assert_eq!(second.unwrap(), stored == "second");
        }
    }

    #[tokio::test]
    async fn value_that_keeps_recurring_can_still_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let registry = open(dir.path());
        for _ in 0..2 * SEQUENCES.count() {
            assert!(registry.replace_note("key", None, Some("a")).await.unwrap());
            assert!(!registry.replace_note("key", Some("b"), None).await.unwrap());
            assert!(registry.replace_note("key", Some("a"), None).await.unwrap());
        }
    }
}
