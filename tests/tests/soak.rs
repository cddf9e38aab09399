//! A soak test that runs a mixed load against one node for minutes.
//!
//! Several projects use short-lived tokens from a real Keystone to send random requests, which are checked against the
//! model (`model/rules.rs`). Other projects transfer larger data, and one task keeps trying tokens that are no longer
//! valid. Meanwhile the policy is rewritten and corrupted, and Keystone is killed.
//!
//! No response may be wrong. At the end, every image must match the model and the node's memory must not have grown.
//!
//! The `soak` stage installs Keystone and sets `GLIMPSE_SOAK_SECONDS`. Setting `GLIMPSE_SOAK_SEED` to a printed seed
//! reproduces the requests, but not their interleaving between projects.

#[path = "soak/caller.rs"]
mod caller;
#[path = "soak/calls.rs"]
mod calls;
#[path = "soak/faults.rs"]
mod faults;
#[path = "model/rules.rs"]
mod rules;
#[path = "model/step.rs"]
mod step;

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::{FutureExt as _, future::join_all};
use glimpse_tests::{Keystone, Random, eventually};
use tokio::time::sleep;

use caller::{CACHED_SECONDS, SoakState, TOKEN_SECONDS};
use rules::Model;

/// The number of projects whose requests the model checks. Each has a partner project to share images with.
const MODELLED: u64 = 3;
/// The number of projects that transfer larger data.
const BULK_PROJECTS: u64 = 2;
/// The storage quota of each project, in bytes. No project reaches it.
const STORAGE_QUOTA: usize = 1 << 30;
/// How many bytes the node's anonymous memory may grow between the end of the first third of the run and the end.
const MAX_MEMORY_GROWTH_BYTES: u64 = 16 << 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage soak"]
async fn mixed_load_stays_correct_under_auth_faults() {
    let seed = Random::from_env("GLIMPSE_SOAK_SEED").seed;
    let random = |number: u64| Random::new(seed.wrapping_add(number));
    let seconds = std::env::var("GLIMPSE_SOAK_SECONDS").map_or(60, |text| text.parse().unwrap());
    let keystone = Keystone::with_token_lifetime(TOKEN_SECONDS).await;
    let node = Model::apply_limits(keystone.setup(), STORAGE_QUOTA)
        .set(
            "auth.keystone.token_cache_time",
            format!("{CACHED_SECONDS}s"),
        )
        // Keystone is slow on a busy machine. Use a long timeout, so that only a real outage causes a 503.
        .set("auth.keystone.timeout", "60s")
        .set("auth.policy_file", "policy.yaml")
        .set("log.level", "warn");
    std::fs::write(node.folder().join("policy.yaml"), "{}\n").unwrap();
    let world = SoakState::new(node.start().await, keystone);

    let mut lanes = Vec::new();
    for number in 0..MODELLED {
        lanes.push(calls::Lane::new(&world, number, random(number)).await);
    }
    let mut carriers = Vec::new();
    for number in 0..BULK_PROJECTS {
        carriers.push(calls::BulkClient::new(&world, number, random(100 + number)).await);
    }
    let mut faults = faults::Faults::new(&world, random(200)).await;
    world.start_timer(Duration::from_secs(seconds));
    let mut all = Vec::new();
    all.extend(lanes.iter_mut().map(|lane| lane.run().boxed_local()));
    all.extend(
        carriers
            .iter_mut()
            .map(|carrier| carrier.run().boxed_local()),
    );
    all.push(faults.run().boxed_local());
    all.push(faults::try_dead_tokens(&world, random(201)).boxed_local());
    let ((), memory) = tokio::join!(async { drop(join_all(all).await) }, sample_memory(&world));

    let mut files = 0;
    for lane in &mut lanes {
        files += lane.compare_all().await;
    }
    for carrier in &mut carriers {
        files += carrier.image_count();
    }
    let stored = || world.node.stored_files().len();
    eventually("data of live images alone", async || {
        (stored() == files).then_some(())
    })
    .await;
    assert_eq!(world.node.metric("http_panics_total").await, 0.0);
    println!("{}", world.counts);
    for (name, count) in world.counts.named_counters() {
        assert!(count.load(Relaxed) > 0, "nothing came about of: {name}");
    }
    let (early, late) = early_and_late_medians(&memory);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!(
        "memory: {:.1} MiB after a third, {:.1} MiB at the end",
        mib(early),
        mib(late)
    );
    assert!(
        late <= early + MAX_MEMORY_GROWTH_BYTES,
        "memory has grown by more than {} MiB",
        MAX_MEMORY_GROWTH_BYTES >> 20
    );
}

/// Samples the node's anonymous memory until the load ends.
async fn sample_memory(world: &SoakState) -> Vec<u64> {
    let mut samples = Vec::new();
    while world.is_running() {
        samples.push(world.node.anonymous_memory());
        sleep(Duration::from_millis(200)).await;
    }
    samples
}

/// Returns the median memory use just before the end of the first third of the run, and just before the end.
fn early_and_late_medians(samples: &[u64]) -> (u64, u64) {
    let median = |to: usize| {
        let mut part = samples[to - samples.len() / 8..to].to_vec();
        part.sort_unstable();
        part[part.len() / 2]
    };
    (median(samples.len() / 3), median(samples.len()))
}
