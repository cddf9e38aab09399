//! Runs the real workers that maintain stored copies inside the simulated cluster.
//!
//! Stores fail and give wrong responses, clients come and go, nodes fail, and a saboteur introduces inconsistencies
//! between stores and records. The simulation checks that:
//!
//! - No healthy copy is deleted or marked as defective (`oracle`).
//! - No image is lost if each of its chunks survived somewhere.
//! - An operator's command loses no image that it has not named (`operator`).
//! - Every inconsistency is repaired within the time that docs/reference/guarantees.md states (`time_limits`).
//! - That time also holds while the member that had the reaper's lease is sick but alive.

mod clients;
mod node;
mod operator;
mod oracle;
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most kinds of divergence need nothing special"
)]
mod saboteur;
mod sim_storage;
mod store;
mod time_limits;

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, Instant},
};

use glimpse_replication::testing::env_number;

pub(super) use self::{node::start, sim_storage::SimStorage};
use self::{oracle::LatestState, saboteur::Inconsistency};
use super::{
    Summary, detect_injected_bugs, final_checks, on_paused_time, parallel_map, seeds,
    world::{RECOVERY_TIMEOUT_MS, Scenario, World},
};
use crate::{Worker as _, reaper::Reaper};

/// How long the clients, the faults and the saboteur run, in milliseconds.
const RUN_MS: u64 = 6_000;

/// The statistics of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RepairSummary {
    summary: Summary,
    inconsistencies: BTreeMap<Inconsistency, u64>,
    /// The longest repair time, measured from the inconsistency or from the last fault, whichever is later.
    slowest: Duration,
    operator_commands: u64,
}

/// Simulates one cluster. Panics if a guarantee is violated.
fn simulate(seed: u64) -> RepairSummary {
    simulate_cluster(seed, false)
}

fn simulate_cluster(seed: u64, has_sick_member: bool) -> RepairSummary {
    on_paused_time(async {
        let estate = SimStorage::new(seed);
        let mut world = World::start_cluster(seed, Scenario::Repair(estate.clone()));
        // One run in four has no faults, so the time limit applies to each inconsistency from the moment it occurs.
        if seed.is_multiple_of(4) || has_sick_member {
            world.faults.end();
            estate.stop_faults();
        }
        if has_sick_member {
            make_reaper_sick(&mut world, &estate).await;
        }
        for _ in 0..4 {
            world
                .clients
                .spawn(saboteur::run(world.shared.clone(), estate.clone()));
        }
        while world.now < RUN_MS {
            world.inject_faults();
            let removed = estate.lock().node_to_remove.take();
            if let Some(node) = removed {
                world.remove_node(node);
            }
            step(&mut world, &estate).await;
        }
        world.end_faults();
        estate.lock().is_faulty = false;
        while !world.is_cluster_healthy() || !has_clock_caught_up(&world) {
            assert!(
                world.now < RUN_MS + 3 * RECOVERY_TIMEOUT_MS,
                "no cluster again"
            );
            step(&mut world, &estate).await;
            world.restart_down_nodes();
            world.remove_replaced_hosts();
        }
        estate.stop_faults();
        let end = tokio::time::Instant::now();
        while !estate.is_fully_repaired(&world, end) {
            for _ in 0..50 {
                step(&mut world, &estate).await;
            }
            estate.confirm_orphans();
        }
        world.wait_for_recovery().await;
        let summary = final_checks::check_final_state(&mut world);
        let state = estate.lock();
        RepairSummary {
            summary,
            inconsistencies: state.inconsistencies.clone(),
            slowest: state.slowest,
            operator_commands: state.operator_commands,
        }
    })
}

/// Waits until a member has the reaper's lease, and makes that member sick.
async fn make_reaper_sick(world: &mut World, estate: &SimStorage) {
    loop {
        assert!(world.now < RUN_MS, "no member takes the reaper's lease");
        step(world, estate).await;
        let Some(known) = LatestState::capture(&world.shared) else {
            continue;
        };
        let leases = known.view.cluster().unwrap().duties;
        if let Some(lease) = leases.iter().find(|lease| lease.name == Reaper::NAME) {
            estate.make_sick(lease.node);
            return;
        }
    }
}

