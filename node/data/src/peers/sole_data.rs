//! Finds the images that would be lost with a node, because their only whole copy is on that node's own disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::{StreamExt as _, stream};
use glimpse_cluster::wire::SoleData;
use glimpse_registry::{
    Registry, View,
    image::{Image, ImageId, Location},
};

use crate::{
    copies::proof::{Loss, Unproven, check_size, prove_whole_copy},
    plane::DataPlane,
    stores::named::Stores,
};

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// Number of images whose copies are checked at the same time.
const CONCURRENT_CHECKS: usize = 16;

/// How often the images that have changed during the check are checked again.
const MAX_RECHECKS: usize = 3;

/// The reason why it is unknown which images would be lost.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The registry cannot be read.
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    /// Another copy of the image may or may not be whole.
    #[error("cannot tell whether image {0} has another copy: {1}")]
    Unknown(ImageId, String),
    /// The check may have counted copies on a node that has left meanwhile.
    #[error("the members of the cluster changed while the copies were checked: try again")]
    MembersChanged,
}

/// Finds the images whose only data is on the node named `node`, and logs them. Returns `None` if there are none.
pub async fn find(plane: &DataPlane, node: &str) -> Result<Option<SoleData>, String> {
    let images = images_only_on(&plane.registry, &plane.stores, node).await;
    let images = images.map_err(|error| error.to_string())?;
    Ok(images.first().map(|first| SoleData {
        count: images.len() as u64,
        example: first.to_string(),
    }))
}

fn log_images<'a>(node: &str, images: impl IntoIterator<Item = &'a ImageId>, message: &str) {
    let ids = Vec::from_iter(images.into_iter().map(ToString::to_string));
    for page in ids.chunks(PAGE) {
        tracing::warn!(peer.name = node, ids = page.join(" "), "{message}");
    }
}

/// Logs and returns the images that have a copy on `node`, and no copy of the right size elsewhere.
#[doc(hidden)]
pub async fn images_only_on(
    registry: &Registry,
    stores: &Stores,
    node: &str,
) -> Result<BTreeSet<ImageId>, CheckError> {
    let mut check = Check {
        stores,
        node,
        found: BTreeSet::new(),
        unknown: BTreeMap::new(),
    };
    let view = registry.read().await?;
    let (members, mut checked_until) = (member_ids(&view)?, view.time());
    for page in view.pages(PAGE) {
        check.add(page?).await;
        tokio::task::yield_now().await;
    }
    drop(view);
    for _ in 0..MAX_RECHECKS {
        let view = registry.read().await?;
        if member_ids(&view)? != members {
            return Err(CheckError::MembersChanged);
        }
        let changed = view.changed_after(checked_until, usize::MAX)?;
        if changed.is_empty() {
            break;
        }
        checked_until = view.time();
        check.add(changed).await;
    }
    log_images(node, &check.found, "only one node has these images");
    log_images(
        node,
        check.unknown.keys(),
        "only one node may have these images",
    );
    match check.unknown.pop_first() {
        Some((id, cause)) => Err(CheckError::Unknown(id, cause)),
        None => Ok(check.found),
    }
}

fn member_ids(view: &View) -> glimpse_registry::Result<Vec<u64>> {
    Ok(view.cluster()?.live().map(|node| node.raft_id).collect())
}

struct Check<'a> {
    stores: &'a Stores,
    node: &'a str,
    found: BTreeSet<ImageId>,
    /// The images whose other copies cannot be checked, with the cause.
    unknown: BTreeMap<ImageId, String>,
}

impl Check<'_> {
    /// Checks `images`, and replaces any earlier result for them.
    async fn add(&mut self, images: Vec<Arc<Image>>) {
        let mut proofs = Vec::new();
        for image in images {
            self.found.remove(&image.id);
            self.unknown.remove(&image.id);
            if image.copies().any(|copy| self.may_be_on_node(&copy)) {
                proofs.push(prove(self.stores, self.node, image));
            }
        }
        let mut proofs = stream::iter(proofs).buffer_unordered(CONCURRENT_CHECKS);
        while let Some((id, proof)) = proofs.next().await {
            match proof {
                Ok(()) => {}
                Err(Unproven::NoCopy) => drop(self.found.insert(id)),
                Err(Unproven::Unknown(cause)) => drop(self.unknown.insert(id, cause)),
            }
        }
    }

    /// A location that a standalone node wrote does not record its writer, so its data may be on any node's disk.
    fn may_be_on_node(&self, copy: &Location) -> bool {
        match copy.holder() {
            Some(holder) => holder == self.node,
            None => (self.stores.get(&copy.store)).is_some_and(|named| named.elsewhere.is_some()),
        }
    }
}

async fn prove(stores: &Stores, node: &str, image: Arc<Image>) -> (ImageId, Result<(), Unproven>) {
    let check = |copy, store| check_size(image.size, copy, store);
    let proof = prove_whole_copy(stores, image.copies().collect(), Loss::Node(node), check);
    (image.id, proof.await)
}
