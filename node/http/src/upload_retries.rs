//! Recognizes the uploads that a client may repeat without rewinding its file, and the responses that make it do so.
//!
//! Nova and Cinder repeat an upload after a 503 or a broken connection, openstacksdk after a 503, and keystoneauth after
//! a 401. The new attempt continues wherever the last one stopped reading, so it lacks the start of the file. If the
//! attempts carry a request ID, a node records the first and checks the later ones against that record. Where there is
//! no record, the only protection is a status that these clients do not retry.

use http::{HeaderMap, Method, StatusCode, header};

use crate::request_id::REQUEST_ID;

/// A request with an image's data in which nothing would show that the start of the file is missing.
#[derive(Debug, Clone)]
pub struct UnsizedUpload {
    request_id: Option<String>,
    retries_after_503: bool,
    retries_after_401: bool,
}

impl UnsizedUpload {
    /// Examines a request to `/file` or `/stage`. Returns `None` if it declares the image's size, which a client
    /// computes only once, unlike `Content-Length`. Also returns `None` for a resumable upload, which states its offsets.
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
        let is_openstack_client = request_id.is_some()
            || agent.contains("keystoneauth")
            || agent.contains("glanceclient");

        // A client that waits for `100 Continue` has read none of its file when it is refused.
        let has_sent_data = !headers.contains_key(header::EXPECT);
        let is_stream = headers.contains_key(header::TRANSFER_ENCODING);
        Some(Self {
            request_id: request_id.map(str::to_owned),
            retries_after_503: has_sent_data && (is_openstack_client || is_stream),
            retries_after_401: has_sent_data
                && is_openstack_client
                && headers.contains_key("x-auth-token"),
        })
    }

    /// Returns the ID that the client has given to all attempts of this upload.
    pub fn request_id(&self) -> Option<&str> {
        self.request_id.as_deref()
    }

    /// Returns the status to send in place of `status` if this attempt has not been recorded.
    pub fn final_status(&self, status: StatusCode) -> StatusCode {
        match status {
            StatusCode::SERVICE_UNAVAILABLE if self.retries_after_503 => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            StatusCode::UNAUTHORIZED if self.retries_after_401 => StatusCode::FORBIDDEN,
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
