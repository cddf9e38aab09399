//! Notices that an operator has restored a defective copy, so that its finding need not wait for a recheck or a pass.
//!
//! Nothing here clears a finding. It only makes the auditor verify the copy again at once.

use glimpse_data::worker_state::SuspectCopy;
use glimpse_registry::Error;
use tokio::time::Instant;

use super::Auditor;
use crate::copies::copy_verifier::{CopyVerifier, VerifyOutcome};

impl<const READS: bool> Auditor<READS> {
    /// Asks the stores about the copies with findings, at every second checkpoint, and notes which have changed since
    /// their check. After a restart that is each one that exists, because it may have been restored in the meantime.
    pub(super) async fn look_for_changed_copies(&mut self) -> Result<(), Error> {
        let interval = self.config.checkpoint_interval.saturating_mul(2);
        if self.ledger.findings.is_empty() || self.looked_for_changes_at.elapsed() < interval {
            return Ok(());
        }

        let mut verifiers = Vec::new();
        let view = self.storage.registry.read_local();
        let roster = self.storage.roster(&view)?;
        for finding in &self.ledger.findings {
            verifiers.push(view.image(finding.image)?.and_then(|image| {
                let copy = finding.find_copy_in(&image)?;
                self.verifier_for(&roster, &image, copy)
            }));
        }
        drop(view);

        for (finding, verifier) in self.ledger.findings.iter_mut().zip(verifiers) {
            if let Some(mut verifier) = verifier {
                let stat = verifier.stat().await.ok();
                finding.has_changed = stat.is_some() && stat != finding.stat;
            }
        }
        self.looked_for_changes_at = Instant::now();
        Ok(())
    }

    /// Passes a marked copy that has got its right size back to the auditor that reads it, which alone may clear the
    /// mark.
    pub(super) fn report_if_restored(&self, check: &CopyVerifier, outcome: &VerifyOutcome) {
        let (image, copy) = (check.image.id, &check.copy);
        if READS
            || *outcome != VerifyOutcome::Healthy
            || copy.defect().is_none()
            || self.ledger.find_defect(image, copy).is_none()
        {
            return;
        }
        let suspect = SuspectCopy {
            image,
            store: copy.store.clone(),
            holder: copy.holder().map(str::to_owned),
            may_be_restored: true,
        };
        let state = &self.storage.worker_state;
        state.report_suspect_copy(suspect, self.config.max_findings);
    }
}
