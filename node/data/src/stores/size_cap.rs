//! The maximum size of new image data, which follows the stores unless the operator has set `limits.image_size_cap`.
//!
//! The cap never falls while the node runs. Otherwise the parts of a resumable upload, or the staged data of an import,
//! would use up the room for which their image was admitted.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_base::{concurrency::spawn_blocking, disk_space::default_space_limit};
use glimpse_config::{Limits, StoreConfig};
use glimpse_store::Capacity;

use super::capacity::measure_store_capacity;
use crate::plane::DataPlane;

/// The pause between two measurements of a store.
const INTERVAL: Duration = Duration::from_secs(60);

impl DataPlane {
    /// Returns the maximum size of the data that a client or another server sends for an image.
    pub fn image_size_cap(&self) -> u64 {
        let room = self.data.room_for_one_image.load(Ordering::Relaxed);
        let default = room.clamp(Limits::MIN_DEFAULT_SIZE_CAP, Limits::MAX_DEFAULT_SIZE_CAP);
        self.config.limits.image_size_cap.unwrap_or(default)
    }
}

/// Raises the default cap whenever `store` has room for a larger image. Never returns.
pub(crate) async fn follow_capacity(plane: &Arc<DataPlane>, store: &StoreConfig) {
    loop {
        if let Some(room) = measure_room(plane, store).await {
            let largest = &plane.data.room_for_one_image;
            largest.fetch_max(room, Ordering::Relaxed);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn measure_room(plane: &Arc<DataPlane>, store: &StoreConfig) -> Option<u64> {
    let Capacity { free, total, .. } = match store.kind.as_str() {
        "file" => {
            let (plane, store) = (Arc::clone(plane), store.clone());
            let measuring = spawn_blocking(move || measure_store_capacity(&plane, &store));
            measuring.await.ok()??
        }
        "rbd" => plane.stores.get(&store.name)?.store.capacity().await?,
        // An object store reports no capacity, and its parts take more memory the larger an image is.
        _ => return None,
    };
    Some(default_space_limit(0, 0, free, total))
}

#[cfg(test)]
mod tests {
    use crate::{pipeline::UploadLimits, testing::Fixture};

    #[tokio::test]
    async fn admitted_size_outlasts_a_lower_default_cap() {
        const SIZE: u64 = 2 << 40;
        for (configured, is_allowed) in [(None, true), (Some(1 << 40), false)] {
            let fixture = Fixture::with(|config| config.limits.image_size_cap = configured);
            let plane = &fixture.services.plane;

            // As after a restart, no store is known to have room.
            assert!(UploadLimits::for_node(plane, None).check(SIZE).is_err());
            let admitted = UploadLimits::for_node(plane, Some(SIZE));
            assert_eq!(admitted.check(SIZE).is_ok(), is_allowed);
        }
    }
}