/// Returns true if some node's clock has caught up with the time of the Raft log. After a clock is set back, the log's
/// time stands still until then, and no lease expires.
fn has_clock_caught_up(world: &World) -> bool {
    let doors = world.shared.registries.lock();
    doors
        .values()
        .any(|registry| registry.clock() >= registry.time())
}

async fn step(world: &mut World, estate: &SimStorage) {
    estate.lock().cut_links.clone_from(&world.network.cut_links);
    world.step().await;
    estate.lock().run_late_deletes();
    if world.now.is_multiple_of(20) {
        estate.check_changed_records(&world.shared, world.now.is_multiple_of(200));
    }
}

fn try_simulate(seed: u64) -> Option<RepairSummary> {
    catch_unwind(AssertUnwindSafe(|| simulate(seed))).ok()
}

#[test]
fn workers_repair_divergence_without_data_loss() {
    let seeds = seeds(2);
    let began = Instant::now();
    let runs = parallel_map(&seeds, |seed| (*seed, try_simulate(*seed)));
    let mut all = BTreeMap::new();
    let mut slowest = Duration::ZERO;
    let mut failed = Vec::new();
    let mut commands = 0;
    for (seed, run) in runs {
        let Some(run) = run else {
            failed.push(seed);
            continue;
        };
        slowest = slowest.max(run.slowest);
        commands += run.operator_commands;
        for (kind, count) in run.inconsistencies {
            *all.entry(kind).or_insert(0) += count;
        }
    }
    let count: u64 = all.values().sum();
    println!(
        "{} clusters in {:.0?}: {commands} operator commands, {count} divergences, the slowest healed in {slowest:?} of {:?}\n{all:?}",
        seeds.len(),
        began.elapsed(),
        time_limits::max_total_time(),
    );
    assert!(
        failed.is_empty(),
        "these seeds fail, and GLIMPSE_SEED repeats one: {failed:?}"
    );
    assert!(commands > 0, "the operator did nothing");
    let least = env_number("GLIMPSE_DIVERGENCES");
    assert!(count >= least.unwrap_or(0), "too few divergences");
    assert!(
        least.is_none() || all.len() == Inconsistency::ALL.len(),
        "not every kind"
    );
}

fn survives_sick_member(seed: u64) -> bool {
    catch_unwind(AssertUnwindSafe(|| simulate_cluster(seed, true))).is_ok()
}

#[test]
fn healthy_members_do_the_work_of_a_sick_one() {
    let seeds = seeds(1);
    let runs = parallel_map(&seeds, |seed| (*seed, survives_sick_member(*seed)));
    let failed = Vec::from_iter(runs.iter().filter(|(_, has_passed)| !has_passed));
    assert!(
        failed.is_empty(),
        "these seeds fail, and GLIMPSE_SEED repeats one: {failed:?}"
    );
}

#[test]
fn same_seed_gives_same_repairs() {
    let seed = env_number("GLIMPSE_SEED").unwrap_or(7);
    assert_eq!(simulate(seed), simulate(seed));
}

/// Bugs that are injected into the workers to check that the simulation detects them.
const BUGS: &[&str] = &[
    "a removal outlasts its lease",
    "a copy is made where one is still to be removed",
    "one look instead of two",
    "the cursor skips an image",
    "the grace is ignored",
    "any number of orphans is believed",
    "only what has changed is placed",
    "other copies are trusted unread",
    "a copy is given up before the others are made",
    "a new copy is not read back",
    "a defective copy goes before its chunks are saved",
    "copies change whatever the version",
    "one node's copy is taken for another's",
    "a shared disk counts twice",
    "a listing is trusted when it is empty",
    "the spool is listed only once",
    "the spool is not kept",
    "parts are discarded whatever their upload",
    "a recorded copy counts as proof",
    "the copy that is given up counts as proof",
];

/// Seeds that are known to expose the rarest of the injected bugs.
const LIKELY_SEEDS: &[u64] = &[
    154_817, 182_539, 408_741, 1_018_878, 135_559, 684_341, 933_288, 978_023, 578_933,
];

#[test]
#[ignore = "takes minutes: cargo xtask test --stage simulation"]
fn planted_worker_bugs_are_found() {
    detect_injected_bugs(BUGS, LIKELY_SEEDS, |seed| try_simulate(seed).is_some());
    detect_injected_bugs(
        &["a sick member never gives up its lease"],
        &[],
        survives_sick_member,
    );
}
