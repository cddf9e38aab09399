//! The defects that the auditors of all members have found. Each auditor saves its findings in the registry, so every
//! member can show a defect long before it is confirmed and marked in the image's record.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::ImageId;
use glimpse_model::image::Location;
use glimpse_registry::{Error, Registry, note::Note};

use super::{StoreAuditor, StoreScanner, ledger::AuditLedger};
use crate::{
    Finding, Worker as _, copies::copy_verifier::Defect, framework::checkpoint::node_checkpoint_key,
};

/// A stored copy that was defective at its last check.
pub struct ReportedDefect {
    image: ImageId,
    copy: Location,
    defect: Defect,
    /// Whether this node has found the defect, so that its workers report it too.
    pub is_own: bool,
    /// The defect and its remedy.
    pub finding: Finding,
}

impl ReportedDefect {
    /// Returns true if the defect is in this copy of this image.
    pub fn refers_to(&self, image: ImageId, copy: &Location) -> bool {
        self.image == image && self.copy.is_same_copy(copy)
    }
}

/// Returns the defects of the copies that still exist, each once, according to this node's local state.
pub fn reported_defects(registry: &Registry) -> Result<Vec<ReportedDefect>, Error> {
    let view = registry.read_local();
    let own = registry.node();
    let cluster = view.cluster()?;
    let peers = cluster.live().map(|node| node.raft_id);

    let mut seen = BTreeSet::new();
    let mut defects = Vec::new();
    for node in [own].into_iter().chain(peers.filter(|node| *node != own)) {
        for worker in [StoreAuditor::NAME, StoreScanner::NAME] {
            let ledger = Note::<AuditLedger>::new(node_checkpoint_key(worker, node)).get(&view)?;
            for record in ledger.unwrap_or_default().findings {
                if let Some(image) = view.image(record.image)?
                    && let Some(copy) = record.find_copy_in(&image)
                    && seen.insert((
                        image.id,
                        copy.store.clone(),
                        copy.holder().map(str::to_owned),
                    ))
                {
                    defects.push(ReportedDefect {
                        image: image.id,
                        copy,
                        defect: record.defect,
                        is_own: node == own,
                        finding: record.describe(),
                    });
                }
            }
        }
    }
    Ok(defects)
}

/// Returns the copies that the auditors have found damaged, by image. Each has the mark that it gets in the image's
/// record once a recheck has confirmed the defect.
pub(crate) fn damaged_copies(
    registry: &Registry,
) -> Result<BTreeMap<ImageId, Vec<Location>>, Error> {
    let mut damaged = BTreeMap::<ImageId, Vec<Location>>::new();
    for reported in reported_defects(registry)? {
        // An unreadable copy may be intact behind a broken network.
        if reported.defect != Defect::Unreadable {
            let copy = reported.copy.with_defect(Some(reported.defect.as_str()));
            damaged.entry(reported.image).or_default().push(copy);
        }
    }
    Ok(damaged)
}
