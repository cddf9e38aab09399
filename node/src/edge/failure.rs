//! Why an edge has no answer of its own. `api/error.rs` makes a status of it.

use std::time::Duration;

use http::StatusCode;

/// See the module. No text has anything of a caller in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// No address of the upstream is there. It reads the same whether an image is held or not.
    #[error(
        "this edge is cut off from its upstream, and holds nothing that it may answer this with"
    )]
    CutOff,
    /// A connection failed.
    #[error("the upstream cannot be reached: {0}")]
    Unreachable(String),
    /// `edge.answer_timeout`
    #[error("the upstream does not answer in time")]
    Silent,
    /// Its answer is no yes.
    #[error("the upstream answers {0}")]
    Refused(StatusCode),
    /// The image is passed through, and never held.
    #[error("an edge cannot hold this image: {0}")]
    Unfit(&'static str),
    /// Its answer cannot be right.
    #[error("the upstream's answer is wrong: {0}")]
    Wrong(&'static str),
    /// And nothing is fetched of it for so long.
    #[error("the upstream's data of this image is not that of its hash")]
    Mismatch(Duration),
    /// A bound of this edge.
    #[error("this edge has no room for it now")]
    Busy,
}

impl Failure {
    /// Whether the upstream has said that this caller may not, or that there is no such image.
    pub(super) fn is_denial(&self) -> bool {
        matches!(self, Self::Refused(status) if matches!(status.as_u16(), 401 | 403 | 404 | 410))
    }

    /// Whether the request is to go to the upstream, whose own answer the client should have.
    pub(super) fn is_upstreams_to_answer(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::Unfit(_))
    }

    /// With all causes.
    pub(super) fn unreachable(error: &(dyn std::error::Error + 'static)) -> Self {
        Self::Unreachable(crate::outbound::causes(error))
    }
}
