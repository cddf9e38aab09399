//! Recognizes the uploads that a client may repeat without rewinding its file, and the responses that make it do so.
//!
//! Nova and Cinder repeat an upload after a 503 or a broken connection, openstacksdk and curl after a 503, and
//! keystoneauth and gophercloud after a 401. The new attempt continues wherever the last one stopped reading, so it lacks
//! the start of the file. Such an upload therefore never gets one of those statuses. A proxy or a broken connection can
//! still cause a repetition, so a node also compares it with the first attempt, and inspects the data that arrives.

use http::{HeaderMap, Method, StatusCode, header};

use crate::request_id::REQUEST_ID;

/// The libraries that repeat uploads, as `User-Agent` names them. Their `Content-Length` does not show that a file is
/// whole, because they compute it for each attempt, or a proxy that buffers the request has added it.
const REPEATING_CLIENTS: [&str; 3] = ["glanceclient", "keystoneauth", "gophercloud"];

/// A request with an image's data in which nothing would show that the start of the file is missing.
#[derive(Debug, Clone)]
pub struct UnsizedUpload {
    request_id: Option<String>,
    uses_glanceclient: bool,
    names_base_image: bool,
    has_token: bool,
    /// Whether the client is still waiting for `100 Continue`, and so has read none of its file.
    waits_for_continue: bool,
}

impl UnsizedUpload {
    /// Examines a request to `/file` or `/stage`. Returns `None` if it declares the image's size, which a client
    /// computes only once, or if it has the `Content-Length` of a client that is not known to repeat uploads. Also returns
    /// `None` for a resumable upload, which states its offsets.
    pub fn from_request(method: &Method, headers: &HeaderMap) -> Option<Self> {
        if method != Method::PUT
            || headers.contains_key("x-openstack-image-size")
            || headers.contains_key("upload-complete")
        {
            return None;
        }

        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let request_id = text(REQUEST_ID).map(str::trim).filter(|id| !id.is_empty());
        let agent = text(header::USER_AGENT).unwrap_or_default();
        let may_repeat = request_id.is_some()
            || headers.contains_key(header::TRANSFER_ENCODING)
            || REPEATING_CLIENTS.iter().any(|name| agent.contains(name));
        may_repeat.then(|| Self {
            request_id: request_id.map(str::to_owned),
            uses_glanceclient: agent.contains("glanceclient"),
            names_base_image: headers.contains_key("x-openstack-base-image-ref"),
            has_token: headers.contains_key("x-auth-token"),
            waits_for_continue: headers.contains_key(header::EXPECT),
        })
    }

    /// Returns the ID that the client has given to all attempts of this upload.
    pub fn request_id(&self) -> Option<&str> {
        self.request_id.as_deref()
    }

    /// Returns true if the request looks like Nova's or Cinder's. Horizon and the `glance` command use the same library,
    /// but send no request ID.
    pub const fn is_from_nova_or_cinder(&self) -> bool {
        self.uses_glanceclient && self.request_id.is_some()
    }

    /// Returns true if the request names the image from which a volume was made. Only Cinder does that.
    pub const fn names_base_image(&self) -> bool {
        self.names_base_image
    }

    /// Notes that the server has asked for the body, so that the client has begun to read its file.
    pub const fn note_body_requested(&mut self) {
        self.waits_for_continue = false;
    }

    /// Returns the status to send in place of `status`, so that the client does not repeat the upload.
    pub fn final_status(&self, status: StatusCode) -> StatusCode {
        match status {
            _ if self.waits_for_continue => status,
            StatusCode::SERVICE_UNAVAILABLE => StatusCode::INTERNAL_SERVER_ERROR,
            StatusCode::UNAUTHORIZED if self.has_token => StatusCode::FORBIDDEN,
            other => other,
        }
    }

    /// Like [`Self::from_request`], for a server that has no routes and knows only the path.
    pub fn from_any_request(method: &Method, path: &str, headers: &HeaderMap) -> Option<Self> {
        let path = path.trim_end_matches('/');
        if path.ends_with("/file") || path.ends_with("/stage") {
            Self::from_request(method, headers)
        } else {
            None
        }
    }
}
