//! Proves that an image keeps a whole copy when it gives up another.
//!
//! `cluster remove`, the deletion from one store, the replicator and the reaper all call [`verify_intact_copy_remains`] first.
//! The image's record is never proof enough, because a copy can be lost long before an auditor notices.

use std::sync::Arc;

use glimpse_model::image::Location;
use glimpse_replication::planted::is_planted;
use glimpse_store::{Store, StoreError};

use crate::stores::named::{NamedStore, Stores};

/// What an image is about to give up.
#[derive(Debug, Clone, Copy)]
pub enum Loss<'a> {
    /// Everything on the disks of the node with this name.
    Node(&'a str),
    /// One copy.
    Copy(&'a Location),
}

/// The reason why no other copy is known to be whole.
#[derive(Debug, thiserror::Error)]
pub enum Unproven {
    /// Every other copy is missing or damaged, or there is none.
    #[error("no other copy is whole")]
    NoCopy,
    /// A copy may be whole, but its store or node does not respond.
    #[error("{0}")]
    Unknown(String),
}

/// Returns `Ok` as soon as one of `copies` survives `loss` and passes `check`. Copies that are marked as defective do
/// not count.
///
/// `check` is [`check_stored_copy_size`] where a caller waits, and reads the data where a worker has the time. It fails with
/// `NotFound` or `Damaged` for a copy that is certainly not whole.
pub async fn verify_intact_copy_remains<F: Future<Output = Result<(), StoreError>>>(
    stores: &Stores,
    mut copies: Vec<Location>,
    loss: Loss<'_>,
    check: impl Fn(Location, Arc<dyn Store>) -> F,
) -> Result<(), Unproven> {
    copies.retain(|copy| copy.defect().is_none());
    copies.sort_by_key(|copy| stores.get(&copy.store).map(|named| named.distance_to(copy)));
    let mut unproven = Unproven::NoCopy;
    for copy in copies {
        let place = match copy.holder() {
            Some(node) if copy.is_exact() => format!("on {node}"),
            Some(_) | None => format!("in store {}", copy.store),
        };
        let checked = match driver_for_surviving_copy(stores, &copy, loss) {
            Ok(_) if is_planted("a recorded copy counts as proof") => Ok(()),
            Ok(store) => check(copy, store).await,
            Err(error) => Err(error),
        };
        match checked {
            Ok(()) => return Ok(()),
            Err(StoreError::NotFound | StoreError::BadLocation | StoreError::Damaged(_)) => {}
            Err(error) => {
                unproven =
                    Unproven::Unknown(format!("the copy {place} cannot be checked: {error}"));
            }
        }
    }
    Err(unproven)
}

/// Checks that the object exists and has the image's size, if that is known.
pub async fn check_stored_copy_size(
    size: Option<u64>,
    copy: Location,
    store: Arc<dyn Store>,
) -> Result<(), StoreError> {
    let found = store.stat(&copy.url).await?.size;
    match size {
        Some(size) if size != found => Err(StoreError::Damaged(format!(
            "{found} bytes instead of {size}"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns a driver that finds `copy` only where it survives `loss`.
fn driver_for_surviving_copy(
    stores: &Stores,
    copy: &Location,
    loss: Loss<'_>,
) -> Result<Arc<dyn Store>, StoreError> {
    let named: &NamedStore = stores
        .get(&copy.store)
        .ok_or_else(|| StoreError::unavailable("the store is not configured"))?;
    named.health.check()?;
    let lost_node = match loss {
        _ if is_planted("the copy that is given up counts as proof") => None,
        Loss::Node(node) => Some(node),
        Loss::Copy(lost) => {
            if lost.store == copy.store {
                lost.holder()
            } else {
                None
            }
        }
    };
    let Some(all) = &named.elsewhere else {
        return Ok(named.driver_for(copy));
    };
    let holder = if copy.is_exact() { copy.holder() } else { None };
    match (holder, lost_node) {
        (Some(holder), _) if Some(holder) == lost_node => Err(StoreError::NotFound),
        (Some(holder), _) if all.is_unreachable(holder) => {
            Err(StoreError::unavailable("the node is unreachable"))
        }
        // The directory may be mounted by other nodes too.
        (None, Some(node)) => Ok(Arc::new(all.excluding_node(node))),
        (Some(_), _) | (None, None) => Ok(named.driver_for(copy)),
    }
}

/// Proves by their sizes that one of the `remaining` locations is whole, before a client removes `removed`. The reaper
/// reads a remaining copy before it deletes the data.
pub async fn check_location_is_removable(
    stores: &Stores,
    size: Option<u64>,
    remaining: &[Location],
    removed: &Location,
) -> Result<(), Unproven> {
    // Removing such a location deletes no data.
    if !stores.are_all_writable(std::slice::from_ref(removed)) {
        return Ok(());
    }
    let copies = remaining.iter().flat_map(Location::copies).collect();
    let check = |copy, store| check_stored_copy_size(size, copy, store);
    verify_intact_copy_remains(stores, copies, Loss::Copy(removed), check).await
}
