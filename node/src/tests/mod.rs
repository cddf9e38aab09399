//! Tests of the data paths.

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
