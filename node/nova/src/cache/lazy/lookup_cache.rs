//! Keeps what lookups have fetched and the chunk cache does not hold, so that the first open need not fetch it again.

use std::{collections::HashMap, ops::Range, time::Duration};

use glimpse_base::concurrency::spawn;
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::Instant};

use crate::mount::layout::ImageName;

/// How long further lookups of an image share a request for its boot set. The set may grow while another host boots.
const MAX_BOOT_SET_AGE: Duration = Duration::from_secs(10);

/// The boot sets of recent lookups.
#[derive(Default)]
pub(in crate::cache) struct LookupCache {
    /// The limit on recent lookups bounds their number.
    boot_sets: Mutex<HashMap<ImageName, BootSetRequest>>,
}

/// When the request began, and its task.
type BootSetRequest = (Instant, JoinHandle<Vec<Range<u64>>>);

impl LookupCache {
    /// Runs `fetch` in the background, unless a recent lookup has asked for the image's boot set.
    pub(super) fn request_boot_set(
        &self,
        name: ImageName,
        fetch: impl Future<Output = Vec<Range<u64>>> + Send + 'static,
    ) {
        let mut requests = self.boot_sets.lock();
        requests.retain(|_, (began, _)| began.elapsed() < MAX_BOOT_SET_AGE);
        requests
            .entry(name)
            .or_insert_with(|| (Instant::now(), spawn(fetch)));
    }

    /// Waits for the boot set that a lookup of the image has asked for.
    pub(super) async fn take_boot_set(&self, name: ImageName) -> Option<Vec<Range<u64>>> {
        let (_, request) = self.boot_sets.lock().remove(&name)?;
        request.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use glimpse_base::ImageId;
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_open_gets_the_boot_set_of_its_own_running_lookup() {
        let id: ImageId = "00000000-0000-4000-8000-000000000001".parse().unwrap();
        let [one, other] = [1, 2].map(|byte| ImageName::new(id, &[byte; 32]));
        let set = |end: u64| vec![0..1, 2..end];
        let fetch = |end: u64| async move {
            sleep(Duration::from_secs(1)).await;
            set(end)
        };
        let cache = LookupCache::default();

        for (name, end) in [(one, 3), (other, 4), (one, 5)] {
            cache.request_boot_set(name, fetch(end));
        }
        assert_eq!(cache.take_boot_set(one).await, Some(set(3)));
        assert_eq!(cache.take_boot_set(other).await, Some(set(4)));
        assert_eq!(cache.take_boot_set(one).await, None);

        cache.request_boot_set(one, fetch(6));
        advance(MAX_BOOT_SET_AGE).await;
        cache.request_boot_set(one, fetch(7));
        assert_eq!(cache.take_boot_set(one).await, Some(set(7)));
    }
}
