//! Finds the copies that were lost with the disk of the node that this node replaces.
//!
//! An image's record names the holder of a copy by node name, so a replacement appears to hold all of the old node's
//! copies. Their absence is expected, so the first scan marks them without waiting for a recheck, and the replicator
//! starts to fetch them.

use glimpse_registry::{Error, Registry, View, cluster::Cluster, outcome::Rejection};

use super::{StoreScanner, ledger::AuditLedger};
use crate::{
    Worker as _,
    copies::{
        copy_verifier::{CopyVerifier, Defect, VerifyOutcome},
        storage_context::StorageContext,
    },
    framework::{checkpoint::node_checkpoint_key, notes},
};

/// Maximum number of attempts to mark a copy while clients or other nodes change its record. After these, the copy waits
/// for the usual recheck.
const MARK_ATTEMPTS: usize = 16;

/// Returns true if this node is in a cluster and `view` does not list it yet. Such a view may lack images, because the
/// node has not caught up with the log.
pub(super) fn is_node_joining(storage: &StorageContext, view: &View) -> Result<bool, Error> {
    let known = view.cluster()?;
    let own = storage.registry.node();
    Ok(storage.node.is_some() && known.nodes.iter().all(|node| node.raft_id != own))
}

/// Returns true if a removed node had this node's name.
pub(super) fn replaces_removed_node(storage: &StorageContext, view: &View) -> Result<bool, Error> {
    let known = view.cluster()?;
    let name = storage.node.as_deref();
    Ok(name.is_some_and(|name| has_removed_node_named(&known, name)))
}

fn has_removed_node_named(cluster: &Cluster, name: &str) -> bool {
    let mut removed = cluster.nodes.iter().filter(|node| node.removed);
    removed.any(|node| node.name == name)
}

/// Returns the names of the members that replaced a node and have not finished their first scan. The records may list
/// copies that these members do not have.
pub(crate) fn unscanned_replacements(registry: &Registry) -> Result<Vec<String>, Error> {
    let known = registry.read_local().cluster()?;
    let mut names = Vec::new();
    for node in known.live() {
        if has_removed_node_named(&known, &node.name) {
            let key = node_checkpoint_key(StoreScanner::NAME, node.raft_id);
            let ledger: AuditLedger = notes::read_json_from_registry(registry, &key);
            if ledger.passes == 0 {
                names.push(node.name.clone());
            }
        }
    }
    Ok(names)
}

/// Marks the verifier's copy as missing if its record places it in this node's own directory, and it is not there.
/// Returns true if the copy is marked.
pub(super) async fn mark_lost_copy(
    storage: &StorageContext,
    verifier: &mut CopyVerifier,
) -> Result<bool, Error> {
    let roster = storage.roster(&storage.registry.read_local())?;
    if !roster.is_me(verifier.copy.holder()) || !roster.is_per_node_store(&verifier.copy.store) {
        return Ok(false);
    }

    for _ in 0..MARK_ATTEMPTS {
        // The record is read before the check, so that the mark applies only if the record has not changed since.
        let Some(image) = storage.registry.read().await?.image(verifier.image.id)? else {
            break;
        };
        let Some(copy) = image.copies().find(|one| one.is_same_copy(&verifier.copy)) else {
            break;
        };
        let VerifyOutcome::Defect(defect @ Defect::Missing, _) = verifier.check_size(storage).await
        else {
            break;
        };

        let marked = copy.clone().with_defect(Some(defect.as_str()));
        let locations = image.locations_with(Some(&copy), Some(marked));
        match storage.registry.set_copies(&image, locations, None).await {
            Ok(()) => {
                tracing::info!(image.id = %image.id, store = copy.store, "a copy was lost with the replaced node");
                return Ok(true);
            }
            Err(Error::Rejected(Rejection::VersionConflict { .. })) => {}
            Err(Error::Rejected(_)) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
