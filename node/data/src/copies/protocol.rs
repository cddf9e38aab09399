//! The request with which a node streams a copy of an upload to a peer.
//!
//! The request is `PUT /copies/{store}/{image}/{writer}/{size}`, and its chunked body is the data. The peer sends the
//! status as soon as it has opened the object. A body that ends normally tells the peer to keep the data, and a broken
//! connection tells it to discard the data. The response body is a [`CopyReply`] in JSON. If both nodes agree, the
//! request body leaves out runs of zeros (`sparse_body`).
//!
//! An upload may repeat the request, because a reply was lost or because it is resumable. A resumed import repeats it
//! for each copy that its task has recorded. If the peer has the copy, it sends the status 208 and its reply at once.

use axum::body::Body;
use glimpse_base::ImageId;
use glimpse_model::import::TaskId;
use glimpse_store::StoreError;
use http::{Method, Request, StatusCode, request::Parts};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// The status with which a peer says that it already has the copy.
pub(super) const ALREADY_STORED: StatusCode = StatusCode::ALREADY_REPORTED;

/// Identifies the copy that a peer is asked to store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyRequest {
    /// The name of the store.
    pub store: String,
    /// The image.
    pub image: ImageId,
    /// The ID of the upload, or the result of [`Self::import_writer`].
    pub writer: u128,
    /// The size in bytes, if known.
    pub size: Option<u64>,
}

impl CopyRequest {
    /// Returns the number that identifies an import task while the process `incarnation` runs it.
    pub fn import_writer(task: TaskId, incarnation: u128) -> u128 {
        u128::from_be_bytes(task.0) ^ incarnation
    }

    pub(super) fn to_http(&self, body: Body) -> http::Result<Request<Body>> {
        let store = utf8_percent_encode(&self.store, NON_ALPHANUMERIC);
        let size = self.size.map_or_else(String::new, |size| size.to_string());
        let path = format!("/copies/{store}/{}/{}/{size}", self.image, self.writer);
        Request::put(path)
            .header(super::sparse_body::HEADER, "1")
            .body(body)
    }

    /// Parses a peer's request. Returns `None` if the request is not for a copy.
    pub fn parse(request: &Parts) -> Option<Self> {
        let path = request.uri.path().strip_prefix("/copies/");
        if request.method != Method::PUT {
            return None;
        }
        let mut parts = path?.split('/');
        Some(Self {
            store: percent_decode_str(parts.next()?).decode_utf8().ok()?.into(),
            image: parts.next()?.parse().ok()?,
            writer: parts.next()?.parse().ok()?,
            size: parts.next()?.parse().ok(),
        })
    }
}

/// A peer's reply once it has received all of the data.
pub type CopyReply = Result<StoredCopy, CopyFailure>;

/// A copy that is durable on a peer, together with its manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCopy {
    /// The URL of the object on the peer.
    pub url: String,
    /// The name of the manifest that the peer computed from the data.
    pub manifest: [u8; 32],
}

/// Why a peer has no copy. Clients see these messages, so the details go to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CopyFailure {
    /// The connection failed or timed out.
    #[error("is unreachable")]
    Unreachable,
    /// The peer's disk is full.
    #[error("has no space")]
    NoSpace,
    /// The peer's manifest differs from the sender's.
    #[error("received different data")]
    Differs,
    /// The peer failed for another reason.
    #[error("cannot store the data")]
    Failed,
}

impl CopyFailure {
    pub(super) fn from_store_error(error: &StoreError) -> Self {
        if matches!(
            error,
            StoreError::Full | StoreError::KeptFree | StoreError::StagingFull
        ) {
            Self::NoSpace
        } else {
            Self::Failed
        }
    }

    /// Returns the status with which a peer refuses a copy.
    pub(super) fn http_status(self) -> StatusCode {
        match self {
            Self::NoSpace => StatusCode::INSUFFICIENT_STORAGE,
            Self::Unreachable | Self::Differs | Self::Failed => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    pub(super) fn from_status(status: StatusCode) -> Self {
        if status == StatusCode::INSUFFICIENT_STORAGE {
            Self::NoSpace
        } else {
            Self::Failed
        }
    }
}
