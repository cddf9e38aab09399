//! The errors that keep an edge from answering a request itself, and their HTTP statuses.

use std::time::Duration;

use glimpse_http::error::HttpError;
use http::StatusCode;

/// The reason why an edge cannot answer a request itself. The messages never contain anything about a client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EdgeError {
    /// No upstream address is reachable. The message is the same whether or not the image is cached.
    #[error(
        "The upstream is unreachable, and this request cannot be served from the cache for this \
         token. Retry later."
    )]
    Offline,
    /// A connection to the upstream failed.
    #[error("the upstream is unreachable: {0}")]
    Unreachable(String),
    /// The upstream did not respond within `edge.response_timeout`.
    #[error("the request to the upstream timed out")]
    Timeout,
    /// The upstream responded with an unsuccessful status.
    #[error("the upstream returned {0}")]
    UpstreamStatus(StatusCode),
    /// The image cannot be cached, so requests for it are proxied.
    #[error("the edge cannot cache this image: {0}")]
    Uncacheable(&'static str),
    /// Too many new clients are waiting for authorization, so this one's request is proxied.
    #[error("the edge cannot cache this image: too many new callers are waiting for authorization")]
    TooManyNewCallers,
    /// The upstream's response is invalid.
    #[error("invalid response from the upstream: {0}")]
    InvalidResponse(&'static str),
    /// The image's data does not match its hash. The duration is how long the edge waits before fetching it again.
    #[error("the upstream's data does not match the image's hash")]
    Mismatch(Duration),
    /// A range has waited long enough for the verification of its image, which continues.
    #[error("the image data is still being verified; try again later")]
    Unverified,
    /// The edge has reached one of its own limits.
    #[error("this edge is overloaded; retry later")]
    Busy,
}

impl EdgeError {
    /// Returns true if the upstream denied this client access, or reported that the image does not exist.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::UpstreamStatus(status) if matches!(status.as_u16(), 401 | 403 | 404 | 410))
    }

    /// Returns true if asking the upstream again would give the same result.
    pub fn is_permanent(&self) -> bool {
        self.is_denial() || matches!(self, Self::Uncacheable(_))
    }

    /// Returns true if the request should be proxied, so that the client gets the upstream's own response.
    pub(crate) fn should_proxy(&self) -> bool {
        matches!(
            self,
            Self::UpstreamStatus(_) | Self::Uncacheable(_) | Self::TooManyNewCallers
        )
    }

    /// Creates a connection failure whose message includes the error's full chain of causes.
    pub(crate) fn unreachable(error: &(dyn std::error::Error + 'static)) -> Self {
        Self::Unreachable(glimpse_base::http_client::format_causes(error))
    }
}

impl From<EdgeError> for HttpError {
    fn from(failure: EdgeError) -> Self {
        let message = failure.to_string();
        match failure {
            EdgeError::Offline | EdgeError::Unverified | EdgeError::Busy => {
                Self::unavailable(message)
            }
            EdgeError::Timeout => Self::new(StatusCode::GATEWAY_TIMEOUT, message),
            EdgeError::UpstreamStatus(status) if status.is_client_error() => {
                Self::new(status, message)
            }
            EdgeError::UpstreamStatus(StatusCode::NO_CONTENT) => {
                Self::conflict("the image has no data")
            }
            EdgeError::Uncacheable(_) | EdgeError::TooManyNewCallers => Self::conflict(message),
            EdgeError::Mismatch(pause) => Self {
                retry_after: Some(u32::try_from(pause.as_secs() + 1).unwrap_or(u32::MAX)),
                ..Self::new(StatusCode::BAD_GATEWAY, message)
            },
            // Keep the cause out of the response and only log it, because it may contain internal addresses.
            EdgeError::Unreachable(_) => Self {
                cause: message,
                ..Self::new(
                    StatusCode::BAD_GATEWAY,
                    "The connection to the upstream failed. Retry later.",
                )
            },
            EdgeError::UpstreamStatus(_) | EdgeError::InvalidResponse(_) => {
                Self::new(StatusCode::BAD_GATEWAY, message)
            }
        }
    }
}
