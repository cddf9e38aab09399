//! Kills, restarts and partitions nodes at random steps of imports. No disk is lost in these runs, so each active image
//! must have every copy that its record lists.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::ImageId;
use glimpse_model::{import::TaskId, status::Status};
use glimpse_registry::{
    Registry,
    task::{NewTask, Plan, Source, TaskKind},
    testing::{attributes, image_id},
};
use glimpse_replication::testing::env_number;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    imports::SERVER_STORE,
    node::STORE,
    state::{SimDisks, Violation, Workload},
};
use crate::simulation::{
    Summary, detect_injected_bugs, final_checks,
    host::LEASE,
    on_paused_time, parallel_map, seeds,
    world::{RECOVERY_TIMEOUT_MS, Scenario, Shared, World, pause},
};

/// Each run goes on until a node has been killed during this many imports.
const KILLED_IMPORTS: usize = 10;
/// How long that may take, in milliseconds.
const MAX_RUN_MS: u64 = 300_000;

/// The result of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ImportSummary {
    summary: Summary,
    active_images: usize,
    /// How often a process has confirmed the copies of an earlier one.
    confirmations: usize,
    violations: Vec<(Violation, ImageId)>,
}

/// Simulates one cluster. Panics if a guarantee of the registry is violated.
fn simulate(seed: u64) -> ImportSummary {
    on_paused_time(async {
        let disks = SimDisks::new(seed, Workload::Imports);
        let mut world = World::start_cluster(seed, Scenario::DiskLoss(disks.clone()));
        // Random faults would mostly hit an idle cluster, and would keep imports from reaching their later steps.
        world.faults.end();
        while !world.is_cluster_healthy() {
            assert!(world.now < RECOVERY_TIMEOUT_MS, "the cluster does not form");
            world.step().await;
        }
        let rng = StdRng::seed_from_u64(world.rng.next_u64());
        let client = run_client(Arc::clone(&world.shared), disks.clone(), rng);
        world.clients.spawn(client);
        interrupt_imports(&mut world, &disks).await;

        disks.lock().is_open = false;
        disks.lock().cut_links.clear();
        world.end_faults();
        let until = world.now + RECOVERY_TIMEOUT_MS;
        while disks.is_busy() || !open_tasks(&world).is_empty() {
            assert!(world.now < until, "an import or a copy never ends");
            world.step().await;
        }
        world.wait_for_recovery().await;

        let summary = final_checks::check_final_state(&mut world);
        let registry = world.shared.random_registry(&mut world.rng).unwrap();
        let mut state = disks.lock();
        let active_images = state.check_imported_images(&registry.read_local());
        ImportSummary {
            summary,
            active_images,
            confirmations: state.confirmations,
            violations: state.violations.clone(),
        }
    })
}

/// Interrupts the nodes that the steps of imports choose, until enough imports have seen a node die.
async fn interrupt_imports(world: &mut World, disks: &SimDisks) {
    let lease_ms = LEASE.as_millis() as u64;
    let mut killed = BTreeSet::new();
    let mut ends_at = 0;
    while killed.len() < KILLED_IMPORTS {
        assert!(world.now < MAX_RUN_MS, "the imports make no progress");
        let due = disks.lock().due.take();
        if let Some(node) = due {
            if world.rng.random_bool(0.2) {
                // The job goes on, but may lose its task.
                for other in world.hosts.keys() {
                    let links = [(node, *other), (*other, node)];
                    world.network.cut_links.extend(links);
                }
            } else if world.hosts[&node].running.is_some() {
                killed.extend(open_tasks(world));
                let host = world.hosts.get_mut(&node).unwrap();
                host.power_cut(&world.shared, &mut world.rng);
            }
            // After a short interruption the node resumes its task, and during a long one another node takes over.
            let duration = if world.rng.random_bool(0.6) {
                world.rng.random_range(0..lease_ms / 4)
            } else {
                world.rng.random_range(lease_ms..3 * lease_ms)
            };
            ends_at = world.now + duration;
        }
        if world.now == ends_at {
            world.network.heal();
            world.restart_down_nodes();
        }
        disks.lock().cut_links.clone_from(&world.network.cut_links);
        world.step().await;
    }
}

