//! Tells a Glimpse upstream which images the edge has served, so that cached images do not look unused there. A report
//! is a `HEAD` request with the credentials of the image's latest client.

use std::{sync::Arc, time::Duration};

use glimpse_protocol::image_use;

use super::{EdgePlane, FetchMethod, Reader};

/// How long the reports may delay a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl Reader {
    /// Notes that the client uses the image.
    pub fn record_image_use(&self) {
        *self.image.unreported_user.lock() = Some(Arc::clone(&self.caller));
    }
}

/// Reports the uses every `cache.stats_save_interval`, for as long as the edge runs.
pub(crate) async fn report_image_uses_periodically(plane: Arc<EdgePlane>) {
    loop {
        let interval = plane.config.cache.stats_save_interval;
        tokio::time::sleep(interval).await;
        plane.upstream.wait_until_online().await;
        report_image_uses_upstream(&plane).await;
    }
}

/// Reports the remaining uses, which a restart would lose.
pub(crate) async fn report_image_uses_at_shutdown(plane: &EdgePlane) {
    if !plane.upstream.is_offline() {
        let _ = tokio::time::timeout(STOP_TIMEOUT, report_image_uses_upstream(plane)).await;
    }
}

async fn report_image_uses_upstream(plane: &EdgePlane) {
    for image in plane.images.all() {
        let Some(caller) = image.unreported_user.lock().take() else {
            continue;
        };
        if image.fetch_method() != FetchMethod::Chunks {
            continue;
        }
        let make = || caller.head_request_with_flag(image.id, image_use::HEADER);
        let response = plane.upstream.request(make).await;
        if !response.is_ok_and(|response| !response.status().is_server_error()) {
            image.unreported_user.lock().get_or_insert(caller);
        }
    }
}
