//! Converts upload and download errors to HTTP errors.

use glimpse_http::error::{ApiError, ImageError};
use glimpse_registry::{Error as RegistryError, outcome::Rejection};
use http::StatusCode;

use crate::{
    manifests::ManifestError,
    upload::{UploadError, pipeline::TransferError},
};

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
            ManifestError::Away
            | ManifestError::Lost
            | ManifestError::Differs
            | ManifestError::Refused(_)
            | ManifestError::Busy
            | ManifestError::Missing
            | ManifestError::Damaged
            | ManifestError::Mismatch => Self::unavailable(error.to_string()),
            // The details belong in the log, not in the response.
            ManifestError::Cache(_) | ManifestError::Task(_) => {
                Self::unavailable("the manifest of the image cannot be read now")
            }
        }
    }
}

impl ImageError for UploadError {
    fn for_image(self, id: &str) -> ApiError {
        match self {
            Self::Begin(RegistryError::Rejected(Rejection::ImageNotFound)) => {
                ApiError::no_image(id)
            }
            Self::Begin(error) => error.into(),
            Self::Quota(error) => error.into(),
            Self::Broken(broken) => broken.into(),
            Self::Gone => ApiError::new(StatusCode::GONE, self.to_string()),
            Self::Abandoned => ApiError::conflict(self.to_string()),
            Self::Unknown => ApiError::unavailable(self.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_replication::Unavailable;
    use glimpse_store::StoreError;

    use super::*;
    use glimpse_http::error::RETRY_AFTER_SECONDS;

    #[test]
    fn every_503_has_retry_after() {
        let silent = || RegistryError::Unavailable(Unavailable::NoLeader);
        for error in [
            ApiError::busy("uploads"),
            ApiError::from(silent()),
            ApiError::from(StoreError::Denied("x".into())),
            ApiError::from(TransferError::Store(StoreError::Unavailable("x".into()))),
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
    }
}
