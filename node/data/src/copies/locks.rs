//! The locks that keep a copy from a peer and another write of the same image apart.

use std::{collections::BTreeMap, time::Duration};

use glimpse_base::{ImageId, concurrency::keyed_locks::KeyedLocks};
use glimpse_store::StoreError;
use parking_lot::Mutex;
use tokio::{sync::OwnedMutexGuard, time::timeout};

use super::protocol::StoredCopy;

/// How long to wait for the lock on a key. Its holder normally releases it one poll after its upload has ended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// The copies that this node is receiving or has not seen recorded yet, by store and image.
#[derive(Default)]
pub struct CopyLocks {
    keys: KeyedLocks<(String, ImageId)>,
    /// The durable copies whose upload is still running, by store, image and writer.
    pub(super) finished: Mutex<BTreeMap<(String, ImageId, u128), StoredCopy>>,
}

/// Waits until no copy of an earlier upload is pending under the image's key, and locks the key.
pub async fn lock_key(
    locks: &CopyLocks,
    store: &str,
    image: ImageId,
) -> Result<OwnedMutexGuard<()>, StoreError> {
    let locked = timeout(LOCK_TIMEOUT, locks.keys.lock((store.to_owned(), image))).await;
    locked
        .map_err(|_| StoreError::unavailable("an earlier upload of the image is being cleaned up"))
}
