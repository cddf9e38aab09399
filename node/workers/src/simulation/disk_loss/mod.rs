//! Loses one node's whole disk at a chosen step of an upload, while the usual faults go on.
//!
//! The code that plans, sends and receives copies (`glimpse_data::copies`) runs with its default settings. Only its
//! `writer`, which needs threads and a real disk, is replaced by `uploads` and `node`. No worker repairs copies or
//! removes orphans, so the checks in `oracle` see exactly what the uploads have left.
//!
//! `interrupted_imports` runs imports on the same nodes, and kills nodes instead of losing a disk.

mod disk;
mod imports;
mod interrupted_imports;
mod network;
mod node;
mod oracle;
mod state;
mod uploads;

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Instant,
};

use glimpse_base::ImageId;
use glimpse_replication::testing::env_number;

use self::state::{Step, Victim, Violation, Workload};
pub(super) use self::{node::start, state::SimDisks};
use super::{
    Summary, detect_injected_bugs, final_checks, on_paused_time, parallel_map, seeds,
    world::{RECOVERY_TIMEOUT_MS, Scenario, World},
};

/// How long the faults run, in milliseconds.
const FAULTS_MS: u64 = 3_000;
/// How long the uploads may go on in milliseconds, if the faults have kept all of them from reaching the chosen step.
const MAX_UPLOADS_MS: u64 = 10_000;

/// The result of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DiskLossSummary {
    summary: Summary,
    /// When a disk was lost and whose it was, or `None` if no upload reached the step.
    loss: Option<(Step, Victim)>,
    acknowledged: usize,
    violations: Vec<(Violation, ImageId)>,
}

/// Simulates one cluster. Panics if a guarantee of the registry is violated.
fn simulate(seed: u64) -> DiskLossSummary {
    on_paused_time(async {
        let disks = SimDisks::new(seed, Workload::Uploads);
        let mut world = World::start_cluster(seed, Scenario::DiskLoss(disks.clone()));
        world.faults.exclude_replacements();
        while world.now < FAULTS_MS {
            world.inject_faults();
            advance(&mut world, &disks).await;
        }
        world.end_faults();
        while world.now < MAX_UPLOADS_MS && disks.lock().lost.is_none() {
            advance(&mut world, &disks).await;
        }
        disks.lock().is_open = false;
        let until = world.now + 3 * RECOVERY_TIMEOUT_MS;
        while disks.is_busy() {
            assert!(world.now < until, "an upload or a copy never ends");
            advance(&mut world, &disks).await;
        }
        world.wait_for_recovery().await;
        let summary = final_checks::check_final_state(&mut world);
        let registry = world.shared.random_registry(&mut world.rng).unwrap();
        let mut state = disks.lock();
        state.check_final_state(&registry.read_local());
        let uploads = state.uploads.values();
        DiskLossSummary {
            summary,
            loss: state.lost.map(|_| (state.step, state.victim)),
            acknowledged: uploads.filter(|upload| upload.is_acknowledged).count(),
            violations: state.violations.clone(),
        }
    })
}

/// Advances the simulation by one millisecond, and loses the disk if an upload has just reached the chosen step.
async fn advance(world: &mut World, disks: &SimDisks) {
    let due = disks.lock().due.take();
    // The registry survives the loss of a member only if the group is complete. Otherwise wait for a later upload.
    if let Some(node) = due
        && world.is_cluster_healthy()
    {
        tracing::info!(node, "a disk is lost");
        disks.lock().lost = Some(node);
        world.replace_node(node, false);
    }
    disks.lock().cut_links.clone_from(&world.network.cut_links);
    disks.lock().delay = world.network.delay;
    world.step().await;
}

fn try_simulate(seed: u64) -> Option<DiskLossSummary> {
    catch_unwind(AssertUnwindSafe(|| simulate(seed))).ok()
}

#[test]
fn acknowledged_images_survive_disk_loss() {
    let seeds = seeds(Step::OF_UPLOAD.len() as u64);
    let began = Instant::now();
    let mut losses = BTreeSet::new();
    let mut acknowledged = 0;
    let mut failed = Vec::new();
    for (seed, run) in parallel_map(&seeds, |seed| (*seed, try_simulate(*seed))) {
        match run {
            Some(run) if run.violations.is_empty() => {
                losses.extend(run.loss);
                acknowledged += run.acknowledged;
            }
            run => failed.push((seed, run.map(|run| run.violations))),
        }
    }
    println!(
        "{} clusters in {:.0?}: {acknowledged} acknowledged uploads, disks lost at {losses:?}",
        seeds.len(),
        began.elapsed(),
    );
    assert!(
        failed.is_empty(),
        "these seeds fail, and GLIMPSE_SEED repeats one: {failed:?}"
    );
    assert!(acknowledged > 0, "no upload was acknowledged");
    assert!(seeds.len() == 1 || !losses.is_empty(), "no disk was lost");
    let combinations = Step::OF_UPLOAD.len() * Victim::ALL.len();
    assert!(
        seeds.len() < 3 * combinations || losses.len() == combinations,
        "not every node has lost its disk at every step"
    );
}

#[test]
fn same_seed_gives_same_disk_loss() {
    let seed = env_number("GLIMPSE_SEED").unwrap_or(7);
    assert_eq!(simulate(seed), simulate(seed));
}

/// Seeds in which the sender loses its disk right after an acknowledgement.
const SENDER_LOST_SEEDS: &[u64] = &[6, 27, 48];

#[test]
fn acknowledging_after_one_copy_loses_an_image() {
    const BUG: &[&str] = &["an upload is acknowledged after one copy"];
    // Count only the loss of data. The check at the acknowledgement would find this bug without any lost disk.
    detect_injected_bugs(BUG, SENDER_LOST_SEEDS, |seed| {
        let violations = simulate(seed).violations;
        violations.iter().all(|(kind, _)| *kind != Violation::Lost)
    });
}

/// Further bugs that are injected into `glimpse_data::copies` to check that the simulation detects them.
const BUGS: &[&str] = &[
    "a failed peer is not replaced",
    "a peer's manifest is not compared",
    "a peer keeps the copy of a failed upload",
];

#[test]
#[ignore = "runs many clusters: cargo xtask test --stage simulation"]
fn planted_copy_bugs_are_found() {
    detect_injected_bugs(BUGS, &[], |seed| {
        try_simulate(seed).is_some_and(|run| run.violations.is_empty())
    });
}
