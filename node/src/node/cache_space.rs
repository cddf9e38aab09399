//! Makes the disk cache give its space back before a store, staging or the registry runs out of it.

use std::{path::Path, sync::Arc, time::Duration};

use glimpse_data::stores::same_file_system;
use tokio_util::sync::CancellationToken;

use crate::app::App;

/// How often the free space of the registry's disk is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Bytes that the cache frees beyond what a write needs, for the writes that run beside it.
const SLACK_BYTES: u64 = 8 << 20;

/// Lets file stores take space from the cache, and keeps `node.keep_free` free for the registry until `stopping`.
pub(super) async fn shrink_cache_when_disk_fills(app: Arc<App>, stopping: CancellationToken) {
    let root = &app.config.node.data_dir;
    let cache_dir = root.join("cache");
    let shares_with_registry = same_file_system(&cache_dir, &root.join("registry"));
    let cache = Arc::downgrade(&app.cache);
    let keep_free = app.config.node.keep_free;
    drop(app);
    let for_stores = cache.clone();
    glimpse_store::file::set_space_reclaimer(move |directory: &Path, bytes| {
        let Some(cache) = for_stores.upgrade() else {
            return 0;
        };
        if !same_file_system(&cache_dir, directory) {
            return 0;
        }
        cache.make_room(bytes.saturating_add(SLACK_BYTES));
        cache.releasable_bytes()
    });
    while shares_with_registry && !stopping.is_cancelled() {
        let Some(cache) = cache.upgrade() else { return };
        drop(
            glimpse_base::concurrency::spawn_blocking(move || {
                cache.free_disk_space_best_effort(keep_free)
            })
            .await,
        );
        stopping
            .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
            .await;
    }
}
