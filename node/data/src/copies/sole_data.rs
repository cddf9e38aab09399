//! Finds the images that would be lost with a node, because their only whole copy is on that node's own disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_cluster::wire::SoleData;
use glimpse_model::image::{Image, Location};
use glimpse_registry::{Registry, View};
use glimpse_store::StoreError;

use super::proof::{Loss, Unproven, check_stored_copy_size, verify_intact_copy_remains};
use crate::{plane::DataPlane, stores::named::Stores};

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// Number of images whose copies are checked at the same time.
const CONCURRENT_CHECKS: usize = 16;

/// How often the images that have changed during the check are checked again.
const MAX_RECHECKS: usize = 3;

/// The reason why it is unknown which images would be lost.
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
    let images = find_images_only_on_node(&plane.registry, &plane.stores, node).await;
    let images = images.map_err(|error| error.to_string())?;
    Ok(images.first().map(|first| SoleData {
        count: images.len() as u64,
        example: first.to_string(),
    }))
}

fn log_image_ids<'a>(node: &str, images: impl IntoIterator<Item = &'a ImageId>, message: &str) {
    let ids = Vec::from_iter(images.into_iter().map(ToString::to_string));
    for page in ids.chunks(PAGE) {
        tracing::warn!(peer.name = node, ids = page.join(" "), "{message}");
    }
}

/// Logs and returns the images that have a copy on `node`, and no copy of the right size elsewhere.
pub async fn find_images_only_on_node(
    registry: &Registry,
    stores: &Stores,
    node: &str,
) -> Result<BTreeSet<ImageId>, CheckError> {
    let view = registry.read().await?;
    let mut checked_until = view.time();
    let mut check = Check {
        stores,
        node,
        members: cluster_member_names(&view)?,
        found: BTreeSet::new(),
        unknown: BTreeMap::new(),
    };

    for page in view.pages(PAGE) {
        check.find_sole_copies(page?).await;
        tokio::task::yield_now().await;
    }
    drop(view);

    for _ in 0..MAX_RECHECKS {
        let view = registry.read().await?;
        if cluster_member_names(&view)? != check.members {
            return Err(CheckError::MembersChanged);
        }
        let changed = view.changed_after(checked_until, usize::MAX)?;
        if changed.is_empty() {
            break;
        }
        checked_until = view.time();
        check.find_sole_copies(changed).await;
    }

    log_image_ids(node, &check.found, "only one node has these images");
    log_image_ids(
        node,
        check.unknown.keys(),
        "only one node may have these images",
    );
    match check.unknown.pop_first() {
        Some((id, cause)) => Err(CheckError::Unknown(id, cause)),
        None => Ok(check.found),
    }
}

/// Returns the names of the members, by Raft id.
fn cluster_member_names(view: &View) -> glimpse_registry::Result<BTreeMap<u64, String>> {
    let cluster = view.cluster()?;
    Ok(cluster
        .live()
        .map(|node| (node.raft_id, node.name.clone()))
        .collect())
}

/// Returns whether `node` has a file that the replicator could record as a copy of `image`.
pub async fn node_has_image_file(
    stores: &Stores,
    node: &str,
    image: &Image,
) -> Result<bool, StoreError> {
    let key = image.id.to_string();
    for location in &image.locations {
        if let Some(named) = stores.get(&location.store)
            && let Some(store) = &named.elsewhere
        {
            if store.is_unreachable(node) {
                return Err(StoreError::unavailable("the node is unreachable"));
            }
            if store.node_has_object(node, &location.url, &key).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

struct Check<'a> {
    stores: &'a Stores,
    node: &'a str,
    members: BTreeMap<u64, String>,
    found: BTreeSet<ImageId>,
    /// The images whose other copies cannot be checked, with the cause.
    unknown: BTreeMap<ImageId, String>,
}

impl Check<'_> {
    /// Checks `images`, and replaces any earlier result for them.
    async fn find_sole_copies(&mut self, images: Vec<Arc<Image>>) {
        let mut proofs = Vec::new();
        for image in images {
            self.found.remove(&image.id);
            self.unknown.remove(&image.id);
            let is_recorded = image.copies().any(|copy| self.copy_may_be_on_node(&copy));
            if is_recorded || image.copies().any(|copy| self.has_holder_left(&copy)) {
                proofs.push(prove_copy_elsewhere(
                    self.stores,
                    self.node,
                    image,
                    is_recorded,
                ));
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

    /// Any node may have taken over the directory of a holder that has left, for example after a restore.
    fn has_holder_left(&self, copy: &Location) -> bool {
        copy.holder()
            .is_some_and(|holder| self.members.values().all(|name| name != holder))
    }

    /// A location that a standalone node wrote does not record its writer, so its data may be on any node's disk.
    fn copy_may_be_on_node(&self, copy: &Location) -> bool {
        match copy.holder() {
            Some(holder) => holder == self.node,
            None => (self.stores.get(&copy.store)).is_some_and(|named| named.elsewhere.is_some()),
        }
    }
}

/// Proves that `image` loses nothing with `node`. If no copy `is_recorded` there, it is enough that the node has no file.
async fn prove_copy_elsewhere(
    stores: &Stores,
    node: &str,
    image: Arc<Image>,
    is_recorded: bool,
) -> (ImageId, Result<(), Unproven>) {
    let check = |copy, store| check_stored_copy_size(image.size, copy, store);
    let proof =
        verify_intact_copy_remains(stores, image.copies().collect(), Loss::Node(node), check);
    let mut proof = proof.await;
    if proof.is_err() && !is_recorded {
        proof = match node_has_image_file(stores, node, &image).await {
            Ok(true) => proof,
            Ok(false) => Ok(()),
            Err(error) => Err(Unproven::Unknown(format!(
                "it was on a removed node, and {node} cannot be asked for its file: {error}"
            ))),
        };
    }
    (image.id, proof)
}
