//! Makes sure that a compressed qcow2 image can be converted, before a guest starts on it. Nova would refuse it otherwise.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_base::{ImageId, concurrency::spawn};
use glimpse_edge::{account::AccountError, caller::Caller, data::Reader, error::EdgeError};
use glimpse_format::qcow2::Disk;
use glimpse_http::qcow2;
use glimpse_protocol::qcow2_check::Qcow2Check;
use http::Method;
use tokio::time::{Instant, timeout};

use super::OfferError;
use crate::cache::Nova;

/// How long the edge waits for a node's check. It is less than the mount waits for a lookup.
const MAX_WAIT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: usize = 1 << 10;

/// Fails unless all compressed clusters of `disk` are known to be valid, or the operator accepts the risk. `upstream`
/// is the result of [`wait_for_upstream`].
pub(super) async fn check_compressed_clusters(
    nova: &Nova,
    reader: &Reader,
    disk: Arc<Disk>,
    upstream: impl Future<Output = Result<Qcow2Check, String>>,
) -> Result<(), OfferError> {
    if disk.compressed_chunks().is_empty() {
        return Ok(());
    }

    let failure = match upstream.await {
        Ok(Qcow2Check::Passed) => return Ok(()),
        Ok(Qcow2Check::Failed { reason }) => return Err(OfferError::Unsuitable(reason)),
        Ok(Qcow2Check::Running) => "a node is still checking its compressed data".to_owned(),
        Err(cause) => format!("the upstream does not check its compressed data: {cause}"),
    };
    if nova.config.allow_guest_data_loss {
        return Ok(());
    }
    if !nova.is_fully_cached(&reader.image) {
        return Err(OfferError::Unsuitable(failure));
    }

    // During an outage, the edge can check a cached image itself.
    let fetch = |index: u32| async move {
        nova.check_progress.fetch_add(1, Ordering::Relaxed);
        let chunk = Box::pin(reader.read_chunk_with_retries(index, Duration::ZERO)).await;
        chunk.map_err(OfferError::from)
    };
    qcow2::check_compressed_clusters(disk, &fetch).await
}

/// Returns the result of a node's check, or why there is none.
pub(super) async fn wait_for_upstream(nova: &Nova, id: ImageId) -> Result<Qcow2Check, String> {
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        // The node delays its response while the check is running.
        let check = ask_upstream(nova, id)
            .await
            .map_err(|cause| cause.to_string())?;
        if check != Qcow2Check::Running || Instant::now() >= deadline {
            return Ok(check);
        }
        nova.check_progress.fetch_add(1, Ordering::Relaxed);
    }
}

async fn ask_upstream(nova: &Nova, id: ImageId) -> Result<Qcow2Check, AccountError> {
    let path = &format!("/v2/images/{id}/glimpse/v1/qcow2");
    let ask = nova.with_login(|caller: Arc<Caller>| async move {
        let request = || caller.build_authenticated_request(Method::GET, path);
        nova.plane.upstream.get(request, MAX_RESPONSE_BYTES).await
    });
    let body = timeout(nova.plane.config.edge.health_timeout, Box::pin(ask)).await;
    let check = serde_json::from_slice(&body.or(Err(EdgeError::Timeout))??);
    Ok(check.or(Err(EdgeError::InvalidResponse(
        "it is not the result of a check",
    )))?)
}

/// Has a node check a new image in the background, so that its first boot need not wait for that.
pub(in crate::cache) fn start_check(nova: &Arc<Nova>, id: ImageId) {
    let nova = Arc::clone(nova);
    spawn(async move { drop(ask_upstream(&nova, id).await) });
}
