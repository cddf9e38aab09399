//! Tests of the data path that need a whole node: uploads, downloads, store faults, power cuts, and the workers that
//! audit, repair and delete image data. They are in this crate because only it can assemble all components. `harness`
//! has the shared fixture.

mod audit;
mod faults;
pub(crate) mod harness;
mod location_repair;
mod lost;
mod maintenance;
mod manifests;
mod multi_store;
mod old_images;
mod power_cut;
mod quarantine;
mod read_only;
mod reaper;
mod transfers;
mod verify_priority;
mod wire;
