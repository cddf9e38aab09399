//! Uploads in parts to a target that is ours: it keeps what has come, so that a cut costs nothing.

use glimpse_registry::image::ImageId;
use http::{HeaderMap, Method, StatusCode, header};
use reqwest::RequestBuilder;

use super::endpoint::{Endpoint, path};
use crate::{
    client::{header_text, transfer::Broken},
    data::delta,
};

/// Below an image.
pub(super) const CURRENT: &str = "/uploads/current";

impl Endpoint {
    /// Whether an upload of so many bytes has begun. A target that has no room for parts, or takes none that are deltas,
    /// may still take the whole; or else it says why then.
    pub(super) async fn begin_parts(&self, id: ImageId, size: u64) -> Result<bool, Broken> {
        // With the size, a server that misses what is asked does not take nothing for the data.
        let with = |request: RequestBuilder| {
            request
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, 0)
                .header("upload-complete", "?0")
                .header("x-openstack-image-size", size)
        };
        let begun = self.0.call(Method::PUT, &path(id, "/file"), with).await;
        let begun = begun.map_err(Broken::Cut)?;
        if begun.status != StatusCode::CREATED {
            return Ok(false);
        }
        let takes_deltas = header_text(&begun.headers, "accept-patch")
            .is_some_and(|types| types.contains(delta::MEDIA_TYPE));
        if !takes_deltas {
            self.cancel_parts(id).await?;
        }
        Ok(takes_deltas)
    }

    /// How far an open upload of so many bytes is; `None`: there is none. It ends a request that is at work.
    pub(super) async fn parts_end_at(&self, id: ImageId, size: u64) -> Result<Option<u64>, Broken> {
        let answer = self.ask(Method::HEAD, &path(id, CURRENT), None).await?;
        if let passing @ Broken::Cut(_) = Broken::of_status(answer.status, &answer.body) {
            return Err(passing);
        }
        let number = |name| header_text(&answer.headers, name)?.parse::<u64>().ok();
        let fits = is_open(&answer.headers) && number("upload-length") == Some(size);
        Ok(number("upload-offset").filter(|at| fits && *at <= size))
    }

    /// Whether there was an open upload; the image is `queued` then.
    pub(crate) async fn cancel_parts(&self, id: ImageId) -> Result<bool, Broken> {
        let answer = self.ask(Method::DELETE, &path(id, CURRENT), None).await?;
        Ok(answer.status.is_success())
    }
}

/// Whether an answer says that the upload can go on.
pub(super) fn is_open(headers: &HeaderMap) -> bool {
    header_text(headers, "upload-complete") == Some("?0")
}
