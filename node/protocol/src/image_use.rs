//! The headers that say whether a request counts as a use of an image, and whether a node reports it.

use http::{HeaderMap, HeaderName, Method};

/// `?0` marks a request that no user has caused, such as a prefetch or replication. With `?1` on a `HEAD` request for
/// the data, an edge reports that it has served the image from its cache.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-use");

/// A node's response with a manifest has this header if each request for the data causes an `image.send` event.
pub const REPORTS_DOWNLOADS: HeaderName = HeaderName::from_static("glimpse-reports-downloads");

/// Returns true if a request for an image's data or locations counts as a use.
pub fn counts_as_image_use(method: &Method, headers: &HeaderMap) -> bool {
    match headers.get(HEADER) {
        Some(value) => value != "?0",
        None => *method == Method::GET,
    }
}
