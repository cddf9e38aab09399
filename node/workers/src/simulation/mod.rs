//! Deterministic simulation of whole clusters, each in one thread and driven by one seed. Simulated time advances only
//! when all tasks are idle.
//!
//! It runs the registry with its log and tables, the membership controller, singleton leases, uploads and the reaper's
//! work, on machines whose disks, clocks and network fail. The guarantees are checked during the run, after all faults
//! have ended, and once more by replaying the whole log.
//!
//! `cargo xtask simulate` runs many seeds, and `GLIMPSE_SEED` repeats one. The same seed always gives the same run.
//! `GLIMPSE_SIMULATION_LOG=1` prints the nodes' logs.

mod clients;
mod disk_loss;
mod expiry;
mod faults;
mod final_checks;
mod host;
mod network;
mod peers;
mod repair;
mod storage;
mod uploads;
mod workers;
mod world;

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use glimpse_replication::{
    planted::{inject_bug, is_planted},
    testing::{Random, env_number},
};
use parking_lot::Mutex;

use self::world::{Scenario, World};

/// The statistics of one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Summary {
    /// A hash of the run's events, used to check determinism.
    trace: u64,
    /// The number of committed log entries.
    entries: u64,
    /// The number of client calls that received a response.
    responses: u64,
}

/// Simulates one cluster. Panics if a guarantee is violated.
fn simulate(seed: u64) -> Summary {
    on_paused_time(async {
        let mut world = World::start_cluster(seed, Scenario::Registry);
        world.run().await;
        world.wait_for_recovery().await;
        final_checks::check_final_state(&mut world)
    })
}

/// Runs a future on a single-threaded runtime whose clock advances only when all tasks are idle.
fn on_paused_time<T>(run: impl Future<Output = T>) -> T {
    let log = std::env::var_os("GLIMPSE_SIMULATION_LOG")
        .map(|_| tracing_subscriber::fmt().without_time().finish());
    let _log = log.map(tracing::subscriber::set_default);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(run)
}

/// Simulates one cluster. Returns `None` if a guarantee was violated.
fn try_simulate(seed: u64) -> Option<Summary> {
    catch_unwind(AssertUnwindSafe(|| simulate(seed))).ok()
}

/// Calls `run` on every item, with one thread per CPU. The results are in completion order.
fn parallel_map<T: Sync, R: Send>(all: &[T], run: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(one) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = run(one);
                    done.lock().push(result);
                }
            });
        }
    });
    done.into_inner()
}

/// Returns the seeds to run, starting at `GLIMPSE_SEED` or 1. Their number is `GLIMPSE_SEEDS` if set, otherwise one if
/// a seed was given, otherwise `few`.
fn seeds(few: u64) -> Vec<u64> {
    let first = env_number("GLIMPSE_SEED");
    let count = env_number("GLIMPSE_SEEDS").unwrap_or(if first.is_some() { 1 } else { few });
    let first = first.unwrap_or(1);
    (first..first + count).collect()
}

#[test]
fn cluster_invariants_hold_under_faults() {
    let seeds = seeds(8);
    let began = Instant::now();
    let failed = Mutex::new(Vec::new());
    let runs = parallel_map(&seeds, |seed| {
        let run = try_simulate(*seed);
        if run.is_none() {
            println!("seed {seed} failed: GLIMPSE_SEED={seed} repeats it");
            failed.lock().push(*seed);
        }
        run
    });
    let sum = |count: fn(&Summary) -> u64| runs.iter().flatten().map(count).sum::<u64>();
    let (entries, answers) = (sum(|run| run.entries), sum(|run| run.responses));
    println!(
        "{} seeds in {:.0?}: {entries} entries, {answers} answers",
        seeds.len(),
        began.elapsed(),
    );
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    assert!(answers > 0, "nothing happened");
}

/// With this seed, the clocks end up 21 s apart, and the reaper runs on the slowest one.
#[test]
fn cluster_recovers_although_its_clocks_are_far_apart() {
    assert!(simulate(375).responses > 0);
}

/// With this seed, several nodes try to take over the reaper's lease at once. The first one's clock is behind, and
/// nothing has been written since the last renewal.
#[test]
fn only_one_node_takes_over_a_lease_despite_a_slow_clock() {
    assert!(simulate(2_610_244_581).responses > 0);
}

#[test]
fn same_seed_gives_same_run() {
    let seed = env_number("GLIMPSE_SEED").unwrap_or(7);
    assert_eq!(simulate(seed), simulate(seed));
}

/// Bugs that are injected into the code to check that the simulation detects them. tests/STAGES.md says how quickly
/// each one is found.
const BUGS: &[&str] = &[
    "the log is not synced",
    "a vote is forgotten by a restart",
    "reads ask nobody",
    "who hears nobody campaigns all the same",
    "the log is cut before the tables are durable",
    "a change of the members is not written",
    "the log does not know that a snapshot is being installed",
    "a snapshot is installed in two steps",
    "an entry is skipped after a restart",
    "a command is applied as often as it comes",
    "indexes keep what was deleted",
    "an owner goes on for ever",
    "data is removed before its upload is condemned",
];

#[test]
#[ignore = "takes minutes: cargo xtask test --stage simulation"]
fn planted_cluster_bugs_are_found() {
    detect_injected_bugs(BUGS, &[529_339], |seed| try_simulate(seed).is_some());
}

/// Injects each bug and simulates clusters until one violates a guarantee. The `likely` seeds run first: they have
/// exposed the rare bugs before, which saves minutes of searching.
fn detect_injected_bugs(
    bugs: &'static [&'static str],
    likely: &[u64],
    keeps_its_promises: fn(u64) -> bool,
) {
    /// Maximum number of clusters to run for each bug.
    const MOST: u64 = 300;
    // Silence the expected panics from injected bugs, which would hide real failures.
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !bugs.iter().any(|bug| is_planted(bug)) {
            tell(panic);
        }
    }));
    let found = parallel_map(bugs, |bug| {
        let began = Instant::now();
        inject_bug(Some(bug));
        let mut seeds = Random::new(1);
        let any = std::iter::repeat_with(|| seeds.below(1 << 20));
        let mut seeds = (1..=MOST).zip(likely.iter().copied().chain(any));
        let found = seeds.find(|(_, seed)| !keeps_its_promises(*seed));
        inject_bug(None);
        println!("| {bug} | {found:?} | {:.1?} |", began.elapsed());
        found
    });
    let seeds: Option<BTreeSet<_>> = found.iter().map(|found| Some(found.as_ref()?.1)).collect();
    let seeds = Vec::from_iter(seeds.expect("not all bugs are found"));
    let kept = parallel_map(&seeds, |seed| keeps_its_promises(*seed));
    assert!(
        kept.iter().all(|is| *is),
        "one of {seeds:?} fails without a bug"
    );
}
