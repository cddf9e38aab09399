//! Checks that nothing is deleted early while one clock is wrong, reads fail and operators act at the same time, and
//! that everything is deleted on time without those faults.
//!
//! A run covers twelve days, which would take too long with Raft's ticks. So all nodes share one state machine, and the
//! workers make one pass every few hours.

mod backups;
mod disk;
mod images;
mod node;
mod run;

use std::{panic::catch_unwind, time::Instant};

use glimpse_replication::testing::env_number;

use self::run::Run;
use super::{detect_injected_bugs, on_paused_time, parallel_map, seeds};

/// Simulates one cluster or single node, and returns the number of commands. Panics if a guarantee is violated.
fn simulate(seed: u64, has_faults: bool) -> u64 {
    on_paused_time(Box::pin(async {
        Run::start(seed, has_faults).await.finish().await
    }))
}

fn passes(seed: u64) -> bool {
    catch_unwind(|| [true, false].map(|has_faults| simulate(seed, has_faults))).is_ok()
}

#[test]
fn nothing_expires_early_or_late() {
    let seeds = seeds(6);
    let began = Instant::now();
    let failed = parallel_map(&seeds, |seed| (!passes(*seed)).then_some(*seed));
    let failed = Vec::from_iter(failed.into_iter().flatten());
    println!("{} seeds in {:.0?}", seeds.len(), began.elapsed());
    assert!(
        failed.is_empty(),
        "these seeds fail, and GLIMPSE_SEED repeats one: {failed:?}"
    );
}

#[test]
fn same_seed_gives_same_expiries() {
    let seed = env_number("GLIMPSE_SEED").unwrap_or(7);
    assert_eq!(simulate(seed, true), simulate(seed, true));
}

#[test]
#[ignore = "runs many clusters: cargo xtask test --stage simulation"]
fn planted_expiry_bugs_are_found() {
    const BUGS: &[&str] = &[
        "one clock is believed",
        "a jump of the clock counts as elapsed time",
        "a read error proves damage",
        "a node is removed whatever the membership",
    ];
    detect_injected_bugs(BUGS, &[], passes);
}
