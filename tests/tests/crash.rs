//! Kills a node with `kill -9` at random points during a mixed workload.
//!
//! Several tasks create, rename, tag, share, upload, deactivate, reactivate, read and delete their own images until the
//! node dies. Each task tracks what was acknowledged and which single request was in flight. After the restart:
//!
//! - Every acknowledged write is present.
//! - The in-flight request took effect completely or not at all.
//! - An image whose upload was interrupted accepts its data again.
//! - The store holds no orphaned files.
//! - The owner's quota usage matches the stored bytes exactly.
//!
//! `GLIMPSE_KILL_ROUNDS` sets the number of kills. `GLIMPSE_CRASH_SEED` reproduces the random choices, but not the
//! timing.

#[path = "crash/imports.rs"]
mod imports;
#[path = "crash/resumable.rs"]
mod resumable;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{
    Client, Node, Random, RawConnection, Setup, TestRequest, TestResponse, eventually, md5_hex,
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const TASKS: usize = 4;
/// The maximum number of images per task.
const MAX_IMAGES_PER_TASK: usize = 12;
/// The storage quota of the project that owns all the images, in bytes. The tasks never reach it.
const QUOTA: usize = 512 << 20;
const TAGS: [&str; 3] = ["red", "green", "blue"];
const PROJECTS: [&str; 3] = ["alpha", "beta", "gamma"];

/// The acknowledged state of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct AcknowledgedImage {
    name: String,
    tags: BTreeSet<String>,
    /// The member projects and their membership statuses.
    members: BTreeMap<String, String>,
    deactivated: bool,
    data: Option<Bytes>,
}

/// The request that was in flight when the node died.
#[derive(Debug, Clone)]
enum InFlight {
    Create {
        id: String,
        name: String,
    },
    /// A change to anything but the image's data.
    Change {
        id: String,
        after: AcknowledgedImage,
    },
    Upload {
        id: String,
        data: Bytes,
    },
    Delete {
        id: String,
    },
}

/// The state of one task and its images.
struct Owner {
    random: Random,
    images: BTreeMap<String, AcknowledgedImage>,
    deleted: Vec<String>,
    in_flight: Option<InFlight>,
    acknowledged: usize,
}

/// An error indicating that the node has died.
struct NodeDied;

