//! How full the stores are, and when each image was last used.
//!
//! Each node notes uses in memory (`last_use`), saves them in a file (`file`), and merges those of its peers
//! (`exchange`). `space`, `kinds`, `holes`, `forecast` and `uploadable` build the report of `glimpse usage`.
//! `listing` and `use_order` filter and sort images by their use. Only `whole_downloads` writes to the registry.

pub(crate) mod exchange;
mod file;
mod forecast;
pub mod holes;
mod kinds;
pub mod last_use;
pub mod listing;
pub mod space;
mod uploadable;
pub mod use_order;
pub mod whole_downloads;

use std::{sync::Arc, time::Duration};

use glimpse_base::{Timestamp, concurrency::spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

pub use self::exchange::free_space;
use crate::services::Services;

/// The shortest pause between two saves.
const MIN_SAVE_PAUSE: Duration = Duration::from_secs(1);

/// The pause after a save, as a multiple of the time that the save took.
const SAVE_PAUSE_FACTOR: u32 = 100;

/// A registry with more images than this is counted at startup, so that the first report need not wait for it.
const MAX_IMAGES_COUNTED_ON_DEMAND: u64 = 10_000;

/// Saves the uses, merges those of the peers and updates the metrics, every `cache.stats_save_interval`. It is not a
/// worker, because operators can pause those. The future is safe to cancel at any point.
pub async fn run(services: Arc<Services>) {
    tokio::join!(
        save_usage_periodically(&services),
        refresh_usage_report_periodically(&services)
    );
}

async fn save_usage_periodically(services: &Services) {
    let tracker = &services.data.last_use;
    loop {
        let started = Instant::now();
        let saved = Arc::clone(tracker);
        drop(spawn_blocking(move || saved.save()).await);
        let interval = services.config.cache.stats_save_interval;
        let pause = interval.min(started.elapsed() * SAVE_PAUSE_FACTOR);
        sleep(pause.max(MIN_SAVE_PAUSE)).await;
        let _ = timeout(interval - pause, tracker.save_soon.notified()).await;
    }
}

async fn refresh_usage_report_periodically(services: &Arc<Services>) {
    if services.registry.read_local().image_count() > MAX_IMAGES_COUNTED_ON_DEMAND {
        let view = services.registry.read_local();
        drop(spawn_blocking(move || view.copy_totals()).await);
    }
    loop {
        sleep(services.config.cache.stats_save_interval).await;
        if let Err(error) = space::refresh_usage_report(services).await {
            tracing::warn!(%error, "cannot measure the used space");
        }
    }
}

/// Converts a time to the seconds since 1970, which the reports use.
pub fn unix_seconds(time: Timestamp) -> u64 {
    time.0 / 1_000_000
}

fn from_unix_seconds(seconds: u64) -> Timestamp {
    Timestamp(seconds.saturating_mul(1_000_000))
}
