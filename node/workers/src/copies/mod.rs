//! Code shared by the workers that maintain the stored copies of images: access to the registry and stores, the list of
//! cluster members, the placement requirements, and the verification of a copy.

pub(crate) mod copy_verifier;
pub(crate) mod machine;
pub(crate) mod placement_requirements;
pub mod roster;
pub mod storage_context;