impl Owner {
    fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            images: BTreeMap::new(),
            deleted: Vec::new(),
            in_flight: None,
            acknowledged: 0,
        }
    }

    /// Sends requests until the node dies.
    async fn run_until_node_dies(mut self, client: Client) -> Self {
        while self.send_random_request(&client).await.is_ok() {
            self.acknowledged += 1;
        }
        self
    }

    async fn send_random_request(&mut self, client: &Client) -> Result<(), NodeDied> {
        let any = self.random_image(|_| true);
        match (self.random.below(16), any) {
            (_, None) | (0..=1, _) if self.images.len() < MAX_IMAGES_PER_TASK => {
                self.create(client).await
            }
            (_, None) => Ok(()),
            (0..=2, Some(id)) => self.delete(client, id).await,
            (3..=10, Some(id)) => self.change(client, id).await,
            (11..=13, Some(id)) => match self.random_image(|image| image.data.is_none()) {
                Some(queued) => self.upload(client, queued).await,
                None => self.read(client, id).await,
            },
            (_, Some(id)) => self.read(client, id).await,
        }
    }

    /// Returns the ID of a random image that satisfies the predicate.
    fn random_image(&mut self, holds: impl Fn(&AcknowledgedImage) -> bool) -> Option<String> {
        let all: Vec<&String> = self
            .images
            .iter()
            .filter(|(_, image)| holds(image))
            .map(|(id, _)| id)
            .collect();
        (!all.is_empty()).then(|| (*self.random.pick(&all)).clone())
    }

    fn random_name(&mut self) -> String {
        format!("name-{}", self.random.below(1_000_000))
    }

    async fn create(&mut self, client: &Client) -> Result<(), NodeDied> {
        let id = uuid::Builder::from_random_bytes(rand_bytes(&mut self.random)).into_uuid();
        let id = id.to_string();
        let name = self.random_name();
        self.in_flight = Some(InFlight::Create {
            id: id.clone(),
            name: name.clone(),
        });
        create(client, &id, &name).await?.expect(201);
        let known = AcknowledgedImage {
            name,
            ..AcknowledgedImage::default()
        };
        self.images.insert(id, known);
        self.in_flight = None;
        Ok(())
    }

    /// Makes one random change to an image's metadata or members, with a single request.
    async fn change(&mut self, client: &Client, id: String) -> Result<(), NodeDied> {
        let path = format!("/v2/images/{id}");
        let mut after = self.images[&id].clone();
        let tag = (*self.random.pick(&TAGS)).to_owned();
        let project = (*self.random.pick(&PROJECTS)).to_owned();
        let (call, status): (TestRequest, u16) = match self.random.below(8) {
            0..=2 => {
                after.name = self.random_name();
                let document = json!([{"op": "replace", "path": "/name", "value": after.name}]);
                let call = client
                    .call("PATCH", &path)
                    .header("content-type", glimpse_tests::PATCH_V21)
                    .body(document.to_string());
                (call, 200)
            }
            3..=4 if after.tags.remove(&tag) => {
                (client.call("DELETE", &format!("{path}/tags/{tag}")), 204)
            }
            3..=4 => {
                let call = client.call("PUT", &format!("{path}/tags/{tag}"));
                after.tags.insert(tag);
                (call, 204)
            }
            5..=6 => {
                let member = format!("{path}/members/{project}");
                match after.members.get_mut(&project) {
                    None => {
                        let body = json!({"member": project});
                        after.members.insert(project, "pending".to_owned());
                        let call = client.call("POST", &format!("{path}/members"));
                        (call.json(&body), 200)
                    }
                    Some(status) if status == "pending" => {
                        "accepted".clone_into(status);
                        let body = json!({"status": "accepted"});
                        (client.call("PUT", &member).json(&body), 200)
                    }
                    Some(_) => {
                        after.members.remove(&project);
                        (client.call("DELETE", &member), 204)
                    }
                }
            }
            _ => {
                let action = if after.deactivated {
                    "reactivate"
                } else {
                    "deactivate"
                };
                let call = client.call("POST", &format!("{path}/actions/{action}"));
                if after.data.is_some() {
                    after.deactivated = !after.deactivated;
                    (call, 204)
                } else {
                    (call, 403)
                }
            }
        };
        self.in_flight = Some(InFlight::Change {
            id: id.clone(),
            after: after.clone(),
        });
        call.try_send().await.map_err(|_| NodeDied)?.expect(status);
        self.images.insert(id, after);
        self.in_flight = None;
        Ok(())
    }

    async fn upload(&mut self, client: &Client, id: String) -> Result<(), NodeDied> {
        let largest = if self.random.one_in(8) {
            4 << 20
        } else {
            300_000
        };
        let length = self.random.below(largest);
        let data = self.random.bytes(length);
        self.in_flight = Some(InFlight::Upload {
            id: id.clone(),
            data: data.clone(),
        });
        client
            .upload_request(&id)
            .body(data.clone())
            .try_send()
            .await
            .map_err(|_| NodeDied)?
            .expect(204);
        self.images.get_mut(&id).unwrap().data = Some(data);
        self.in_flight = None;
        Ok(())
    }

    async fn delete(&mut self, client: &Client, id: String) -> Result<(), NodeDied> {
        self.in_flight = Some(InFlight::Delete { id: id.clone() });
        let request = client.call("DELETE", &format!("/v2/images/{id}"));
        request.try_send().await.map_err(|_| NodeDied)?.expect(204);
        self.images.remove(&id);
        self.deleted.push(id);
        self.in_flight = None;
        Ok(())
    }

    /// Downloads the whole image or a random range, and checks the bytes.
    async fn read(&mut self, client: &Client, id: String) -> Result<(), NodeDied> {
        let mut request = client.call("GET", &format!("/v2/images/{id}/file"));
        let Some(data) = &self.images[&id].data else {
            request.try_send().await.map_err(|_| NodeDied)?.expect(204);
            return Ok(());
        };
        let mut status = 200;
        let mut wanted = data.clone();
        if !data.is_empty() && self.random.one_in(2) {
            let from = self.random.below(data.len());
            let to = from + self.random.below(data.len() - from);
            request = request.header("range", &format!("bytes={from}-{to}"));
            (status, wanted) = (206, data.slice(from..=to));
        }
        let response = request.try_send().await.map_err(|_| NodeDied)?;
        assert!(response.expect(status).body == wanted, "{id}: other bytes");
        Ok(())
    }

    /// After a restart, determines the outcome of the in-flight request and then checks every image.
    async fn check(&mut self, client: &Client) {
        if let Some(call) = self.in_flight.take() {
            self.resolve_in_flight(client, call).await;
        }
        for (id, known) in &self.images {
            assert_same_state(client, id, known).await;
        }
        if let Some(id) = self.random_image(|image| image.data.is_some()) {
            let data = self.images[&id].data.clone();
            assert!(
                Some(client.download(&id).await.expect(200).body) == data,
                "{id}: other bytes"
            );
        }
        let from = self.deleted.len().saturating_sub(5);
        for id in &self.deleted[from..] {
            client.show(id).await.expect(404);
            create(client, id, "again")
                .await
                .ok()
                .expect("an answer")
                .expect(409);
        }
    }

    async fn resolve_in_flight(&mut self, client: &Client, call: InFlight) {
        match call {
            InFlight::Create { id, name } => {
                if client.show(&id).await.status == 404 {
                    create(client, &id, &name)
                        .await
                        .ok()
                        .expect("an answer")
                        .expect(201);
                }
                let known = AcknowledgedImage {
                    name,
                    ..AcknowledgedImage::default()
                };
                self.images.insert(id, known);
            }
            InFlight::Change { id, after } => {
                let before = &self.images[&id];
                let shown = fetch_image_state(client, &id, before).await;
                assert!(
                    shown == *before || shown == after,
                    "{id} is {shown:?}\nand was {before:?}\nor {after:?}"
                );
                self.images.insert(id, shown);
            }
            InFlight::Delete { id } => match client.show(&id).await.status {
                404 => {
                    self.images.remove(&id);
                    self.deleted.push(id);
                }
                status => assert_eq!(status, 200),
            },
            InFlight::Upload { id, data } => {
                let status = eventually("the cut upload to be settled", async || {
                    let status = client.show(&id).await.expect(200).field("status");
                    (status != "saving").then_some(status)
                })
                .await;
                if status == "queued" {
                    assert_same_state(client, &id, &self.images[&id]).await;
                    client.download(&id).await.expect(204);
                    client.upload(&id, data.clone()).await.expect(204);
                }
                assert!(
                    client.download(&id).await.expect(200).body == data,
                    "{id}: other bytes"
                );
                self.images.get_mut(&id).unwrap().data = Some(data);
            }
        }
    }
}

