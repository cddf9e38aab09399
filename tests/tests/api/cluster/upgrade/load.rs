//! A rolling upgrade as docs/upgrade.md describes it, while clients write and read, also through an edge of the release.
//!
//! The manual promises that the cluster keeps serving, so any failed request fails the test.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use bytes::Bytes;
use glimpse_tests::{Client, Node, Setup, earlier_binary, random_bytes, wait_until};
use parking_lot::Mutex;
use serde_json::json;
use tokio::{
    sync::{RwLock, RwLockReadGuard},
    task::JoinSet,
};

use crate::cluster::{start_members, wait_for_announcements};

const WRITERS: usize = 3;

/// How many images the writers must finish in each state of the cluster.
const IMAGES_PER_STEP: usize = 8;

/// Restarts the node with this number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Upgrade(usize),
    RollBack(usize),
}

/// Upgrades three nodes one by one, and rolls the first one back once.
pub(super) const ROLLING_UPGRADE: &[Step] = &[
    Step::Upgrade(0),
    Step::RollBack(0),
    Step::Upgrade(0),
    Step::Upgrade(1),
    Step::Upgrade(2),
];

/// The load balancer and the record of what the cluster has acknowledged.
struct Load {
    /// A request holds its node's read lock. The write lock takes the node out of the load balancer.
    nodes: Vec<RwLock<Client>>,
    requests: AtomicUsize,
    /// The ID and the number of each finished image that has not been deleted.
    images: Mutex<Vec<(String, usize)>>,
    deleted: Mutex<Vec<String>>,
    next_number: AtomicUsize,
    is_stopping: AtomicBool,
}

/// Every fourth image has two chunks.
fn image_data(number: usize) -> Bytes {
    let length = if number.is_multiple_of(4) {
        1_100_000
    } else {
        20_000
    };
    random_bytes(length, number as u64)
}

async fn verify(client: &Client, (id, number): &(String, usize)) {
    let image = client.show(id).await.expect(200);
    assert_eq!(image.field("number"), number.to_string());
    assert!(client.download(id).await.expect(200).body == image_data(*number));
}

impl Load {
    /// Returns the next node that is in the load balancer.
    fn next_node(&self) -> RwLockReadGuard<'_, Client> {
        let first = self.requests.fetch_add(1, Ordering::Relaxed);
        let mut nodes = self.nodes.iter().cycle().skip(first % self.nodes.len());
        nodes.find_map(|node| node.try_read().ok()).unwrap()
    }

    async fn write(self: Arc<Self>) {
        while !self.is_stopping.load(Ordering::Relaxed) {
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            let id = self.next_node().create_queued(json!({})).await;
            self.next_node()
                .upload(&id, image_data(number))
                .await
                .expect(204);
            let change = json!([{"op": "add", "path": "/number", "value": number.to_string()}]);
            self.next_node().patch(&id, change).await.expect(200);
            if number.is_multiple_of(3) {
                self.next_node().remove(&id).await.expect(204);
                self.deleted.lock().push(id);
            } else {
                self.images.lock().push((id, number));
            }
        }
    }

    /// Reads the images in turn, through `edge` or else through the load balancer.
    async fn read(self: Arc<Self>, edge: Option<Client>) {
        let mut turn = 0;
        while !self.is_stopping.load(Ordering::Relaxed) {
            let image = {
                let images = self.images.lock();
                images[turn % images.len()].clone()
            };
            match &edge {
                Some(edge) => verify(edge, &image).await,
                None => verify(&self.next_node(), &image).await,
            }
            turn += 1;
        }
    }

    /// Waits for more images. A client that has ended has had a failed request.
    async fn wait_for_progress(&self, clients: &mut JoinSet<()>, step: &str) {
        let wanted = self.images.lock().len() + IMAGES_PER_STEP;
        tokio::select! {
            ended = clients.join_next() => panic!("a request failed {step}: {ended:?}"),
            () = wait_until(step, async || self.images.lock().len() >= wanted) => {}
        }
    }
}

async fn start_edge(nodes: &[Node]) -> Node {
    Setup::new()
        .binary(&earlier_binary())
        .set("edge.upstream", nodes[0].url())
        .set(
            "edge.fallbacks",
            Vec::from_iter(nodes[1..].iter().map(Node::url)),
        )
        .set("edge.health_timeout", "1m")
        .set("limits.max_scheduling_delay", "0s")
        .set("cache.size", "128MiB")
        .start()
        .await
}

/// Takes three nodes of the earlier binary through `steps`. Their configuration does not change.
pub(super) async fn upgrade_under_load(
    steps: &[Step],
    has_local_disks: bool,
    setup: impl Fn() -> Setup,
) {
    let before = earlier_binary();
    // Load shedding is off, so that a busy machine does not make a node refuse downloads.
    let mut nodes = start_members(3, || {
        setup()
            .binary(&before)
            .set("limits.max_scheduling_delay", "0s")
    })
    .await;
    if has_local_disks {
        wait_for_announcements(&nodes).await;
    }
    let edge = start_edge(&nodes).await;
    let load = Arc::new(Load {
        nodes: nodes
            .iter()
            .map(|node| RwLock::new(node.client()))
            .collect(),
        requests: AtomicUsize::new(0),
        images: Mutex::default(),
        deleted: Mutex::default(),
        next_number: AtomicUsize::new(0),
        is_stopping: AtomicBool::new(false),
    });
    let mut clients = JoinSet::new();
    for _ in 0..WRITERS {
        clients.spawn(Arc::clone(&load).write());
    }
    load.wait_for_progress(&mut clients, "before the upgrade")
        .await;
    clients.spawn(Arc::clone(&load).read(None));
    clients.spawn(Arc::clone(&load).read(Some(edge.client())));

    for step in steps {
        let (number, binary) = match *step {
            Step::Upgrade(number) => (number, None),
            Step::RollBack(number) => (number, Some(&*before)),
        };
        let out_of_balancer = load.nodes[number].write().await;
        assert!(nodes[number].stop().await.success());
        assert!(!nodes[number].log().contains("aborted workers"));
        let step = format!("while node {number} is down");
        load.wait_for_progress(&mut clients, &step).await;
        nodes[number].set_binary(binary);
        nodes[number].restart().await;
        drop(out_of_balancer);
        let step = format!("after node {number} has started with {binary:?}");
        load.wait_for_progress(&mut clients, &step).await;
    }
    load.is_stopping.store(true, Ordering::Relaxed);
    clients.join_all().await;

    let images = load.images.lock().clone();
    let deleted = load.deleted.lock().clone();
    for client in nodes.iter().chain([&edge]).map(Node::client) {
        assert_eq!(client.list_all("").await.len(), images.len());
        for image in &images {
            verify(&client, image).await;
        }
        for id in &deleted {
            client.show(id).await.expect(404);
        }
    }
    println!(
        "{} balanced requests, {} images kept and {} deleted",
        load.requests.load(Ordering::Relaxed),
        images.len(),
        deleted.len()
    );
}
