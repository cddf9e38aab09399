//! The error of a handler, and the one place where the errors of other crates get their HTTP status and message.

use std::ops::{Deref, DerefMut};

use glimpse_auth::{keystone, policy::image::Denied, signatures};
use glimpse_data::{
    download::open::DownloadError, manifests::ManifestError, pipeline::TransferError,
    upload::UploadError,
};
use glimpse_http::{error::HttpError, slots::WaitError};
use glimpse_protocol::{attribute::AttributeError, list_query::BadQuery};
use glimpse_registry::{Error as RegistryError, outcome::Rejection};
use glimpse_replication::Unavailable;
use glimpse_store::StoreError;
use http::{HeaderName, HeaderValue, StatusCode};

/// The response of a handler that failed. It is a type of this crate, so that `?` can convert other crates' errors to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError(pub HttpError);

/// Gives `ApiError` the constructors of [`HttpError`].
macro_rules! constructors {
    ($($name:ident($($argument:ident: $kind:ty),+);)+) => {$(
        pub(crate) fn $name($($argument: $kind),+) -> Self {
            Self(HttpError::$name($($argument),+))
        }
    )+};
}

impl ApiError {
    constructors! {
        new(status: StatusCode, message: impl Into<String>);
        bad_request(message: impl Into<String>);
        forbidden(message: impl Into<String>);
        not_found(message: impl Into<String>);
        conflict(message: impl Into<String>);
        unavailable(message: impl Into<String>);
        busy(what: &str);
        no_image(id: &str);
        method_not_allowed(allow: &'static str);
    }

    /// Creates a 413 error.
    pub(crate) fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    }

    /// Creates the 412 error for a request whose preconditions, such as `If-Match`, do not hold for the current record.
    pub(crate) fn record_changed() -> Self {
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            "The record has changed and does not match the request's preconditions. Fetch it again and retry.",
        )
    }

    pub(crate) fn with_header(self, name: HeaderName, value: HeaderValue) -> Self {
        Self(self.0.with_header(name, value))
    }

    pub(crate) fn with_cause(self, cause: impl ToString) -> Self {
        Self(self.0.with_cause(cause))
    }

    /// Converts a registry error. If the registry rejected a change of the image's status, the HTTP status is
    /// `refused`: callers pass 409 for an upload, 403 for deactivation or reactivation, and 400 for a delete.
    pub(crate) fn from_status_change(error: RegistryError, refused: StatusCode) -> Self {
        let is_status_change = matches!(
            error,
            RegistryError::Rejected(Rejection::ForbiddenMove { .. })
        );
        let mut converted = Self::from(error);
        if is_status_change {
            converted.status = refused;
        }
        converted
    }

    /// Converts the error of a failed upload to the image `id`.
    pub fn from_upload(error: UploadError, id: &str) -> Self {
        match error {
            UploadError::Begin(RegistryError::Rejected(Rejection::ImageNotFound)) => {
                Self::no_image(id)
            }
            UploadError::Begin(cause) => cause.into(),
            UploadError::Quota(cause) => cause.into(),
            UploadError::Broken(broken) => broken.into(),
            UploadError::Gone => Self::new(StatusCode::GONE, error.to_string()),
            UploadError::Abandoned => Self::conflict(error.to_string()),
            UploadError::Unknown => Self::unavailable(error.to_string()),
        }
    }
}

impl Deref for ApiError {
    type Target = HttpError;

    fn deref(&self) -> &HttpError {
        &self.0
    }
}

impl DerefMut for ApiError {
    fn deref_mut(&mut self) -> &mut HttpError {
        &mut self.0
    }
}

impl From<HttpError> for ApiError {
    fn from(error: HttpError) -> Self {
        Self(error)
    }
}

