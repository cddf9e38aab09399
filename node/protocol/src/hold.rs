//! The protocol for holds, with which a host can go on reading an image that guests already run on.
//!
//! The holder chooses a random token, and sends it in [`HEADER`] with each of these requests below `.../glimpse/v1/`.
//! Only the first needs a login. The others also work if the image has been deleted, deactivated or made private.
//!
//! | Request | Effect |
//! | --- | --- |
//! | `POST hold?`[`HeldData`] | Takes the hold, and returns a [`HoldGrant`]. |
//! | `PUT hold/lease` | Renews it, and returns a [`HoldGrant`]. |
//! | `GET hold/chunks` | Returns chunks, and renews it. |
//! | `DELETE hold/lease` | Releases it. |
//!
//! Only the hold of a caller with the role `image-host` is still renewed once its project may no longer download the image.
//!
//! A grant may have another token than the requested one. That hold is shared by a project's callers, and can only expire.

use glimpse_cache::CHUNK_SIZE;
use glimpse_model::image::ManifestRef;
use http::HeaderName;
use serde::{Deserialize, Serialize};

/// The request header that carries a hold's token.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-hold");

/// The header with which a request for an image's record asks whether the image is deleted and no longer held for the caller.
/// If so, the 404 response has this header with the image's ID.
pub const GONE: HeaderName = HeaderName::from_static("glimpse-gone");

/// The response to a request for a hold. It does not implement `Debug`, because the token is secret.
#[derive(Serialize, Deserialize)]
pub struct HoldGrant {
    /// The value for [`HEADER`].
    pub token: String,
    /// The number of seconds for which the hold is still valid.
    pub expires_in: u64,
    /// The data is only on a web server, so the hold cannot keep it from being removed or changed.
    pub is_external: bool,
    /// The hold is renewed only while its project may download the image.
    #[serde(default)]
    pub needs_access: bool,
}

/// The data that a holder needs. Only callers who were allowed to download an image know its manifest's digest.
#[derive(Clone, Copy)]
pub struct HeldData(pub ManifestRef);

impl HeldData {
    /// Describes data by its `ETag` and its size in bytes.
    pub fn new(etag: &str, size: u64) -> Option<Self> {
        Some(Self(ManifestRef {
            name: hex::decode(etag.trim_matches('"')).ok()?.try_into().ok()?,
            length: size,
            chunk_size: CHUNK_SIZE,
        }))
    }

    /// Parses the query of a request for a hold.
    pub fn from_query(query: &str) -> Option<Self> {
        let (name, size) = query.strip_prefix("manifest=")?.split_once("&size=")?;
        Self::new(name, size.parse().ok()?)
    }

    /// Returns the query of a request for a hold.
    pub fn to_query(self) -> String {
        let ManifestRef { name, length, .. } = self.0;
        format!("manifest={}&size={length}", hex::encode(name))
    }
}

/// Returns a new token.
pub fn new_token() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

/// Returns true if `text` has the form of a token.
pub fn is_token(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
