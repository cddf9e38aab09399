//! The progress and findings of one node's store audit, saved as a key-value record in the registry.

use std::time::Duration;

use glimpse_base::{ImageId, Timestamp, timestamp};
use glimpse_config::StoreAuditorConfig;
use glimpse_model::image::{Image, Location, Version};
use glimpse_store::Stat;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use super::decide::{self, Certainty};
use crate::{
    Finding, Report,
    copies::copy_verifier::{CopyVerifier, Defect, VerifyOutcome},
};

/// The persisted state of a store auditor on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AuditLedger {
    /// The audit pass over all images that is in progress, if any.
    pub(super) pass: Option<AuditPass>,
    pub(super) last_pass: Option<AuditPass>,
    /// The number of completed audit passes over all images.
    pub(super) passes: u64,
    /// The number of defects confirmed so far.
    found: u64,
    pub(super) findings: Vec<DefectRecord>,
}

/// One audit pass over all images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AuditPass {
    pub(super) began: Timestamp,
    pub(super) ended: Option<Timestamp>,
    /// The registry row of the first image that this pass has not audited yet.
    pub(super) cursor: u32,
    /// The number of healthy copies.
    pub(super) sound: u64,
    pub(super) defective: u64,
    /// The number of copies skipped because their store stayed unavailable or is not configured.
    pub(super) unchecked: u64,
    pub(super) bytes: u64,
}

/// A copy that was defective when it was last checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DefectRecord {
    pub(super) image: ImageId,
    pub(super) store: String,
    holder: Option<String>,
    pub(super) defect: Defect,
    pub(super) certainty: Certainty,
    /// When this defect was first seen.
    since: Timestamp,
    /// When the copy was last checked.
    looked: Timestamp,
    /// The version of the image's record at the last check.
    version: Version,
    /// Whether the copy is still waiting for its recheck.
    #[serde(default)]
    pub(super) is_new: bool,
    /// When this process first saw the defect, or loaded it from the checkpoint, by the monotonic clock.
    #[serde(skip, default = "Instant::now")]
    first_checked: Instant,
    /// When this process last checked the copy, or loaded its defect from the checkpoint, by the monotonic clock.
    #[serde(skip, default = "Instant::now")]
    last_checked: Instant,
    /// What the store said about the object at this process's last check, if it found one.
    #[serde(skip)]
    pub(super) stat: Option<Stat>,
    /// Whether the object has changed since, so that it may have been restored.
    #[serde(skip)]
    pub(super) has_changed: bool,
}

impl DefectRecord {
    pub(super) fn refers_to(&self, image: ImageId, copy: &Location) -> bool {
        (self.image, &self.store, self.holder.as_deref()) == (image, &copy.store, copy.holder())
    }

    /// Returns the copy that this finding refers to, if the image still has it.
    pub(super) fn find_copy_in(&self, image: &Image) -> Option<Location> {
        image.copies().find(|copy| self.refers_to(image.id, copy))
    }

    /// Returns true if another check may change the result: the defect is unconfirmed or may be transient, or the copy
    /// may have been rebuilt.
    pub(super) fn needs_recheck(&self, version: Version) -> bool {
        self.certainty == Certainty::Suspected
            || self.defect == Defect::Unreadable
            || self.version != version
    }

    /// Returns true if a recheck need not wait any longer. The wait only keeps a transient error from being confirmed,
    /// so a copy that may have been rebuilt is checked at once. That does not postpone its confirmation.
    pub(super) fn is_due(&self, version: Version, copy: &Location, delay: Duration) -> bool {
        self.last_checked.elapsed() >= delay
            || self.is_new && self.first_checked.elapsed() >= delay
            || self.version != version && copy.defect().is_none()
    }

    /// Describes the defect and its remedy.
    pub(super) fn describe(&self) -> Finding {
        let certainty = match self.certainty {
            Certainty::Suspected => "seen once",
            Certainty::Confirmed => "seen twice",
        };
        let remedy = match (self.certainty, self.confirmed_defect()) {
            (Certainty::Suspected, _) if self.defect == Defect::Unreadable => {
                "the copy will be rechecked; check the store, whose response is in the log"
            }
            (Certainty::Suspected, _) => {
                "the copy will be rechecked after workers.store_auditor.recheck_delay, and then rebuilt if the data is \
                 intact elsewhere; check its disk meanwhile"
            }
            (Certainty::Confirmed, None) => {
                "check the store; its response is in the log. If the file has a bad sector and another copy \
                 is intact, move the file out of the store, and the replicator rebuilds it"
            }
            (_, Some(_)) => "the replicator rebuilds the copy if it finds the data",
        };
        Finding::for_copy(
            self.image,
            &self.store,
            format!("{}, {certainty}", self.defect.as_str()),
            remedy,
        )
        .with_code(self.defect.as_str())
    }

