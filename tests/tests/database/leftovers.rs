//! A soak test of deletions. Three nodes with two stores each receive uploads and imports while they are killed and
//! their stores go away. Then every image is deleted: no file may be left, and all reserved space must be free.
//!
//! `GLIMPSE_LEFTOVERS_SECONDS` sets the duration. `GLIMPSE_LEFTOVERS_SEED` reproduces the choices, but not the timing.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use glimpse_tests::{
    Client, Database, MARKER, Node, Random, Setup, TestRequest, TestResponse, eventually, free_port,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

const NODES: usize = 3;
const CALLERS: u64 = 3;
/// The directories of the two stores.
const STORES: [&str; 2] = ["images", "second"];
const MAX_IMAGE_BYTES: usize = 128 << 10;
const MAX_IMAGES_PER_CALLER: usize = 2000;
/// The project's quota, and the size of each staging area.
const SPACE: usize = 1 << 30;

fn setup(number: usize) -> Setup {
    let space = format!("{}MiB", SPACE >> 20);
    Setup::new()
        .add_file_store("second")
        .set("node.name", format!("node-{number}"))
        .set("limits.user_storage_quota", space.as_str())
        .set("import.staging_size", space.as_str())
        // Only the periods are shorter than by default. A resumable upload and the quarantine keep theirs.
        .set("limits.upload_lease", "12s")
        .set("workers.singleton_lease", "4s")
        .set("workers.max_backoff", "2s")
        .set("workers.reaper.max_backoff", "2s")
        .set("workers.reaper.interval", "1s")
        .set("workers.reaper.sweep_interval", "1s")
        .set("workers.reaper.orphan_grace", "1s")
}

