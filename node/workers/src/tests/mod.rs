//! Runs workers step by step on a real registry and file store. Tests that also need the API's handlers are in
//! `node/src/tests`.

mod audit;
mod maintenance;
mod quarantine;
mod reaper;

use std::sync::Arc;

use glimpse_data::testing::{Fixture, eager_reaper_config};

use crate::reaper::Reaper;

fn eager_reaper(fixture: &Fixture) -> Reaper {
    Reaper::from_services(Arc::clone(&fixture.services), eager_reaper_config())
}
