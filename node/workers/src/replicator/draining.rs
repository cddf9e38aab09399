//! Reports the progress of draining a node, that is, of moving its copies to other nodes. The replicator workers move
//! the copies. This module only counts what remains and explains what blocks it.

use std::sync::Arc;

use glimpse_cluster::wire::DrainBacklog;
use glimpse_data::services::Services;
use glimpse_registry::{Error, image::Location};

use crate::{
    Worker as _,
    copies::{placement_requirements, roster::spooled_count, storage_context::StorageContext},
    framework::notes,
    replicator::Replicator,
};

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// Counts what the node named `node` still stores on its local disks.
pub async fn remaining_data(services: &Arc<Services>, node: &str) -> Result<DrainBacklog, String> {
    count(&StorageContext::from_services(services), node)
        .await
        .map_err(|error| error.to_string())
}

async fn count(holdings: &StorageContext, node: &str) -> Result<DrainBacklog, Error> {
    let view = holdings.registry.read().await?;
    let roster = holdings.roster(&view)?;
    // A copy that was written while a node ran alone could be on any node until that node has claimed it.
    let may_be_here = |copy: &Location| {
        let named = holdings.stores.get(&copy.store);
        named.is_some_and(|named| named.elsewhere.is_some())
            && !roster.is_shared(&copy.store)
            && (copy.holder() == Some(node) || roster.is_unclaimed(copy))
    };
    let (registry, mut left) = (&holdings.registry, DrainBacklog::default());
    let is_held_back = notes::is_paused(registry, Replicator::NAME)
        || notes::settings(registry, Replicator::NAME).dry_run;
    for page in view.pages(PAGE) {
        for image in &page? {
            let Some(Location { store, .. }) = image.copies().find(may_be_here) else {
                continue;
            };
            left.images += 1;
            left.bytes += image.size.unwrap_or(0);
            let (id, wanted) = (
                image.id,
                holdings
                    .placement_requirements(image)
                    .remove(store.as_str()),
            );
            let choice = placement_requirements::choose_holders(
                &wanted.unwrap_or_default(),
                &roster.candidates(id, &store),
            );
            let (takers, wanted) = (choice.holders.len(), choice.holders.len() + choice.missing);
            if is_held_back {
                left.obstacle = Some("the replicator is paused, or runs dry".to_owned());
            } else if !roster.is_up(node) {
                left.obstacle =
                    Some("it is absent, and only a node itself gives its copies up".to_owned());
            } else if roster
                .member(node)
                .is_some_and(|it| !it.disks.contains_key(&store))
            {
                left.obstacle = Some(format!(
                    "it has not said that its directory of store {store} is there"
                ));
            } else if image.is_deleted() && !holdings.maintains_kept_images() {
                left.obstacle = Some(format!(
                    "image {id} is deleted and kept here. It is moved once all nodes are updated and have \
                     workers.reaper.keep_deleted, or after `glimpse image restore`"
                ));
            } else if image.is_lost() {
                left.obstacle = Some(format!("image {id} has no sound copy"));
            } else if takers < wanted {
                let why = format!(
                    "image {id} needs {wanted} nodes in store {store}, and {takers} are left: add a node, or change `copies` or `nodes` in its rules"
                );
                left.obstacle = Some(why);
            }
        }
        tokio::task::yield_now().await;
    }
    if let Some(member) = roster.member(node).filter(|_| left.images == 0) {
        left.images = spooled_count(&view, member.raft_id)? as u64;
        left.obstacle = Some("they are in its spool (workers.replicator.keep_spooled)".to_owned())
            .filter(|_| left.images > 0);
    }
    Ok(left)
}