#[tokio::test]
#[ignore = "takes minutes: cargo xtask test --servers --stage database"]
async fn deleted_images_leave_nothing_on_raft() {
    let ports = [(); NODES].map(|()| free_port());
    let setups = (0..NODES).map(|number| setup(number).member(&ports, number));
    soak(join_all(setups.map(Setup::start)).await).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn deleted_images_leave_nothing_on_mariadb() {
    let database = Database::mysql().migrated();
    let setups = (0..NODES).map(|number| {
        setup(number)
            .with_database(&database)
            .set("cluster.listen", format!("127.0.0.1:{}", free_port()))
    });
    soak(join_all(setups.map(Setup::start)).await).await;
}

async fn soak(mut nodes: Vec<Node>) {
    let random = Random::from_env("GLIMPSE_LEFTOVERS_SEED");
    let seconds =
        std::env::var("GLIMPSE_LEFTOVERS_SECONDS").map_or(60, |value| value.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(seconds);
    let callers = Vec::from_iter((1..=CALLERS).map(|number| Caller {
        clients: nodes.iter().map(Node::client).collect(),
        folders: nodes.iter().map(|node| node.folder().to_owned()).collect(),
        random: Random::new(random.seed.wrapping_add(number)),
    }));

    let load = join_all(callers.into_iter().map(|caller| caller.run_until(end)));
    let (created, faults) = tokio::join!(load, inject_faults(&mut nodes, random, end));
    let created = created.concat();
    let quarantined: usize = nodes
        .iter()
        .map(|node| node.quarantined_files().len())
        .sum();
    println!(
        "{} images, {faults} faults, {quarantined} quarantined files",
        created.len()
    );
    assert!(created.len() >= 20 && faults >= 2, "too little happened");

    delete_all_images(&nodes[0].client()).await;
    wait_until_no_file_is_left(&nodes, &created).await;
    for node in &nodes {
        reserve_all_space(&node.client()).await;
    }
}

/// Kills one node after another, or takes one of its stores away. Returns the number of faults.
async fn inject_faults(nodes: &mut [Node], mut random: Random, end: Instant) -> usize {
    let mut faults = 0;
    while Instant::now() < end {
        sleep(Duration::from_millis(1000 + random.below(3000) as u64)).await;
        let node = &mut nodes[random.below(NODES)];
        let outage = Duration::from_millis(random.below(2000) as u64);
        if random.one_in(2) {
            node.kill();
            sleep(outage).await;
            node.restart().await;
        } else {
            let store = node.folder().join(random.pick(&STORES));
            let away = store.with_extension("away");
            fs::rename(&store, &away).unwrap();
            sleep(outage).await;
            fs::rename(&away, &store).unwrap();
        }
        faults += 1;
    }
    faults
}

/// A client that sends each request to a random node, and gives an image up at its first error.
struct Caller {
    clients: Vec<Client>,
    folders: Vec<PathBuf>,
    random: Random,
}

impl Caller {
    /// Returns the IDs of the images that it has created.
    async fn run_until(mut self, end: Instant) -> Vec<String> {
        let mut created = Vec::new();
        while Instant::now() < end && created.len() < MAX_IMAGES_PER_CALLER {
            // This limits the rate, also while the nodes refuse requests at once.
            sleep(Duration::from_millis(200)).await;
            let formats = json!({"disk_format": "raw", "container_format": "bare"});
            let Some(image) = send(self.call("POST", "/v2/images").json(&formats)).await else {
                continue;
            };
            let id = image.field("id");
            self.give_data(&id).await;
            if self.random.one_in(3) {
                send(self.call("DELETE", &format!("/v2/images/{id}"))).await;
            }
            created.push(id);
        }
        created
    }

    fn call(&mut self, method: &str, path: &str) -> TestRequest {
        self.random.pick(&self.clients).call(method, path)
    }

    fn put(&mut self, id: &str, target: &str) -> TestRequest {
        let request = self.call("PUT", &format!("/v2/images/{id}/{target}"));
        request.header("content-type", "application/octet-stream")
    }

    async fn give_data(&mut self, id: &str) -> Option<TestResponse> {
        let length = 2 + self.random.below(MAX_IMAGE_BYTES);
        let data = self.random.bytes(length);
        if self.random.one_in(8) {
            // This is what a kill just before an upload's commit leaves. Real kills seldom hit that moment.
            let folder = self.random.pick(&self.folders);
            let object = folder.join(self.random.pick(&STORES)).join(id);
            fs::write(object, &data).ok()?;
        }

        let import = format!("/v2/images/{id}/import");
        match self.random.below(5) {
            0 => {
                send(self.put(id, "file").body(data)).await?;
                let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
                send(self.call("POST", &import).json(&copy)).await
            }
            1 | 2 => {
                let first = self.put(id, "file").header("upload-complete", "?0");
                let first = first.header("upload-length", &length.to_string());
                let begun = send(first.body(data.slice(..length / 2))).await?;
                if self.random.one_in(3) {
                    return Some(begun);
                }
                let rest = self
                    .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
                    .header("content-type", "application/partial-upload")
                    .header("upload-offset", &(length / 2).to_string())
                    .header("upload-complete", "?1");
                send(rest.body(data.slice(length / 2..))).await
            }
            _ => {
                let staged = send(self.put(id, "stage").body(data)).await?;
                if self.random.one_in(5) {
                    return Some(staged);
                }
                let request = json!({
                    "method": {"name": "glance-direct"},
                    "all_stores": true,
                    "all_stores_must_succeed": self.random.one_in(2),
                });
                send(self.call("POST", &import).json(&request)).await
            }
        }
    }
}

/// Returns the response if the request has succeeded within a few seconds.
async fn send(request: TestRequest) -> Option<TestResponse> {
    let response = timeout(Duration::from_secs(10), request.try_send()).await;
    response.ok()?.ok().filter(|response| response.status < 300)
}

async fn delete_all_images(client: &Client) {
    eventually("every image is deleted", async || {
        loop {
            let page = send(client.call("GET", "/v2/images?limit=100")).await?;
            let ids = page.ids("images");
            if ids.is_empty() {
                return Some(());
            }
            for id in ids {
                send(client.call("DELETE", &format!("/v2/images/{id}"))).await?;
            }
        }
    })
    .await;
}

async fn wait_until_no_file_is_left(nodes: &[Node], images: &[String]) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let left = Vec::from_iter(nodes.iter().flat_map(|node| leftovers(node, images)));
        if left.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "files are left: {left:#?}");
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns every file in a store, in staging or among the manifests, and any other that is named after an image.
fn leftovers(node: &Node, images: &[String]) -> Vec<PathBuf> {
    let places = [STORES[0], STORES[1], "data/staging", "data/manifests"];
    let places = places.map(|place| node.folder().join(place));
    let mut files = files_below(node.folder());
    files.retain(|file| {
        let path = file.to_string_lossy();
        let is_in_place = places.iter().any(|place| file.starts_with(place));
        (is_in_place && !file.ends_with(MARKER)) || images.iter().any(|id| path.contains(id))
    });
    files
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            files.extend(files_below(&entry.path()));
        } else {
            files.push(entry.path());
        }
    }
    files
}

/// Begins and cancels an upload that needs the whole quota and the node's whole staging area.
async fn reserve_all_space(client: &Client) {
    let id = client.create_queued(json!({})).await;
    eventually("all reserved space is free", async || {
        let request = client.upload_request(&id).header("upload-complete", "?0");
        let request = request.header("upload-length", &SPACE.to_string());
        let response = request.body("a").send().await;
        client
            .delete(&format!("/v2/images/{id}/uploads/current"))
            .await;
        (response.status == 201).then_some(())
    })
    .await;
}
