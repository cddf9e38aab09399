//! Decides what a client gets of an image that is not verified yet (`edge.unverified`).
//!
//! A whole download fails before its end if the data is wrong, but nothing can take a range back. By default, ranges
//! and NBD reads therefore wait until the image has a manifest from the upstream, or matches the hash in its record.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use axum::response::Response;
use glimpse_base::ImageId;
use glimpse_client::header_text;
use glimpse_config::Unverified;
use glimpse_http::error::HttpError;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::{
    authorization::{Authorizer, fetch_upstream_image_record},
    caller::Caller,
    data::{DataAttributes, EdgePlane, Reader, VerifiedBy},
    error::EdgeError,
    headers::VERIFIED,
};

/// A 503 or 504 after at least this time is taken for the timeout of the upstream, or of a proxy in front of it.
const MIN_UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);

impl Reader {
    /// Waits until whole downloads and lazy images may use the data. Only `edge.unverified = "hold"` delays them,
    /// because an image without a manifest is lazy only if the operator has accepted that risk.
    pub async fn wait_until_servable(&self) -> Result<(), EdgeError> {
        self.image.check_not_corrupt()?;
        if self.plane.config.edge.unverified == Unverified::Hold && !self.image.is_verified() {
            return self.start_or_join_verification().await;
        }
        Ok(())
    }

    /// Returns whether a range must wait for [`Self::wait_for_verification`].
    pub(crate) fn delays_ranges(&self) -> bool {
        !self.image.is_verified() && self.plane.config.edge.unverified != Unverified::Serve
    }

    /// Waits until the image is verified. The verification continues if the caller leaves, so that a retry finds it
    /// further on.
    pub(crate) async fn wait_for_verification(
        &self,
        authorizer: &Arc<Authorizer>,
    ) -> Result<(), EdgeError> {
        // A node that is still verifying the image will have its manifest, which saves fetching all of the data.
        if self.image.upstream_delays_ranges.load(Ordering::Relaxed) {
            self.wait_until_upstream_serves_ranges().await?;
            authorizer
                .authorize_upstream(&self.caller, self.image.id)
                .await?;
        }
        self.image.check_not_corrupt()?;
        if self.image.is_verified() {
            return Ok(());
        }

        // A verification that another client has started may fail only because it uses that client's token.
        if let Some(running) = self.running_verification() {
            match running.await {
                Err(failure) if failure.is_denial() => {}
                result => return result,
            }
        }

        // The slot limits how many images a project can have fetched in this way.
        let slot = self.acquire_download_slot(authorizer).await?;
        let verification = self.start_or_join_verification();
        let task = glimpse_base::concurrency::spawn(async move {
            let _slot = slot;
            verification.await
        });
        task.await.unwrap_or(Err(EdgeError::Busy))
    }

    /// Asks the upstream for one byte, which makes it verify the image at full speed.
    async fn wait_until_upstream_serves_ranges(&self) -> Result<(), EdgeError> {
        let path = format!("/v2/images/{}/file", self.image.id);
        let make = || {
            let mut request = self.caller.build_authenticated_request(Method::GET, &path);
            let range = HeaderValue::from_static("bytes=0-0");
            request.headers_mut().insert(header::RANGE, range);
            request
        };
        loop {
            let began = Instant::now();
            let status = match self.plane.upstream.request(make).await {
                Ok(response) => response.status(),
                Err(EdgeError::Timeout) => continue,
                Err(failure) => return Err(failure),
            };
            if status.is_success() {
                return Ok(());
            }

            // If the data has turned out to be wrong, the next request is refused at once.
            if !matches!(status.as_u16(), 503 | 504) || began.elapsed() < MIN_UPSTREAM_TIMEOUT {
                return Err(EdgeError::UpstreamStatus(status));
            }
        }
    }
}

/// Marks a proxied download as unverified, or rejects it. `caller` is the client, and `id` the image.
pub(crate) async fn mark_or_reject_proxied_download(
    plane: &EdgePlane,
    caller: &Caller,
    id: Option<ImageId>,
    mut response: Response,
) -> Result<Response, HttpError> {
    let is_allowed = match plane.config.edge.unverified {
        Unverified::Serve => true,
        Unverified::Downloads => {
            !is_unverified_range(&response)
                || !has_hash(plane, caller, id, response.headers()).await
        }
        Unverified::Hold => false,
    };
    if !is_allowed {
        let message = "This edge cannot verify this download, and edge.unverified forbids \
                       serving unverified data.";
        return Err(HttpError::new(StatusCode::BAD_GATEWAY, message));
    }
    let headers = response.headers_mut();
    headers.insert(VERIFIED, VerifiedBy::header_value(None));
    Ok(response)
}

/// Returns whether the response has only a part of an image, which the upstream has not verified. Nodes and edges give
/// data an `ETag` once they have verified it, and Glance never does.
fn is_unverified_range(response: &Response) -> bool {
    let headers = response.headers();
    let size = header_text(headers, "content-range").and_then(|range| range.rsplit('/').next());
    let is_whole = size.is_some() && size == header_text(headers, "content-length");
    response.status() == StatusCode::PARTIAL_CONTENT
        && !is_whole
        && !headers.contains_key(header::ETAG)
}

/// Returns whether the image has a hash, or may have one because the upstream failed to send its record. A download's
/// `headers` show only the MD5 checksum.
async fn has_hash(
    plane: &EdgePlane,
    caller: &Caller,
    id: Option<ImageId>,
    headers: &HeaderMap,
) -> bool {
    if header_text(headers, "content-md5").is_some_and(|md5| !md5.is_empty()) {
        return true;
    }
    let Some(id) = id else { return false };
    let record = match fetch_upstream_image_record(plane, caller, id).await {
        Ok(record) => record,
        Err(failure) => return !failure.is_denial(),
    };
    serde_json::from_slice::<DataAttributes>(&record)
        .is_ok_and(|attributes| attributes.strongest_checksum().is_some())
}