    /// Returns the defect to mark in the image's record, if it is confirmed. An unreadable copy is never marked,
    /// because it may be healthy behind a broken network.
    pub(super) fn confirmed_defect(&self) -> Option<&'static str> {
        let is_confirmed =
            self.certainty == Certainty::Confirmed && self.defect != Defect::Unreadable;
        is_confirmed.then(|| self.defect.as_str())
    }
}

impl AuditLedger {
    pub(super) fn find_defect(&self, image: ImageId, copy: &Location) -> Option<&DefectRecord> {
        self.findings.iter().find(|one| one.refers_to(image, copy))
    }

    /// Records the result of checking a copy, and logs any change in its state.
    pub(super) fn record_check(
        &mut self,
        verifier: &CopyVerifier,
        outcome: &VerifyOutcome,
        now: Timestamp,
        config: &StoreAuditorConfig,
    ) {
        let (image, store) = (verifier.image.id, verifier.copy.store.as_str());
        let is_same_copy = |one: &mut DefectRecord| one.refers_to(image, &verifier.copy);
        let before = self.findings.extract_if(.., is_same_copy).last();
        let VerifyOutcome::Defect(defect, cause) = outcome else {
            if before.is_some() {
                tracing::info!(image.id = %image, store, "a stored copy is healthy again");
            }
            return;
        };

        let known = before.as_ref().map(|one| (one.defect, one.certainty));
        let is_apart = before
            .as_ref()
            .is_some_and(|one| one.first_checked.elapsed() >= config.recheck_delay);
        let (defect, certainty) = decide::decide_defect_certainty(known, *defect, is_apart);
        match certainty {
            _ if known == Some((defect, certainty)) => {}
            Certainty::Suspected => {
                tracing::warn!(image.id = %image, store, cause, "a stored copy may be defective");
            }
            Certainty::Confirmed => {
                self.found += 1;
                tracing::error!(image.id = %image, store, cause, "a stored copy is defective");
            }
        }

        let is_new = before.as_ref().is_none_or(|one| one.is_new && !is_apart);
        let same = before.filter(|one| one.defect == defect);
        self.findings.push(DefectRecord {
            image,
            store: store.to_owned(),
            defect,
            certainty,
            holder: verifier.copy.holder().map(str::to_owned),
            since: same.as_ref().map_or(now, |one| one.since),
            first_checked: same.map_or_else(Instant::now, |one| one.first_checked),
            last_checked: Instant::now(),
            looked: now,
            is_new,
            version: verifier.image.version,
            stat: verifier.first_stat.clone(),
            has_changed: false,
        });

        if self.findings.len() > config.max_findings {
            // There are too many findings. Drop those for unreadable copies first, since an outage produces many, and
            // then those for defects that are already marked in the image records.
            self.findings.sort_by_key(|one| {
                let is_unreadable = one.defect == Defect::Unreadable;
                (is_unreadable, one.confirmed_defect().is_some(), !one.is_new)
            });
            self.findings.truncate(config.max_findings);
        }
    }

    pub(super) fn count_defects(&self, certainty: Certainty) -> usize {
        let findings = self.findings.iter();
        findings.filter(|one| one.certainty == certainty).count()
    }

    /// Builds the status report, with times and IDs formatted as in the API.
    pub(super) fn report(&self, next_pass: Option<Timestamp>) -> Report {
        let pass = |pass: &AuditPass| {
            let mut value = json!(pass);
            value["began"] = json!(timestamp::text(pass.began));
            value["ended"] = json!(pass.ended.map(timestamp::text));
            value
        };
        let finding = |finding: &DefectRecord| {
            let mut value = json!(finding);
            value["image"] = json!(finding.image.to_string());
            value["looked"] = json!(timestamp::text(finding.looked));
            value["since"] = json!(timestamp::text(finding.since));
            value
        };

        Report {
            passes: self.passes,
            found: self.found,
            last_pass: self.last_pass.as_ref().and_then(|pass| pass.ended),
            next_pass,
            cursor: self.pass.as_ref().map(|pass| pass.cursor.to_string()),
            findings: self.findings.iter().map(DefectRecord::describe).collect(),
            details: json!({
                "pass": self.pass.as_ref().map(pass),
                "last_pass": self.last_pass.as_ref().map(pass),
                "findings": Vec::from_iter(self.findings.iter().map(finding)),
            }),
            ..Report::default()
        }
    }
}
