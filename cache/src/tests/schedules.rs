//! Tests slots and fills under many interleavings. The shuttle scheduler runs all threads and tasks of a test on one
//! thread, and chooses which runs next at each lock and atomic operation.
//!
//! `cargo test -p glimpse-cache --features shuttle schedules` tries `GLIMPSE_SCHEDULES` schedules per test, derived
//! from `GLIMPSE_SEED`. A failing test prints both values, which reproduce the failure.

mod fills;
mod slots;

use std::env;

use bytes::Bytes;
use shuttle::{
    Runner,
    rand::{Rng as _, thread_rng},
    scheduler::{PctScheduler, RandomScheduler},
};

use super::*;

/// Default number of schedules, used if `GLIMPSE_SCHEDULES` is not set.
const SCHEDULES: u64 = 200;

/// Depth of shuttle's PCT (probabilistic concurrency testing) scheduler. It limits the preemptions in one schedule.
const DEPTH: usize = 3;

/// Runs a test under many schedules. In half of them, any thread may run at each step. In the other half (PCT), a
/// thread runs as far as it can, except at a few preemption points.
fn explore_schedules(test: impl Fn() + Send + Sync + 'static) {
    let given = |name: &str| env::var(name).ok().map(|number| number.parse().unwrap());
    let seed = given("GLIMPSE_SEED").unwrap_or(1);
    let schedules = given("GLIMPSE_SCHEDULES").unwrap_or(SCHEDULES);
    println!("GLIMPSE_SEED={seed} GLIMPSE_SCHEDULES={schedules}");
    let mut config = shuttle::Config::new();
    config.silence_warnings = true;
    config.failure_persistence = shuttle::FailurePersistence::None;
    let test = Arc::new(test);
    let half = schedules.div_ceil(2) as usize;
    let again = Arc::clone(&test);
    Runner::new(RandomScheduler::new_from_seed(seed, half), config.clone()).run(move || test());
    Runner::new(PctScheduler::new_from_seed(seed, DEPTH, half), config).run(move || again());
}

/// Returns a random number less than `below`, determined by the schedule's seed.
fn random_below(below: u8) -> u8 {
    thread_rng().gen_range(0..below)
}

/// Returns a short chunk that is unique to `number`.
fn short_chunk(number: u8) -> (ChunkName, Bytes) {
    let data = Bytes::from(vec![number + 1; 10]);
    (ChunkName::of([&data]), data)
}
