//! Tests of the data path that need the API's handlers together with the workers: uploads, downloads, store faults and
//! power cuts. They are in this crate because only it can assemble all components. `harness` has the shared fixture.

mod faults;
pub(crate) mod harness;
mod location_repair;
mod lost;
mod manifests;
mod multi_store;
mod old_images;
mod power_cut;
mod read_only;
mod reaped_uploads;
mod transfers;
mod verify_priority;
mod wire;