/// Returns the tasks that are open according to the node that has applied the most entries.
fn open_tasks(world: &World) -> Vec<TaskId> {
    let registries = world.shared.registries.lock();
    let newest = registries
        .values()
        .max_by_key(|registry| registry.status().applied);
    let tasks = newest.map(|registry| registry.read_local().open_tasks().unwrap());
    tasks.into_iter().flatten().map(|task| task.id).collect()
}

/// Imports one image after another, and repeats each import until it succeeds.
async fn run_client(shared: Arc<Shared>, disks: SimDisks, mut rng: StdRng) {
    let _busy = Arc::clone(&disks.lock().busy);
    let mut number = 1;
    while disks.lock().is_open {
        pause(&mut rng, 40).await;
        let Some(registry) = shared.random_registry(&mut rng) else {
            continue;
        };
        // The view may be outdated. The registry then rejects the command, and the client tries again.
        let id = image_id(number);
        let Ok(image) = registry.image_local(id) else {
            continue;
        };
        match image {
            None => drop(registry.create_image(id, attributes()).await),
            Some(image) if image.locking_task_id().is_some() => {}
            Some(image) if image.status == Status::Queued => {
                begin_import(&registry, id, &mut rng).await;
            }
            Some(_) => number += 1,
        }
    }
}

async fn begin_import(registry: &Registry, image: ImageId, rng: &mut StdRng) {
    let stores = match rng.random_range(0..5) {
        0 => vec![STORE],
        1 => vec![SERVER_STORE, STORE],
        _ => vec![STORE, SERVER_STORE],
    };
    let task = NewTask {
        kind: TaskKind::ApiImageImport,
        owner: None,
        user: None,
        request: None,
        input: String::new(),
        plan: Plan {
            source: Source::Web { uri: String::new() },
            stores: stores.into_iter().map(str::to_owned).collect(),
            must_succeed: rng.random_bool(0.8),
            inject: false,
            keep: 0,
        },
    };
    let id = TaskId(rng.random::<u128>().to_be_bytes());
    let steal_after = Duration::from_hours(1);
    let begun = registry.begin_task(id, image, task, None, steal_after, u64::MAX);
    drop(begun.await);
}

fn try_simulate(seed: u64) -> Option<ImportSummary> {
    catch_unwind(AssertUnwindSafe(|| simulate(seed))).ok()
}

#[test]
fn interrupted_imports_keep_their_copies() {
    let seeds = seeds(2);
    let began = Instant::now();
    let (mut active_images, mut confirmations) = (0, 0);
    let mut failed = Vec::new();
    for (seed, run) in parallel_map(&seeds, |seed| (*seed, try_simulate(*seed))) {
        match run {
            Some(run) if run.violations.is_empty() => {
                active_images += run.active_images;
                confirmations += run.confirmations;
            }
            run => failed.push((seed, run.map(|run| run.violations))),
        }
    }
    println!(
        "{} imports with a kill in {:.0?}: {active_images} active images, {confirmations} confirmations",
        seeds.len() * KILLED_IMPORTS,
        began.elapsed(),
    );
    assert!(
        failed.is_empty(),
        "these seeds fail, and GLIMPSE_SEED repeats one: {failed:?}"
    );
    assert!(active_images > 0, "no import has succeeded");
    assert!(
        seeds.len() < 10 || confirmations > 0,
        "no resumed import has confirmed its copies"
    );
}

#[test]
#[ignore = "runs a cluster twice: cargo xtask test --stage simulation"]
fn same_seed_gives_same_imports() {
    let seed = env_number("GLIMPSE_SEED").unwrap_or(7);
    assert_eq!(simulate(seed), simulate(seed));
}

/// Bugs that are injected into `glimpse_data::copies` to check that the simulation detects them.
const BUGS: &[&str] = &[
    "a peer removes a recorded copy when its task changes hands",
    "a resumed import trusts its record",
];

#[test]
#[ignore = "runs many clusters: cargo xtask test --stage simulation"]
fn planted_import_bugs_are_found() {
    detect_injected_bugs(BUGS, &[], |seed| {
        try_simulate(seed).is_some_and(|run| run.violations.is_empty())
    });
}
