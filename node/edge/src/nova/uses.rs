//! Tells the upstream which images the instances' disks are based on. Guests read a complete file in Nova's cache
//! without the edge, so only their disks show that its image is in use.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use glimpse_protocol::image_use;
use glimpse_registry::image::ImageId;
use http::StatusCode;
use tokio::time::{Instant, sleep};

use super::{Nova, base::nova_cache_file_name, blocking, disks::find_instance_backing_files};
use crate::{caller::Caller, error::EdgeError};

/// How often an image is reported again while a disk uses it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// Looks at the disks every `cache.stats_save_interval`. A disk names its image only by a hash, so `known_images`
/// must supply the IDs.
pub(super) async fn report_disk_uses_loop(
    nova: Arc<Nova>,
    known_images: impl Fn() -> BTreeSet<ImageId>,
) {
    let mut reported: HashMap<ImageId, Instant> = HashMap::new();
    loop {
        sleep(nova.plane.config.cache.accounts_interval).await;
        nova.plane.upstream.wait_until_online().await;
        let shared = Arc::clone(&nova);
        // `glimpse doctor` reports disks that cannot be read.
        let Ok(disks) = blocking(move || find_instance_backing_files(&shared.base.instances)).await
        else {
            continue;
        };
        reported.retain(|_, time| time.elapsed() < REPEAT_INTERVAL);
        let mut due = known_images();
        due.retain(|id| {
            !reported.contains_key(id) && disks.contains_key(&nova_cache_file_name(*id))
        });
        for id in due {
            let send = |caller: Arc<Caller>| report_use(&nova, caller, id);
            if nova.with_login(send).await.is_ok() {
                reported.insert(id, Instant::now());
            }
        }
    }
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
