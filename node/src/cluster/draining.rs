//! How far a node is with giving its copies to the others. The replicators do that; this only counts.

use std::{future::ready, sync::Arc};

use futures_util::{StreamExt as _, stream};
use glimpse_registry::{
    Error,
    image::{Image, Location},
};
use serde::{Deserialize, Serialize};

use crate::{
    app::App,
    workers::{
        Worker as _, holdings::Holdings, notes, replicator::Replicator, roster::spooled_at, wants,
    },
};

/// Images that are read at a time.
const PAGE: usize = 1000;
/// Copies that stores are asked for at a time.
const ASKED_AT_ONCE: usize = 32;

/// What a node still holds on disks of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Left {
    /// Images.
    pub(crate) images: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
    /// Why one of them will not leave as things are.
    pub(crate) obstacle: Option<String>,
}

/// Of the node of that name.
pub(super) async fn left(app: &Arc<App>, node: &str) -> Result<Left, String> {
    count(&Holdings::of(app), node)
        .await
        .map_err(|error| error.to_string())
}

async fn count(holdings: &Holdings, node: &str) -> Result<Left, Error> {
    let view = holdings.registry.read().await?;
    let roster = holdings.roster(&view)?;
    // What was put while a node was alone is anybody's until that one has claimed it.
    let may_be_here = |copy: &Location| {
        let named = holdings.stores.get(&copy.store);
        named.is_some_and(|named| named.elsewhere.is_some())
            && !roster.is_shared(&copy.store)
            && (copy.holder() == Some(node) || roster.is_unclaimed(copy))
    };
    let stays = |node: &str| {
        let member = roster.member(node);
        member.is_some_and(|it| !it.is_absent && !it.is_draining)
    };
    let is_elsewhere = |copy: &Location| {
        let is_reached = !roster.has_parts(&copy.store) || copy.holder().is_some_and(stays);
        is_reached && !may_be_here(copy) && copy.defect().is_none()
    };
    let (registry, mut left) = (&holdings.registry, Left::default());
    let mut kept = Vec::new();
    let is_held_back = notes::is_paused(registry, Replicator::NAME)
        || notes::settings(registry, Replicator::NAME).dry_run;
    for page in view.pages(PAGE) {
        for image in &page? {
            let Some(Location { store, .. }) = image.copies().find(may_be_here) else {
                continue;
            };
            // Copies of deleted images are not moved.
            let others = Vec::from_iter(image.copies().filter(is_elsewhere));
            if image.is_deleted() && !others.is_empty() {
                kept.push((Arc::clone(image), others));
                continue;
            }
            left.images += 1;
            left.bytes += image.size.unwrap_or(0);
            let (id, wanted) = (image.id, holdings.wanted(image).remove(store.as_str()));
            let choice = wants::choose(&wanted.unwrap_or_default(), &roster.candidates(id, &store));
            let (takers, wanted) = (choice.holders.len(), choice.holders.len() + choice.missing);
            if is_held_back {
                left.obstacle = Some("the replicator is paused, or runs dry".to_owned());
            } else if !roster.is_present(node) {
                left.obstacle =
                    Some("it is absent, and only a node itself gives its copies up".to_owned());
            } else if roster
                .member(node)
                .is_some_and(|it| !it.disks.contains_key(&store))
            {
                left.obstacle = Some(format!(
                    "it has not said that its directory of store {store} is there"
                ));
            } else if image.is_deleted() {
                left.obstacle = Some(kept_here_only(image));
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
    // Nor are they marked where they are defective, and one that can be restored must not leave with its only one.
    if left.images == 0
        && let Some(image) = first_missing(holdings, kept).await
    {
        (left.images, left.bytes) = (1, image.size.unwrap_or(0));
        left.obstacle = Some(kept_here_only(&image));
    }
    if let Some(member) = roster.member(node).filter(|_| left.images == 0) {
        left.images = spooled_at(&view, member.raft_id)? as u64;
        left.obstacle = Some("they are in its spool (workers.replicator.keep_spooled)".to_owned())
            .filter(|_| left.images > 0);
    }
    Ok(left)
}

fn kept_here_only(image: &Image) -> String {
    let id = image.id;
    format!(
        "image {id} is deleted and kept here only: `glimpse image restore` has it moved, or its time ends"
    )
}

/// An image of which none of the given copies is found.
async fn first_missing(
    holdings: &Holdings,
    images: Vec<(Arc<Image>, Vec<Location>)>,
) -> Option<Arc<Image>> {
    let look = |(image, copies): (Arc<Image>, _)| async move {
        (!has_any(holdings, &image, copies).await).then_some(image)
    };
    let looks = stream::iter(images)
        .map(look)
        .buffer_unordered(ASKED_AT_ONCE);
    looks.filter_map(ready).next().await
}

/// Whether one of those copies is there, and has the image's size.
async fn has_any(holdings: &Holdings, image: &Image, copies: Vec<Location>) -> bool {
    for copy in copies {
        let copy = copy.exact();
        if let Some(named) = holdings.stores.get(&copy.store)
            && named.health.check().is_ok()
            && let Ok(stat) = named.of(&copy).stat(&copy.url).await
            && Some(stat.size) == image.size
        {
            return true;
        }
    }
    false
}
