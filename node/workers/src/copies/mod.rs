//! What the workers that maintain stored copies share: their context, their view of the cluster's nodes, the placement
//! requirements, and the verification of a copy.

pub mod holdings;
pub(crate) mod look;
pub(crate) mod machine;
pub mod roster;
pub(crate) mod wants;
