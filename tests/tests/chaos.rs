//! A chaos test with five real nodes and one client per node.
//!
//! It injects `kill -9`, paused processes, cut and throttled connections, and a full disk. The responses must be
//! linearizable, every acknowledged upload must survive, and all nodes must agree at the end.
//!
//! Packet filtering and mounting require root, so run it with `cargo xtask test --stage chaos`. `GLIMPSE_CHAOS_SECONDS`
//! sets the duration. `GLIMPSE_CHAOS_SEED` reproduces the random choices, but not the timing.

#[path = "chaos/callers.rs"]
mod callers;
#[path = "chaos/faults.rs"]
mod faults;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use glimpse_tests::{Node, Random, Setup, SmallDisk, eventually, free_port, history::History};
use parking_lot::Mutex;

use callers::Caller;
use faults::{Faults, node_group_id};

const NODES: usize = 5;

/// State shared by all clients.
#[derive(Default)]
pub struct Shared {
    ended: AtomicBool,
    history: Mutex<History>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: cargo xtask test --stage chaos"]
async fn cluster_stays_consistent_under_random_faults() {
    let random = Random::from_env("GLIMPSE_CHAOS_SEED");
    let seconds = std::env::var("GLIMPSE_CHAOS_SECONDS").map_or(30, |text| text.parse().unwrap());
    let ports: Vec<u16> = (0..NODES).map(|_| free_port()).collect();
    let setups: Vec<Setup> = (0..NODES).map(|number| setup(&ports, number)).collect();
    // The last node's data directory is on a small disk.
    let disk = SmallDisk::mount(setups[NODES - 1].folder().join("data"), "96m");
    let mut nodes: Vec<Node> = join_all(setups.into_iter().map(Setup::start)).await;
    let shared = Arc::new(Shared::default());
    let callers = nodes.iter().enumerate().map(|(number, node)| {
        let random = Random::new(random.seed.wrapping_add(1 + number as u64));
        let caller = Caller::new(node.client(), random, Arc::clone(&shared));
        tokio::spawn(caller.run())
    });
    let callers: Vec<_> = callers.collect();

    let mut faults = Faults::new(ports, disk, random);
    faults.run(&mut nodes, Duration::from_secs(seconds)).await;
    shared.ended.store(true, Relaxed);
    let mut acknowledged = Vec::new();
    for caller in callers {
        acknowledged.extend(caller.await.unwrap());
    }

    for node in &nodes {
        eventually("a node that is ready", async || {
            let ready = node.admin().call("GET", "/ready").try_send().await;
            ready
                .is_ok_and(|response| response.status == 200)
                .then_some(())
        })
        .await;
    }
    let list = async |node: &Node| {
        let list = node.client().list("limit=1000&sort=id:asc").await;
        list.expect(200).text()
    };
    let first = list(&nodes[0]).await;
    for node in &nodes[1..] {
        assert_eq!(list(node).await, first, "the nodes do not agree");
    }
    for (number, (id, data)) in acknowledged.iter().enumerate() {
        let read = nodes[number % NODES]
            .client()
            .download(id)
            .await
            .expect(200);
        assert!(read.body == *data, "image {id} is not what was uploaded");
    }
    let history = std::mem::take(&mut *shared.history.lock());
    println!(
        "{} answers, {} uploads, {}",
        history.responses,
        acknowledged.len(),
        faults.summary()
    );
    assert!(
        history.responses > 100 && !acknowledged.is_empty(),
        "too little happened"
    );
    history.check(None);
}

fn setup(ports: &[u16], number: usize) -> Setup {
    let group = format!("--regid={}", node_group_id(number));
    Setup::new()
        .member(ports, number)
        .set("cache.size", "16MiB")
        .set("registry.segment_size", "4MiB")
        .set("registry.checkpoint_size", "1MiB")
        .set("registry.timeout", "2s")
        .wrapped_in(&["setpriv", &group, "--clear-groups"])
}
