//! Tells the upstream which images the instances' disks are based on. Guests read a complete file in Nova's cache
//! without the edge, so only their disks show that its image is in use.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::Arc,
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_edge::{caller::Caller, error::EdgeError};
use glimpse_protocol::image_use;
use http::StatusCode;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    Nova, base::nova_cache_file_name, blocking, disks::find_instance_backing_files,
    entry_index::EntryIndex, inventory, listing::Listing,
};

/// How often an image is reported again while a disk uses it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// Looks at the disks every `cache.stats_save_interval`.
pub(super) async fn report_disk_uses_loop(nova: Arc<Nova>, listings: watch::Receiver<Listing>) {
    let mut reported: HashMap<ImageId, Instant> = HashMap::new();
    loop {
        sleep(nova.plane.config.cache.stats_save_interval).await;
        nova.plane.upstream.wait_until_online().await;
        let shared = Arc::clone(&nova);
        let index = listings.borrow().entries.clone();
        // `glimpse doctor` reports disks that cannot be read.
        let Ok(mut due) = blocking(move || find_images_of_disks(&shared, &index)).await else {
            continue;
        };
        reported.retain(|_, time| time.elapsed() < REPEAT_INTERVAL);
        due.retain(|id| !reported.contains_key(id));
        for id in due {
            let send = |caller: Arc<Caller>| report_use(&nova, caller, id);
            if nova.with_login(send).await.is_ok() {
                reported.insert(id, Instant::now());
            }
        }
    }
}

/// Returns the known images that disks are based on. Blocks on disk I/O.
fn find_images_of_disks(nova: &Nova, index: &EntryIndex) -> io::Result<BTreeSet<ImageId>> {
    let disks = find_instance_backing_files(&nova.base.instances)?;
    let entries = BTreeSet::from_iter(disks.into_keys());
    // An image that is no longer selected keeps its file for its disks.
    let mut used = inventory::images_with_files(nova);
    used.retain(|id| entries.contains(&nova_cache_file_name(*id)));
    used.extend(index.find_images(nova, &entries));
    Ok(used)
}

/// Fails only if another attempt may succeed, which is not so for a deleted image or an upstream that tracks no uses.
async fn report_use(nova: &Nova, caller: Arc<Caller>, id: ImageId) -> Result<(), EdgeError> {
    let upstream = &nova.plane.upstream;
    let report = || caller.head_request_with_flag(id, image_use::HEADER);
    let status = upstream.request(report).await?.status();
    if status == StatusCode::UNAUTHORIZED || status.is_server_error() {
        return Err(EdgeError::UpstreamStatus(status));
    }
    Ok(())
}