impl From<WaitError> for ApiError {
    fn from(error: WaitError) -> Self {
        Self(error.into())
    }
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Rejected(rejection) => rejection.into(),
            RegistryError::Unavailable(Unavailable::TooLarge { .. }) => {
                Self::too_large(error.to_string())
            }
            RegistryError::Unavailable(
                Unavailable::Overloaded
                | Unavailable::NoLeader
                | Unavailable::Full
                | Unavailable::Timeout
                | Unavailable::Stopped(_),
            ) => Self::unavailable(error.to_string()),
            RegistryError::Unavailable(Unavailable::Backend(cause)) => {
                Self::unavailable("The database is unavailable; try again later").with_cause(cause)
            }
            RegistryError::Fault(fault) => {
                tracing::error!(error = %fault, "the registry failed");
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "")
            }
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let status = match &rejection {
            Rejection::ImageNotFound
            | Rejection::MemberNotFound
            | Rejection::TagNotFound
            | Rejection::TaskNotFound
            | Rejection::NamespaceNotFound
            | Rejection::DefinitionNotFound => StatusCode::NOT_FOUND,
            // Handlers retry a version conflict themselves unless the request has a precondition, so respond with 412.
            Rejection::VersionConflict { .. } => return Self::record_changed(),
            Rejection::IdTaken
            | Rejection::ForbiddenMove { .. }
            | Rejection::UploadAlive
            | Rejection::ImportLocked
            | Rejection::TaskEnded
            | Rejection::TaskLost
            | Rejection::TaskCancelled
            | Rejection::StoreLeaving(_)
            | Rejection::NodeNotFound
            | Rejection::NodeNameTaken
            | Rejection::NodeRemoved
            | Rejection::NodeHasOtherDisk
            | Rejection::DutyHeld
            | Rejection::NodeTooOld
            | Rejection::Collides(_)
            | Rejection::NamespaceExists
            | Rejection::DefinitionExists { .. }
            | Rejection::MemberExists => StatusCode::CONFLICT,
            Rejection::Protected
            | Rejection::FormatsFrozen
            | Rejection::NotShared
            | Rejection::LastLocation
            | Rejection::NamespaceProtected => StatusCode::FORBIDDEN,
            Rejection::FormatsUnset | Rejection::StoreHolds(_) | Rejection::Unstorable(_) => {
                StatusCode::BAD_REQUEST
            }
            Rejection::TooManyTasks => return Self::busy("tasks"),
            Rejection::StorageQuota { .. } | Rejection::CountQuota { .. } => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            Rejection::UploadLost => StatusCode::GONE,
            Rejection::Closed => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, rejection.to_string())
    }
}

/// Converts the error of a write to a store. Failed reads never get here, because downloads try another location and
/// report only that the data is unavailable. `NotFound` therefore means that the store's directory is gone: a 500.
impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error {
            StoreError::Exists | StoreError::InUse => Self::conflict(message),
            StoreError::Full | StoreError::KeptFree | StoreError::StagingFull => {
                Self::too_large(message)
            }
            StoreError::Denied(_) | StoreError::Unavailable(_) => Self::unavailable(message),
            StoreError::Unsupported(_) => Self::new(StatusCode::GONE, message),
            StoreError::BadLocation => Self::bad_request(message),
            StoreError::NotFound | StoreError::Damaged(_) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
            }
        }
    }
}

impl From<AttributeError> for ApiError {
    fn from(invalid: AttributeError) -> Self {
        let status = match &invalid {
            AttributeError::ReadOnly(_)
            | AttributeError::Reserved(_)
            | AttributeError::FormatsFrozen(_)
            | AttributeError::NotRemovable(_) => StatusCode::FORBIDDEN,
            AttributeError::Schema { .. }
            | AttributeError::KeyLength(_)
            | AttributeError::WideCharacter => StatusCode::BAD_REQUEST,
            AttributeError::Present(_) | AttributeError::Absent(_) => StatusCode::CONFLICT,
            AttributeError::Quota { .. } | AttributeError::Length { .. } => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
        };
        Self::new(status, invalid.to_string())
    }
}

impl From<BadQuery> for ApiError {
    fn from(bad: BadQuery) -> Self {
        Self::bad_request(bad.to_string())
    }
}

impl From<keystone::Error> for ApiError {
    fn from(error: keystone::Error) -> Self {
        Self::unavailable("The identity service is unavailable. Retry later.").with_cause(error)
    }
}

impl From<signatures::Error> for ApiError {
    fn from(error: signatures::Error) -> Self {
        match error {
            signatures::Error::Unusable(_) => Self::bad_request(error.to_string()),
            signatures::Error::KeyManager(cause) => {
                Self::unavailable("The key manager is unavailable. Retry later.").with_cause(cause)
            }
        }
    }
}

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::NotFound => Self::not_found(""),
            Denied::Forbidden(cause) => Self::forbidden("").with_cause(cause),
        }
    }
}

