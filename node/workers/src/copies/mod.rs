//! Code shared by the workers that maintain the stored copies of images: access to the registry and stores, this node's
//! heartbeat, and the verification of a copy.

pub(crate) mod copy_verifier;
pub(crate) mod heartbeat;
pub(crate) mod machine;
pub mod storage_context;
