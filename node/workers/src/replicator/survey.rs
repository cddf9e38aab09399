//! Gathers the facts about an image's copies, and reports placement problems across the cluster to the operator.

use std::{collections::BTreeSet, sync::Arc};

use glimpse_base::ImageId;
use glimpse_data::{
    copies::{
        requirements::{self, PlacementRequirement},
        roster::Roster,
    },
    services::Services,
    stores::{location_repair::store_at, named::Stores},
};
use glimpse_model::image::{Image, Location};
use glimpse_store::StoreError;

use super::{
    copy_count::Outages,
    decide::{self, ReplicationFacts, ReplicationJob},
};
use crate::{
    Finding, Report, StepError, copies::storage_context::StorageContext,
    store_auditor::replacement::unscanned_replacements,
};

/// The number of records to read before yielding.
const PAGE: usize = 256;

/// Collects the inputs to the replication decision, for each store that has the image or should have it. Returns an
/// empty list while the image's copies must not be changed.
pub(super) fn gather_replication_facts<'a>(
    storage: &'a StorageContext,
    roster: &'a Roster,
    image: &'a Image,
) -> Vec<ReplicationFacts<'a>> {
    // A store that the record names but the configuration does not may have been renamed. A new copy under the new name
    // would then be the same object, so do nothing until the updater has corrected the record.
    let is_known = |at: &Location| storage.stores.get(&at.store).is_some();
    let is_renamed = |at: &Location| {
        !is_known(at)
            && store_at(&storage.stores, &at.url).is_some_and(|new| !image.is_in(&new.name))
    };
    let locations = &image.locations;
    let may_change =
        image.is_at_rest() || image.is_deleted() && storage.maintains_soft_deleted_images();
    if !may_change || !locations.iter().any(is_known) || locations.iter().any(is_renamed) {
        return Vec::new();
    }

    let wanted = storage.placement_requirements(roster, image);
    let stores = image.locations.iter().map(|at| at.store.as_str());
    let stores = BTreeSet::from_iter(stores.chain(wanted.keys().copied()));

    let of_store = |store: &'a str| {
        let named = storage.writable(store)?;
        // Skip a file store until the nodes have reported their disks, because they might share a directory.
        if named.elsewhere.is_some() && !roster.is_per_node_store(store) && !roster.is_shared(store)
        {
            return None;
        }
        let unrecorded = &storage.worker_state.unrecorded_copies;
        let item = (image.id, store.to_owned());
        let unrecorded_url = unrecorded.lock().get(&item).cloned();
        Some(ReplicationFacts {
            roster,
            unfit: storage.unfit_members(roster, store),
            image: image.id,
            store,
            copies: image.copies().filter(|copy| copy.store == store).collect(),
            requirements: wanted.get(store).cloned().unwrap_or_default(),
            unrecorded_copy: unrecorded_url.map(|url| named.location(url)),
            is_spooled: storage.is_spooled(image.id),
        })
    };
    stores.into_iter().filter_map(of_store).collect()
}

/// Returns the finding that a dry run reports instead of running a job.
pub(super) fn describe_planned_replication_job(
    image: ImageId,
    store: &str,
    job: &ReplicationJob,
) -> Finding {
    let (wrong, remedy) = match job {
        ReplicationJob::MakeCopy(None) => ("a copy is missing", "this node would create it"),
        ReplicationJob::MakeCopy(Some(_)) => ("a copy is defective", "this node would rebuild it"),
        ReplicationJob::Claim(_) => (
            "the node that has the copy is unknown",
            "this node would check whether it has the copy",
        ),
        ReplicationJob::Drop { .. } => (
            "this node's copy is not needed",
            "it would be removed after the other copies are verified",
        ),
        ReplicationJob::Unspool => (
            "the image is in this node's spool",
            "it would be removed from the spool after a copy is verified",
        ),
        ReplicationJob::Forget(_) => (
            "a node with a copy has left the cluster, or shares its directory with another node",
            "its copy would be removed from the image record",
        ),
    };
    Finding::for_copy(image, store, wrong, remedy)
}

