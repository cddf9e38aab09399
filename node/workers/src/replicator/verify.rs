//! The checks that a replication job makes, by reading the stores, before it relies on a copy.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_data::{
    copies::proof::{Loss, verify_intact_copy_remains},
    stores::objects,
    worker_state::SuspectCopy,
};
use glimpse_model::image::Location;
use glimpse_store::{Store, StoreError};

use super::execute::{JobExecution, ReplicationError};
use crate::copies::copy_verifier::{CopyVerifier, Defect, VerifyOutcome};

impl JobExecution {
    /// Returns true if this store and another store of the image are the same storage under two names. The object under
    /// the image's key is then the other store's copy, not a second one.
    ///
    /// The test writes a temporary probe object to this store and looks for it in the others.
    pub(super) async fn probe_for_aliased_store(&self) -> Result<bool, StoreError> {
        let own = self.store.own();
        let others = self.image.locations.iter();
        let others = others.filter(|at| at.store != self.store.name);
        let mut others = Vec::from_iter(others.filter_map(|at| self.storage.writable(&at.store)));
        // A store with per-project accounts can hold only images, so no probe object can be written to it.
        if others.is_empty() || own.projects().is_some() {
            return Ok(false);
        }
        let key = ImageId(u128::from(self.storage.registry.node()).to_be_bytes()).to_string();
        // Remove any probe object left by an earlier check, which would be mistaken for the one written below.
        others.retain(|other| other.store.projects().is_none());
        for named in others.iter().chain([&&self.store]) {
            objects::remove_key(named, &key).await?;
        }
        let mut writer = own.put(&key, Some(1)).await?;
        writer.write("?".into()).await?;
        let probe = writer.finish().await?;
        let mut is_seen = Ok(false);
        for other in others {
            for url in other.store.urls(&key)? {
                match other.own().stat(&url).await {
                    Err(StoreError::NotFound) => {}
                    seen => is_seen = seen.map(|_| true),
                }
            }
        }
        objects::remove(own.as_ref(), &probe.url).await?;
        is_seen
    }

    /// Reads the copies that are not marked as defective until one is verified as healthy. Fails if none is.
    pub(super) async fn verify_any_copy(&self) -> Result<(), ReplicationError> {
        let mut outcome = Err(ReplicationError::NoCopy);
        for (copy, store) in self.reachable_copies() {
            if outcome.is_err() && copy.defect().is_none() {
                outcome = self.require_healthy_copy(&copy, store).await;
            }
        }
        outcome
    }

    /// Reads `kept` to prove that it is whole, before the image gives up `lost`.
    pub(super) async fn verify_remaining_copy(
        &self,
        kept: Location,
        lost: &Location,
    ) -> Result<(), ReplicationError> {
        let read = |copy: Location, store| async move {
            let outcome = self.check_copy(&copy, store).await;
            self.report_defect(&copy, &outcome);
            outcome.into_result()
        };
        Ok(
            verify_intact_copy_remains(&self.storage.stores, vec![kept], Loss::Copy(lost), read)
                .await?,
        )
    }

    /// Asks the store auditor to look at a copy that has turned out to be defective.
    fn report_defect(&self, copy: &Location, outcome: &VerifyOutcome) {
        if let VerifyOutcome::Healthy | VerifyOutcome::Defect(Defect::Unreadable, _) = outcome {
            return;
        }
        let suspect = SuspectCopy {
            image: self.image.id,
            store: copy.store.clone(),
            holder: copy.holder().map(str::to_owned),
            may_be_restored: false,
        };
        let limit = self.storage.config.store_auditor.max_findings;
        self.storage
            .worker_state
            .report_suspect_copy(suspect, limit);
    }

    async fn check_copy(&self, copy: &Location, store: Arc<dyn Store>) -> VerifyOutcome {
        let mut verifier = CopyVerifier::new(Arc::clone(&self.image), copy.clone(), store);
        loop {
            let before = verifier.offset;
            let slice = self.storage.config.replicator.read_size;
            let seen = verifier.verify_next_slice(&self.storage, slice).await;
            self.meter
                .end_step_with_bytes(verifier.offset - before)
                .await;
            if let Some(seen) = seen {
                return seen;
            }
        }
    }

    /// Reads a copy and returns whether it is healthy, or `None` if the object does not exist.
    pub(super) async fn is_copy_healthy(
        &self,
        copy: &Location,
        store: Arc<dyn Store>,
    ) -> Result<Option<bool>, ReplicationError> {
        match self.check_copy(copy, store).await {
            VerifyOutcome::Healthy => Ok(Some(true)),
            VerifyOutcome::Defect(Defect::Missing, _) => Ok(None),
            VerifyOutcome::Defect(Defect::WrongSize | Defect::Corrupt, _) => Ok(Some(false)),
            VerifyOutcome::Defect(Defect::Unreadable, cause) => {
                Err(ReplicationError::Unreadable(describe_location(copy), cause))
            }
        }
    }

    pub(super) async fn require_healthy_copy(
        &self,
        copy: &Location,
        store: Arc<dyn Store>,
    ) -> Result<(), ReplicationError> {
        let outcome = self.check_copy(copy, store).await;
        self.report_defect(copy, &outcome);
        match outcome {
            VerifyOutcome::Healthy => Ok(()),
            VerifyOutcome::Defect(Defect::Unreadable, cause) => {
                Err(ReplicationError::Unreadable(describe_location(copy), cause))
            }
            VerifyOutcome::Defect(_, cause) => {
                Err(ReplicationError::Unhealthy(describe_location(copy), cause))
            }
        }
    }
}

/// Says where a copy is, for an error message.
fn describe_location(copy: &Location) -> String {
    match copy.holder() {
        Some(node) => format!("on {node}"),
        None => format!("in {}", copy.store),
    }
}
