//! What the workers that maintain stored copies share: their context, their view of the cluster's nodes, the placement
//! requirements, and the verification of a copy.

pub(crate) mod copy_verifier;
pub(crate) mod machine;
pub(crate) mod placement_requirements;
pub mod roster;
pub mod storage_context;
