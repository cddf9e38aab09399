//! The protocol for holds, with which an edge can finish an image that guests already run on.
//!
//! `POST .../glimpse/v1/hold` returns a [`HoldGrant`]. Until it expires, `GET .../glimpse/v1/hold/chunks` serves the
//! image's chunks to whoever sends its token, even if the image has been deleted, deactivated or made private.

use http::HeaderName;
use serde::{Deserialize, Serialize};

/// The request header that carries a hold's token.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-hold");

/// The header with which a request for an image's record asks whether the image is deleted and no longer held. If so,
/// the 404 response has this header with the image's ID.
pub const GONE: HeaderName = HeaderName::from_static("glimpse-gone");

/// The response to a request for a hold. It does not implement `Debug`, because the token is secret.
#[derive(Serialize, Deserialize)]
pub struct HoldGrant {
    /// The value for [`HEADER`].
    pub token: String,
    /// The number of seconds for which the hold is still valid.
    pub expires_in: u64,
}
