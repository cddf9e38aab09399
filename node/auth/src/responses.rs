//! Converts authentication, authorization and signature errors to HTTP errors.

use glimpse_http::error::ApiError;

use crate::{policy::image::Denied, signatures};

impl From<crate::keystone::Error> for ApiError {
    fn from(error: crate::keystone::Error) -> Self {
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
