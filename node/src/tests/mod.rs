//! Tests of the data path that need a whole node: uploads, downloads, store faults, power cuts, and the workers that
//! audit, repair and delete image data. They are in this crate because only it can assemble all components. `rig` has
//! the shared fixture.

mod audit;
mod faults;
mod healing;
mod lost;
mod manifests;
mod pipeline;
mod power_cut;
mod quarantine;
mod read_only;
mod reaper;
pub(crate) mod rig;
mod several;
mod transfers;
mod turns;
mod upkeep;
mod wire;
