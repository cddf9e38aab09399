//! Errors of outbound fetches. Each has a message that is safe to show to a client, and a detailed cause for the log.

use glimpse_base::http_client::{causes, format_request_error};

use super::filter::UrlRejected;

/// The reason why a fetch failed or was incomplete. Its `Display` text is safe to show to a client, because it has no
/// URL, address or response content. It is also the same whether the server refuses or closes the connection, is
/// blocked by the filter or does not speak HTTP, which prevents port scans (OSSN-0078). Log [`FetchError::cause`].
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The filter rejected the URL or a redirect target.
    #[error("The source cannot be reached.")]
    Refused(#[from] UrlRejected),
    /// There was no response, because of a failed lookup, a failed connection, an invalid certificate, a protocol other
    /// than HTTP, or a timeout.
    #[error("The source cannot be reached.")]
    Unreachable(String),
    /// The source responded with an unsuccessful status.
    #[error("The source responded with status {0}.")]
    Status(u16),
    /// The source redirected too many times, or in a way that is not followed.
    #[error("The source sent too many redirects or an unsupported redirect.")]
    Redirects,
    /// The source is larger than the maximum size of an image, which is given in bytes.
    #[error("The source is larger than {0} bytes (limits.image_size_cap).")]
    TooLarge(u64),
    /// The body ended early or stalled, and could not be resumed.
    #[error("The transfer from the source was interrupted.")]
    Cut(String),
    /// The fetch exceeded its overall timeout.
    #[error("The transfer from the source timed out (outbound.timeout).")]
    Slow,
    /// The response headers contradict each other or the request. The text is Glimpse's own, not the source's.
    #[error("The source's response is invalid: {0}.")]
    BadAnswer(&'static str),
}

impl FetchError {
    /// Returns the details for the log. They never include the URL, which may contain secrets.
    pub fn cause(&self) -> String {
        match self {
            Self::Refused(UrlRejected(rule)) => format!("not allowed: {rule}"),
            Self::Unreachable(cause) => format!("unreachable: {cause}"),
            Self::Cut(cause) => format!("interrupted: {cause}"),
            Self::BadAnswer(_)
            | Self::Status(_)
            | Self::Redirects
            | Self::TooLarge(_)
            | Self::Slow => self.to_string(),
        }
    }

    /// Creates the error for a request that got no response.
    pub(super) fn no_response(error: reqwest::Error) -> Self {
        // If the URI filter rejected all of the host's addresses, reqwest has wrapped that rejection in its own error.
        let rejection =
            causes(&error).find_map(|cause| cause.downcast_ref::<UrlRejected>().copied());
        match rejection {
            Some(rejection) => Self::Refused(rejection),
            None => Self::Unreachable(format_request_error(error)),
        }
    }
}
