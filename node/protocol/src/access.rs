//! How a node tells an edge what its login may do. The names of the login's roles are not enough for that, because the
//! upstream may not know the role `image-host`, and its policy can make any role an admin.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header with which a request for the list of images asks for the caller's [`Access`]. The response has it in a
/// header of the same name, and so has the response to an edge's check of a download.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-access");

/// The field that such a list adds to an image if the policy may deny its download to a member who can see it. Nova
/// does not check the policy for a cached file, so an edge must not offer that image. No property can have this name.
pub const RESTRICTED: &str = "os_glance_download_restricted";

/// What a caller may do with the images of other projects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// The caller has the role `image-host`, and so can read and hold all of them.
    pub is_image_host: bool,
    /// The policy makes the caller an admin, who can change all of them.
    pub is_admin: bool,
}

impl Access {
    /// Reads the header of a response. Both fields are false without it, as with Glance.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let text = headers.get(HEADER).and_then(|value| value.to_str().ok());
        let words = text.unwrap_or_default().split(',');
        let has = |wanted: &str| words.clone().any(|word| word.trim() == wanted);
        Self {
            is_image_host: has("image-host"),
            is_admin: has("admin"),
        }
    }

    /// Returns the value for the header of a response.
    pub fn to_header_value(self) -> HeaderValue {
        HeaderValue::from_static(match (self.is_image_host, self.is_admin) {
            (true, true) => "image-host, admin",
            (true, false) => "image-host",
            (false, true) => "admin",
            (false, false) => "none",
        })
    }
}
