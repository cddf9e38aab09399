//! Reports the progress of draining a node, that is, of moving its copies to other nodes. The replicator workers move
//! the copies. This module only counts what remains and explains what blocks it.

use std::sync::Arc;

use glimpse_cluster::wire::DrainBacklog;
use glimpse_data::{
    copies::{
        requirements::choose_holders, roster::read_heartbeat, sole_data::node_has_image_file,
    },
    services::Services,
};
use glimpse_model::image::Location;
use glimpse_registry::Error;

use crate::{
    Worker as _, copies::storage_context::StorageContext, framework::notes, replicator::Replicator,
};

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// Counts what the node named `node` still stores on its local disks.
pub async fn remaining_data(services: &Arc<Services>, node: &str) -> Result<DrainBacklog, Error> {
    let storage = StorageContext::from_services(services);
    let view = storage.registry.read().await?;
    let roster = storage.roster(&view)?;
    // A copy written while its node was standalone names no holder. Until one is recorded, it may be on `node`.
    let may_be_here = |copy: &Location| {
        let named = storage.stores.get(&copy.store);
        named.is_some_and(|named| named.elsewhere.is_some())
            && !roster.is_shared(&copy.store)
            && (copy.holder() == Some(node) || roster.is_unclaimed(copy))
    };

    let mut left = DrainBacklog::default();
    let is_suspended = notes::is_paused_or_dry_run(&storage.registry, Replicator::NAME);
    let unreachable = storage.machine.unreachable_nodes();
    let is_reachable =
        |name: &str| roster.is_up(name) && unreachable.iter().all(|other| other != name);
    let mut can_ask = is_reachable(node);

    for page in view.pages(PAGE) {
        for image in &page? {
            let Some(copy) = image.copies().find(may_be_here) else {
                continue;
            };
            // Such an image was given up, unless `node` has the removed node's directory.
            let have_holders_left = image.copies().all(|copy| roster.has_holder_left(&copy));
            if have_holders_left && can_ask {
                match node_has_image_file(&storage.stores, node, image).await {
                    Ok(true) => {}
                    Ok(false) => continue,
                    Err(error) => {
                        tracing::info!(peer.name = node, %error, "cannot ask a draining node for its data");
                        can_ask = false;
                    }
                }
            }

            let store = copy.store;
            left.images += 1;
            left.bytes += image.size.unwrap_or(0);

            let id = image.id;
            let mut by_store = storage.placement_requirements(&roster, image);
            let requirements = by_store.remove(store.as_str()).unwrap_or_default();
            let candidates = roster.candidates(id, &store);
            let choice = choose_holders(&requirements, &candidates);
            let (available, wanted) = (choice.holders.len(), choice.holders.len() + choice.missing);

            let obstacle = if !is_reachable(node) {
                format!(
                    "the node is unreachable, and it must be running to release its copies. If it is lost, use `glimpse cluster remove {node}`"
                )
            } else if is_suspended {
                "the replicator is paused or in a dry run".to_owned()
            } else if !roster.has_reported(node, &store) {
                format!("the node has not reported its directory of store {store} as available")
            } else if image.is_deleted() && !storage.maintains_soft_deleted_images() {
                format!(
                    "image {id} is deleted, but its data is retained on the node. It is moved once all nodes are \
                     upgraded and set workers.reaper.keep_deleted, or after `glimpse image restore`"
                )
            } else if image.is_lost() {
                format!("image {id} has no healthy copy")
            } else if have_holders_left {
                format!(
                    "image {id} was only on a removed node, but {node} may have its data: wait until it is verified, or delete the image"
                )
            } else if available < wanted {
                format!(
                    "image {id} needs {wanted} nodes in store {store}, and {available} are left: add a node, or change `cluster.copies` or the image's placement rules"
                )
            } else if let Some(other) = choice.holders.iter().find(|name| !is_reachable(name)) {
                format!("node {other}, which may have to take a copy, is unreachable")
            } else {
                continue;
            };
            left.obstacle = Some(obstacle);
        }
        tokio::task::yield_now().await;
    }

    if let Some(member) = roster.member(node)
        && left.images == 0
    {
        left.images = read_heartbeat(&view, member.raft_id)?.spooled as u64;
        left.obstacle = (left.images > 0).then(|| {
            "the images are still in the node's spool (workers.replicator.keep_spooled)".to_owned()
        });
    }
    Ok(left)
}
