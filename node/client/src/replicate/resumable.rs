//! Resumable uploads to a Glimpse target. The target keeps the data it has received, so an interruption loses nothing.

use glimpse_protocol::delta;
use glimpse_registry::image::ImageId;
use http::{HeaderMap, Method, StatusCode, header};
use reqwest::RequestBuilder;

use super::endpoint::{Endpoint, path};
use crate::{header_text, transfer::TransferError};

/// The path of an image's open upload, relative to the image's URL.
pub(super) const CURRENT_UPLOAD_PATH: &str = "/uploads/current";

impl Endpoint {
    /// Starts a resumable upload of `size` bytes. Returns false if the target refuses, for example for lack of space,
    /// or cannot take deltas (bodies that refer to chunks it already has). The caller should then upload in a single
    /// request, which either succeeds or reports the reason.
    pub(super) async fn begin_resumable(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<bool, TransferError> {
        // Declare the image's size, so that a server without resumable uploads rejects the empty body instead of
        // storing it as the image data.
        let with = |request: RequestBuilder| {
            request
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, 0)
                .header("upload-complete", "?0")
                .header("x-openstack-image-size", size)
        };
        let begun = self.0.call(Method::PUT, &path(id, "/file"), with).await;
        let begun = begun.map_err(TransferError::Cut)?;
        if begun.status != StatusCode::CREATED {
            return Ok(false);
        }
        let takes_deltas = header_text(&begun.headers, "accept-patch")
            .is_some_and(|types| types.contains(delta::MEDIA_TYPE));
        if !takes_deltas {
            self.cancel_resumable(id).await?;
        }
        Ok(takes_deltas)
    }

    /// Returns how many bytes the target has received of an unfinished upload of `size` bytes, or `None` if there is no
    /// such upload. Asking makes the target abort any request that is still writing to the upload.
    pub(super) async fn resumable_offset(
        &self,
        id: ImageId,
        size: u64,
    ) -> Result<Option<u64>, TransferError> {
        let path = path(id, CURRENT_UPLOAD_PATH);
        let response = self.call(Method::HEAD, &path, None).await?;
        let error = TransferError::from_status(response.status, &response.body);
        if matches!(error, TransferError::Cut(_)) {
            return Err(error);
        }
        let number = |name| header_text(&response.headers, name)?.parse::<u64>().ok();
        let fits = is_open(&response.headers) && number("upload-length") == Some(size);
        Ok(number("upload-offset").filter(|at| fits && *at <= size))
    }

    /// Cancels the open upload, which returns the image to `queued`. Returns false if there was none.
    pub async fn cancel_resumable(&self, id: ImageId) -> Result<bool, TransferError> {
        let path = path(id, CURRENT_UPLOAD_PATH);
        let response = self.call(Method::DELETE, &path, None).await?;
        Ok(response.status.is_success())
    }
}

/// Returns true if the response headers say that the upload can be resumed.
pub(super) fn is_open(headers: &HeaderMap) -> bool {
    header_text(headers, "upload-complete") == Some("?0")
}