/// Returns the problem and its remedy if the store has fewer healthy copies than required.
pub(super) fn describe_missing_copies(
    stores: &Stores,
    facts: &ReplicationFacts,
    outages: &Outages,
) -> Option<(String, &'static str)> {
    let ReplicationFacts { roster, copies, .. } = facts;
    let is_per_node = roster.is_per_node_store(facts.store);
    let is_unreachable = |node: &str| is_per_node && outages.nodes.iter().any(|name| name == node);
    let healthy = copies.iter().filter(|copy| {
        outages
            .why_copy_is_unusable(stores, roster, facts.image, copy)
            .is_none()
    });
    let count = |want: &PlacementRequirement| {
        let counts =
            |copy: &&Location| !is_per_node || copy.holder().is_none_or(|at| want.admits(at));
        healthy.clone().filter(counts).count()
    };
    let want = requirements::or_default_requirement(&facts.requirements)
        .iter()
        .find(|want| count(want) < want.copies)?;

    let healthy = count(want);
    let wanted = want.copies;
    let holders = copies.iter().filter_map(Location::holder);
    let unreachable_holders =
        Vec::from_iter(holders.filter(|node| is_unreachable(node))).join(", ");
    let remedy = if outages.stores.iter().any(|name| name == facts.store)
        || outages
            .directories
            .iter()
            .any(|(_, name)| name == facts.store)
    {
        "make the store available again"
    } else if !unreachable_holders.is_empty() {
        "bring the node back; after workers.node_down_timeout, the replicator replaces its copies where it can"
    } else if !is_per_node && healthy > 0 {
        "more than one copy requires a cluster in which each node has its own directory"
    } else if is_per_node && decide::choose_replica_nodes(facts).missing > 0 {
        "add nodes, or bring them back"
    } else {
        "the replicator creates the missing copies from any reachable copy or cache"
    };

    let place = match want.nodes {
        [] => String::new(),
        nodes => format!(" on {}", nodes.join(", ")),
    };
    let mut problem = format!("healthy copies: {healthy} of {wanted}{place}");
    if !unreachable_holders.is_empty() {
        problem += &format!(" (unreachable: {unreachable_holders})");
    }
    Some((problem, remedy))
}

/// Returns a finding for each store in which some nodes share a directory and others do not. Such a store counts as
/// shared, so each image has one copy, even if that copy is on the disk of a single node.
fn report_partly_shared_stores(roster: &Roster) -> Vec<Finding> {
    let members = &roster.members;
    let stores = BTreeSet::from_iter(members.iter().flat_map(|member| member.disks.keys()));
    let is_partly_shared = |store: &&String| {
        let disks = members.iter().filter_map(|member| member.disks.get(*store));
        let disks = BTreeSet::from_iter(disks.filter(|ids| !ids.is_empty()));
        roster.is_shared(store) && disks.len() > 1
    };
    let finding = |store: &String| {
        Finding::new(
            format!("store {store}"),
            "is shared by only some nodes or directories, so a node with its own directory refuses uploads that need a \
             second copy, and the images that are already there have one copy",
            "mount the same directories on all nodes, or give each node its own (docs/reference/copies.md)",
        )
    };
    stores
        .into_iter()
        .filter(is_partly_shared)
        .map(finding)
        .collect()
}

/// Returns true if an image's only copy is a file that no node has claimed, and every node says that it lacks the file.
/// The record counts that copy as healthy until the store scanner has confirmed the defect, which can take a day.
async fn is_unclaimed_file_missing(
    storage: &StorageContext,
    roster: &Roster,
    image: &Image,
) -> bool {
    let copies = Vec::from_iter(image.copies());
    let [copy] = copies.as_slice() else {
        return false;
    };
    if copy.holder().is_some() || !roster.is_per_node_store(&copy.store) {
        return false;
    }
    let Some(named) = storage.stores.for_location(image.id, copy) else {
        return false;
    };
    let store = named.driver_for(copy);
    let stat = store.stat(&copy.url).await;
    matches!(stat, Err(StoreError::NotFound))
}