async fn create(client: &Client, id: &str, name: &str) -> Result<TestResponse, NodeDied> {
    let body = json!({"id": id, "name": name, "disk_format": "ami", "container_format": "bare"});
    client
        .call("POST", "/v2/images")
        .json(&body)
        .try_send()
        .await
        .map_err(|_| NodeDied)
}

/// Returns the image's current state from the API. Asserts that its size and checksum match the data in `known`.
async fn fetch_image_state(
    client: &Client,
    id: &str,
    known: &AcknowledgedImage,
) -> AcknowledgedImage {
    let image = client.show(id).await.expect(200).json();
    let (status, size, checksum) = match &known.data {
        Some(data) => ("active", json!(data.len()), json!(md5_hex(data))),
        None => ("queued", Value::Null, Value::Null),
    };
    let deactivated = known.data.is_some() && image["status"] == "deactivated";
    assert!(image["status"] == status || deactivated, "{image}");
    assert_eq!(image["size"], size, "{image}");
    assert_eq!(image["checksum"], checksum, "{image}");
    assert_eq!(
        image["os_hash_value"].is_null(),
        known.data.is_none(),
        "{image}"
    );
    let members = client.get(&format!("/v2/images/{id}/members")).await;
    let members = members.expect(200).json();
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let rows = members["members"].as_array().expect("members").iter();
    AcknowledgedImage {
        name: text(&image["name"]),
        tags: image["tags"]
            .as_array()
            .expect("tags")
            .iter()
            .map(text)
            .collect(),
        members: rows
            .map(|row| (text(&row["member_id"]), text(&row["status"])))
            .collect(),
        deactivated,
        data: known.data.clone(),
    }
}

