//! Finds out which snapshots can be restored, and deletes those that are no longer needed.
//!
//! A failed read says nothing about a snapshot. Such a snapshot is not deleted as damaged, and does not count towards
//! `keep` either.

use std::collections::BTreeMap;

use glimpse_data::records::snapshots::destination::{Destination, StoredSnapshot};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;

use super::decide::{self, Problem};

/// What this process has learned by reading snapshots. The methods take one cluster's snapshots, oldest first.
#[derive(Default)]
pub(crate) struct Retention {
    /// The newest snapshot that was read back intact.
    pub(crate) verified: Option<StoredSnapshot>,
    /// The snapshots whose last verification failed.
    problems: BTreeMap<StoredSnapshot, Problem>,
}

impl Retention {
    /// Verifies snapshots from the newest backwards until one is intact. If one cannot be read, stops there and returns
    /// it with the error.
    pub(crate) async fn find_newest_intact(
        &mut self,
        destination: &Destination,
        snapshots: &[StoredSnapshot],
    ) -> Option<(StoredSnapshot, StoreError)> {
        self.problems.retain(|stored, _| snapshots.contains(stored));
        for stored in snapshots.iter().rev() {
            if Some(stored) == self.verified.as_ref() {
                return None;
            }
            match self.verify(destination, stored).await {
                Ok(()) => {
                    self.verified = Some(stored.clone());
                    return None;
                }
                Err(StoreError::Damaged(_) | StoreError::NotFound) => {}
                Err(error) => return Some((stored.clone(), error)),
            }
        }
        self.verified = None;
        None
    }

    /// Deletes the snapshots before the verified one that are damaged or beyond `keep`. An error comes with the name of
    /// its snapshot.
    pub(crate) async fn delete_expired(
        &mut self,
        destination: &Destination,
        snapshots: &[StoredSnapshot],
        keep: usize,
    ) -> Result<(), (String, StoreError)> {
        let Some(verified) = snapshots
            .iter()
            .position(|stored| Some(stored) == self.verified.as_ref())
        else {
            return Ok(());
        };

        // The earlier results may be days old, so read again what the decision depends on.
        for stored in &snapshots[..verified] {
            if self.problems.contains_key(stored) && !is_planted("a read error proves damage") {
                drop(self.verify(destination, stored).await);
            }
        }
        let expired = decide::select_expired_snapshots(snapshots, verified, &self.problems, keep);
        if !expired.is_empty()
            && let Err(error) = self.verify(destination, &snapshots[verified]).await
        {
            self.verified = None;
            return Err((snapshots[verified].name.to_string(), error));
        }

        for stored in expired {
            let name = stored.name.to_string();
            match destination.store.delete(&stored.url).await {
                Ok(()) if self.problems.get(stored) == Some(&Problem::Damaged) => {
                    tracing::warn!(snapshot = name, "deleted a damaged snapshot");
                }
                Ok(()) => tracing::info!(snapshot = name, "deleted an expired snapshot"),
                Err(StoreError::NotFound) => {}
                Err(error) => return Err((name, error)),
            }
        }
        Ok(())
    }

    /// Reads a whole snapshot, and remembers the result.
    async fn verify(
        &mut self,
        destination: &Destination,
        stored: &StoredSnapshot,
    ) -> Result<(), StoreError> {
        let Err(error) = destination.verify(stored).await else {
            self.problems.remove(stored);
            return Ok(());
        };
        let problem = if matches!(error, StoreError::Damaged(_))
            || is_planted("a read error proves damage")
        {
            tracing::warn!(snapshot = %stored.name, %error, "a snapshot cannot be restored");
            Problem::Damaged
        } else {
            tracing::warn!(snapshot = %stored.name, %error, "a snapshot cannot be read");
            Problem::Unreadable
        };
        self.problems.insert(stored.clone(), problem);
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use glimpse_base::Timestamp;
    use glimpse_data::{
        records::snapshots::{header::Head, name::SnapshotName},
        testing::Fixture,
    };
    use glimpse_store::{
        file::{Config, FileStore},
        layers::{Operation, around},
        testing::{Fault, Faults},
    };

    use super::*;

    #[tokio::test]
    async fn earlier_verification_deletes_no_snapshot() {
        let rig = Fixture::open();
        let directory = tempfile::tempdir().unwrap();
        let faults = Arc::<Faults>::default();
        let files = Arc::new(FileStore::open(Config::new(directory.path())).unwrap());
        let destination = Destination {
            store: around(files, Arc::clone(&faults)),
        };
        let head = Head::new("a", "node", 0, Default::default());
        for sequence in 1..=3 {
            let name = SnapshotName {
                cluster_id: "a".to_owned(),
                sequence,
                taken_at: Timestamp(0),
            };
            let view = rig.services.registry.read_local();
            destination.write(name, &head, view).await.unwrap();
        }
        let all = destination.list().await.unwrap();
        let mut retention = Retention::default();

        // Two intact snapshots look missing and damaged once.
        faults.plan(
            Operation::Get,
            [StoreError::NotFound, StoreError::changed()].map(Fault::Fails),
        );
        retention.find_newest_intact(&destination, &all[..2]).await;
        retention.find_newest_intact(&destination, &all).await;
        retention
            .delete_expired(&destination, &all, 3)
            .await
            .unwrap();
        assert_eq!(destination.list().await.unwrap(), all);

        // The newest is damaged after it was verified.
        std::fs::write(directory.path().join(all[2].name.to_string()), "damaged").unwrap();
        retention
            .delete_expired(&destination, &all, 1)
            .await
            .unwrap_err();
        assert_eq!(destination.list().await.unwrap().len(), 3);
    }
}