/// Returns findings for nodes that are down or draining, nodes that a placement rule names but that are not members,
/// partly shared stores, and images that are lost, are unavailable or have too few copies.
pub async fn diagnose_placement(services: &Arc<Services>) -> Result<Vec<Finding>, StepError> {
    let storage = StorageContext::from_services(services);
    if let Some(cluster) = &services.cluster {
        cluster.probe_peers().await;
    }
    let outages = Outages::current(&storage);
    let view = services.registry.read().await?;
    let roster = storage.roster(&view)?;

    let mut lost = report_partly_shared_stores(&roster);
    let mut short = Vec::new();
    for node in &roster.members {
        let (wrong, remedy) = match (node.is_down, node.is_draining) {
            (true, _) => (
                "is down",
                "bring it back, replace it or remove it".to_owned(),
            ),
            (false, true) => (
                "is being drained",
                format!(
                    "remove it once it holds no copies, or run `glimpse cluster drain --cancel {}`",
                    node.name
                ),
            ),
            (false, false) => continue,
        };
        lost.push(Finding::new(format!("node {}", node.name), wrong, remedy));
    }
    for node in unscanned_replacements(&services.registry)? {
        lost.push(Finding::new(
            format!("node {node}"),
            "replaces another node, and has not yet checked which of its copies it has",
            "start the node, and wait for its store-scanner to finish a pass",
        ));
    }

    for (index, rule) in storage.placement.rules.iter().enumerate() {
        for node in &rule.nodes {
            if storage.node.is_some() && roster.member(node).is_none() {
                lost.push(Finding::new(
                    format!("placement[{index}].nodes"),
                    format!("{node:?} is not a member of the cluster"),
                    "correct the name, or add that node to the cluster",
                ));
            }
        }
    }

    for page in view.pages(PAGE) {
        for image in page? {
            // During an outage, each look for a file could wait for a timeout.
            let may_look = short.len() < Report::MOST_FINDINGS && outages == Outages::default();
            let is_lost = image.is_lost()
                || may_look && is_unclaimed_file_missing(&storage, &roster, &image).await;
            if is_lost && image.is_deleted() {
                continue;
            }
            if is_lost {
                let remedy = "if a node has started without its disk, stop it, mount the disk and start it again. \
                    Otherwise, unless a cache still has the data, restore an object from a backup (docs/backup.md)";
                lost.push(Finding::for_image(
                    image.id,
                    "no healthy copy is left",
                    remedy,
                ));
                continue;
            }
            if let Some(cause) = outages.explain_unavailability(&storage.stores, &roster, &image) {
                lost.push(Finding::for_image(
                    image.id,
                    format!("cannot be downloaded now: {cause}"),
                    "make one of its stores or nodes available again, or delete the image",
                ));
            }
            for facts in gather_replication_facts(&storage, &roster, &image) {
                let found = describe_missing_copies(&storage.stores, &facts, &outages);
                short.extend(found.map(|(wrong, remedy)| {
                    Finding::for_copy(image.id, facts.store, wrong, remedy)
                }));
            }
        }
        for findings in [&mut lost, &mut short] {
            findings.truncate(Report::MOST_FINDINGS);
        }
        tokio::task::yield_now().await;
    }

    lost.append(&mut short);
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use glimpse_data::copies::roster::Member;

    use super::*;

    #[test]
    fn partly_shared_store_is_reported() {
        let member = |disk: char| Member {
            disks: [("local".to_owned(), BTreeSet::from([disk.to_string()]))].into(),
            ..Member::default()
        };
        for (disks, count) in [("aaa", 0), ("abc", 0), ("aab", 1)] {
            let roster = Roster {
                members: disks.chars().map(member).collect(),
                ..Roster::default()
            };
            assert_eq!(report_partly_shared_stores(&roster).len(), count, "{disks}");
        }
    }
}