/// Asserts that the image shows exactly the acknowledged state.
async fn assert_same_state(client: &Client, id: &str, known: &AcknowledgedImage) {
    assert_eq!(fetch_image_state(client, id, known).await, *known, "{id}");
}

/// Asserts that the remaining quota is exactly the quota minus the size of the images.
async fn check_quota(node: &Node, owners: &[Owner]) {
    let client = node.client();
    let all = owners.iter().flat_map(|owner| owner.images.values());
    let used: usize = all
        .filter_map(|image| image.data.as_ref().map(Bytes::len))
        .sum();
    let (status, head) = declared_upload(node, &client, QUOTA - used + 1).await;
    assert!(head.contains(" 413 "), "{status}, {head}: {used} in use");
    let (status, head) = declared_upload(node, &client, QUOTA - used).await;
    assert_eq!(status, "saving", "{head}: {used} in use");
}

/// Starts an upload of `length` bytes to a temporary image. Returns the status that the image reached and the node's
/// first response.
async fn declared_upload(node: &Node, client: &Client, length: usize) -> (String, String) {
    let id = client.create_queued(json!({})).await;
    let mut upload = RawConnection::connect(&node.address()).await;
    upload
        .send(format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\n\
             content-type: application/octet-stream\r\ncontent-length: {length}\r\n\r\n"
        ))
        .await;
    // The node sends 100 Continue when it wants the body, which is after it has reserved the quota.
    let head = upload.read_head().await.expect("an answer");
    let status = client.show(&id).await.expect(200).field("status");
    drop(upload);
    client.wait_for_status(&id, "queued").await;
    client.remove(&id).await.expect(204);
    (status, head)
}

fn rand_bytes(random: &mut Random) -> [u8; 16] {
    random.bytes(16)[..].try_into().expect("16 bytes")
}

/// Asserts that the listing and the store contain exactly the expected images.
async fn check_listing_and_store(node: &Node, owners: &[Owner]) {
    let all = || owners.iter().flat_map(|owner| &owner.images);
    let mut ids: Vec<String> = all().map(|(id, _)| id.clone()).collect();
    ids.sort();
    assert_eq!(node.client().list_all("sort=id:asc&limit=10").await, ids);
    let mut wanted: Vec<String> = all()
        .filter(|(_, image)| image.data.is_some())
        .map(|(id, _)| id.clone())
        .collect();
    wanted.sort();
    eventually("no orphan in the store", async || {
        let mut files: Vec<String> = node
            .stored_files()
            .iter()
            .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
            .collect();
        files.sort();
        (files == wanted).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_random_kills() {
    let rounds: usize =
        std::env::var("GLIMPSE_KILL_ROUNDS").map_or(5, |text| text.parse().expect("a number"));
    let mut random = Random::from_env("GLIMPSE_CRASH_SEED");
    let mut node = Setup::new()
        .set("limits.user_storage_quota", format!("{QUOTA}B"))
        .start()
        .await;
    let seed = random.seed;
    let mut owners: Vec<Owner> = (0..TASKS)
        .map(|task| Owner::new(seed.wrapping_add(task as u64)))
        .collect();
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let client = node.client();
        let work: Vec<JoinHandle<Owner>> = owners
            .drain(..)
            .map(|owner| tokio::spawn(owner.run_until_node_dies(client.clone())))
            .collect();
        tokio::time::sleep(Duration::from_micros(random.below(120_000) as u64)).await;
        node.kill();
        for task in work {
            owners.push(task.await.expect("a task failed"));
        }
        if random.one_in(10) {
            let after = Duration::from_micros(random.below(100_000) as u64);
            node.restart_and_kill(after).await;
        }
        let start = Instant::now();
        node.restart().await;
        slowest = slowest.max(start.elapsed());
        let client = node.client();
        for owner in &mut owners {
            owner.check(&client).await;
        }
        if round % 10 == 9 || round + 1 == rounds {
            check_quota(&node, &owners).await;
            check_listing_and_store(&node, &owners).await;
        }
    }
    let acknowledged: usize = owners.iter().map(|owner| owner.acknowledged).sum();
    println!("{rounds} kills, {acknowledged} acknowledged calls, slowest restart {slowest:?}");
    assert!(
        acknowledged > rounds,
        "hardly anything was done between the kills"
    );
}
