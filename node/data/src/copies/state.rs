//! The in-memory state that a node's copies to and from its peers share.

use std::sync::Arc;

use super::{directories::SharingProofs, locks::CopyLocks};

/// State shared by all copies that this node sends or receives.
#[derive(Default)]
pub(crate) struct CopyState {
    /// Locks by store and image, held while this node receives a copy from a peer and until that copy is recorded or
    /// removed.
    pub(super) locks: Arc<CopyLocks>,
    /// Which of this node's directories are known to be shared with a peer.
    pub(super) sharing_proofs: SharingProofs,
}