/// Converts the error of an upload whose data was incomplete or rejected.
impl From<TransferError> for ApiError {
    fn from(broken: TransferError) -> Self {
        let status = match broken {
            TransferError::Store(error) => return error.into(),
            TransferError::Registry(error) => return error.into(),
            TransferError::TooFewCopies { .. } => return Self::unavailable(broken.to_string()),
            TransferError::WrongSize { .. }
            | TransferError::Cut { .. }
            | TransferError::NotSigned
            | TransferError::NotExpected => StatusCode::BAD_REQUEST,
            TransferError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            TransferError::Refused(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            TransferError::Idle(_) => StatusCode::REQUEST_TIMEOUT,
            TransferError::Lost => StatusCode::GONE,
            TransferError::Fault(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, broken.to_string())
    }
}

impl From<ManifestError> for ApiError {
    fn from(error: ManifestError) -> Self {
        match error {
            ManifestError::Unreachable
            | ManifestError::Lost
            | ManifestError::Differs
            | ManifestError::Refused(_)
            | ManifestError::Busy
            | ManifestError::Pending
            | ManifestError::Missing
            | ManifestError::Damaged
            | ManifestError::Mismatch => Self::unavailable(error.to_string()),
            // The details belong in the log, not in the response.
            ManifestError::Cache(_) | ManifestError::Task(_) => {
                Self::unavailable("the manifest of the image cannot be read now").with_cause(error)
            }
        }
    }
}

impl From<glimpse_derived::raw_view::RawError> for ApiError {
    fn from(error: glimpse_derived::raw_view::RawError) -> Self {
        use glimpse_derived::raw_view::RawError::{BadData, Unavailable};
        match error {
            BadData(reason) => {
                Self::conflict(format!("The image cannot be converted to raw: {reason}."))
            }
            Unavailable(cause) => {
                Self::unavailable("The image's data cannot be read now.").with_cause(cause)
            }
        }
    }
}

impl From<DownloadError> for ApiError {
    fn from(error: DownloadError) -> Self {
        match error {
            DownloadError::Manifest(cause) => cause.into(),
            DownloadError::Unreadable(cause) => {
                Self::unavailable(format!("the image data cannot be read now: {cause}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_http::error::RETRY_AFTER_SECONDS;

    use super::*;

    #[test]
    fn refused_transition_uses_given_http_status() {
        use glimpse_model::status::Status;
        let refusal = || {
            RegistryError::Rejected(Rejection::ForbiddenMove {
                from: Status::Queued,
                to: Status::Deactivated,
            })
        };
        assert_eq!(ApiError::from(refusal()).status, 409);
        assert_eq!(
            ApiError::from_status_change(refusal(), StatusCode::FORBIDDEN).status,
            403
        );
        let other = RegistryError::Rejected(Rejection::ImageNotFound);
        assert_eq!(
            ApiError::from_status_change(other, StatusCode::FORBIDDEN).status,
            404
        );
    }

    #[test]
    fn every_503_has_retry_after() {
        let silent = || RegistryError::Unavailable(Unavailable::NoLeader);
        for error in [
            ApiError::busy("uploads"),
            ApiError::from(silent()),
            ApiError::from(StoreError::Denied("x".into())),
            ApiError::from(TransferError::Store(StoreError::unavailable("x"))),
            ApiError::from(TransferError::Registry(silent())),
            ApiError::from_upload(UploadError::Begin(silent()), "id"),
            ApiError::from_upload(UploadError::Unknown, "id"),
        ] {
            assert_eq!(error.status, 503, "{error:?}");
            assert_eq!(error.retry_after, Some(RETRY_AFTER_SECONDS), "{error:?}");
        }
    }

    #[test]
    fn upload_errors_keep_http_status_of_their_cause() {
        for rejection in [
            Rejection::FormatsUnset,
            Rejection::UploadLost,
            Rejection::Protected,
        ] {
            let refused = || RegistryError::Rejected(rejection.clone());
            let plain = ApiError::from(rejection.clone());
            assert_eq!(ApiError::from(TransferError::Registry(refused())), plain);
            let begun = ApiError::from_upload(UploadError::Begin(refused()), "id");
            assert_eq!(begun, plain);
        }
        let stored = ApiError::from_upload(
            UploadError::from(TransferError::Store(StoreError::Full)),
            "id",
        );
        assert_eq!(stored, ApiError::from(StoreError::Full));
        assert_eq!(stored.status, 413);
    }
}
