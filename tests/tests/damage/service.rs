//! Sets up one or three nodes with acknowledged writes, and checks what they serve after the first node has been
//! damaged.

use std::{
    fs,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Client, Node, Setup, eventually, free_port, random_bytes};
use serde_json::{Value, json};

use crate::files::Damage;

/// The fields of a record that no worker changes.
const FIELDS: [&str; 7] = [
    "name",
    "status",
    "size",
    "os_hash_value",
    "tags",
    "created_at",
    "note",
];

/// A node that refuses to start must suggest one of these recovery steps.
const RECOVERY_HINTS: [&str; 3] = ["a backup", "start the node again", "join --replace"];

/// The number of bytes that the unfinished resumable upload has received.
const FIRST_PART: usize = 3000;

const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The damaged node serves all records and data.
    Complete,
    /// The damaged node serves all records and has logged the image whose data it cannot serve.
    Reported,
    /// The damaged node exited or is not ready, and has named the file and a way to recover.
    Refused,
}

pub struct Service {
    pub nodes: Vec<Node>,
    records: Vec<Value>,
    /// The ids and data of the active images.
    active: Vec<(String, Bytes)>,
    deleted: String,
    staged: (String, Bytes),
    resumable: (String, Bytes),
    upload_path: String,
}

fn setup(nodes: usize) -> Setup {
    let rules = json!([{"store": "local", "copies": nodes.min(2)}]);
    Setup::new()
        .set("placement", toml::Value::try_from(rules).unwrap())
        // The checks finish an import and an upload while the other nodes may still be starting.
        .set("cluster.min_copies", 1)
        .set("cache.size", "8MiB")
        .set("cache.memory", 0)
        .set("registry.segment_size", "1MiB")
        .set("registry.max_command_size", "128KiB")
        .set("registry.max_batch_size", "128KiB")
        .set("registry.tick", "50ms")
        .set("registry.timeout", "30s")
        .set("workers.singleton_lease", "2s")
        .set("workers.replicator.poll", "50ms")
        .set("workers.reaper.interval", "20ms")
        .set("workers.reaper.sweep_interval", "20ms")
        .set("workers.reaper.orphan_grace", "1ms")
}

fn compared_fields(record: &Value) -> Value {
    Value::from_iter(FIELDS.map(|name| (name, record[name].clone())))
}

/// Returns true if a full replicator pass on every node moves no copy. An image can have enough copies while one of
/// them is still to be moved to another node, and that move would look like a deletion after the next start.
async fn is_placement_settled(nodes: &[Node]) -> bool {
    let files = || Vec::from_iter(nodes.iter().map(Node::stored_files));
    let passes = |status: &Value| status["report"]["passes"].as_u64();
    for node in nodes {
        let has_announced = |status: &Value| status["report"]["details"]["announced"] == true;
        node.wait_for_worker("presence", has_announced).await;
    }
    let before = files();
    // The first pass may have begun before the last upload.
    for node in nodes.iter().chain(nodes) {
        let done = passes(&node.wait_for_worker("replicator", |_| true).await);
        let run = node.admin().call("POST", "/workers/replicator/run");
        run.send().await.expect(200);
        let is_idle = |status: &Value| passes(status) > done && status["report"]["backlog"] == 0;
        node.wait_for_worker("replicator", is_idle).await;
    }
    files() == before
}

impl Service {
    /// Starts the nodes, writes through the first one, and stops or kills them. Half of the images are written before a
    /// restart, so that a killed node has records both in its tables and only in its log.
    pub async fn populate(count: usize, is_killed: bool) -> Self {
        let ports = Vec::from_iter((0..count).map(|_| free_port()));
        let start = |number| match count {
            1 => setup(count).start(),
            _ => setup(count).member(&ports, number).start(),
        };
        let mut nodes = join_all((0..count).map(start)).await;
        let mut active = Vec::new();
        let mut ids = Vec::new();
        let mut upload = async |client: &Client, number: u64| {
            let attributes = json!({"name": format!("image-{number}"), "note": "kept"});
            let data = random_bytes(70_000, number);
            let id = client.create_active(attributes, data.clone()).await;
            active.push((id.clone(), data));
            id
        };
        for number in 0..2 {
            let client = nodes[0].client();
            let id = upload(&client, number).await;
            client.tag(&id, "tag").await.expect(204);
            client.download(&id).await.expect(200);
            ids.push(id);
        }
        nodes[0].stop().await;
        nodes[0].restart().await;

        let client = nodes[0].client();
        let deleted = client.create_queued(json!({})).await;
        client.remove(&deleted).await.expect(204);
        let staged = (
            client.create_queued(json!({"name": "staged"})).await,
            random_bytes(5000, 7),
        );
        client.stage(&staged.0, staged.1.clone()).await.expect(204);
        let resumable = (client.create_queued(json!({})).await, random_bytes(5000, 8));
        let first = client
            .upload_request(&resumable.0)
            .header("upload-complete", "?0");
        let first = first
            .body(resumable.1.slice(..FIRST_PART))
            .send()
            .await
            .expect(201);
        let location = first.header("location").unwrap();
        let upload_path = location[location.find("/v2/").unwrap()..].to_owned();
        ids.extend([
            staged.0.clone(),
            client.create_queued(json!({"name": "queued"})).await,
        ]);
        for number in 2..4 {
            ids.push(upload(&client, number).await);
        }
        // The node to be damaged must hold at least one object. In a cluster, it must not hold the only copy of any
        // image.
        let mut number = 4;
        loop {
            let has_copies = async || {
                let is_settled = count == 1 || is_placement_settled(&nodes).await;
                let found = nodes[0].admin().call("POST", "/doctor/copies").send().await;
                let files: usize = nodes.iter().map(|node| node.stored_files().len()).sum();
                let is_complete =
                    found.json()["well"] == true && files == number as usize * count.min(2);
                (is_settled && is_complete).then_some(())
            };
            eventually("all copies", has_copies).await;
            if !nodes[0].stored_files().is_empty() {
                break;
            }
            ids.push(upload(&client, number).await);
            number += 1;
        }
        let mut records = Vec::new();
        for id in &ids {
            records.push(client.show(id).await.expect(200).json());
        }
        for node in &mut nodes {
            if is_killed {
                node.kill()
            } else {
                assert!(node.stop().await.success())
            }
        }
        Self {
            nodes,
            records,
            active,
            deleted,
            staged,
            resumable,
            upload_path,
        }
    }

    /// Starts the nodes, checks them, and kills them.
    pub async fn check(&mut self, damage: &Damage, context: &str) -> Outcome {
        let objects = Vec::from_iter(
            self.nodes[0]
                .stored_files()
                .into_iter()
                .filter(|file| !file.ends_with(&damage.file)),
        );
        self.nodes.iter_mut().for_each(Node::spawn);
        let outcome = match self.start_failure(damage, context).await {
            Some(message) => {
                assert!(
                    damage.is_named_in(&message),
                    "{context}: the file is not named: {message}"
                );
                assert!(
                    RECOVERY_HINTS.iter().any(|way| message.contains(way)),
                    "{context}: no way out: {message}"
                );
                if let Some(other) = self.nodes.get(1) {
                    let is_ready = async || {
                        (other
                            .admin()
                            .call("GET", "/ready")
                            .try_send()
                            .await
                            .ok()?
                            .status
                            == 200)
                            .then_some(())
                    };
                    eventually(&format!("{context}: the other nodes are ready"), is_ready).await;
                    self.check_records(&other.client(), context).await;
                    for (id, data) in &self.active {
                        let is_served =
                            async || (download(&other.client(), id).await? == *data).then_some(());
                        eventually(&format!("{context}: another node serves {id}"), is_served)
                            .await;
                    }
                }
                Outcome::Refused
            }
            None => self.check_running(damage, context).await,
        };
        for file in objects {
            assert!(
                fs::exists(&file).unwrap(),
                "{context}: {file:?} was deleted"
            );
        }
        self.nodes.iter_mut().for_each(Node::kill);
        outcome
    }

    /// Waits for the damaged node to start. Returns `None` if it becomes ready, or else the reason why it exited or is
    /// not ready.
    async fn start_failure(&mut self, damage: &Damage, context: &str) -> Option<String> {
        let node = &mut self.nodes[0];
        let deadline = Instant::now() + START_TIMEOUT;
        let admin = node.admin();
        loop {
            if !node.is_running() {
                let (status, log) = (node.wait_for_exit().await, node.log());
                assert!(
                    status.code() == Some(1) && !log.contains("panicked"),
                    "{context}: {status}"
                );
                return log.lines().last().map(str::to_owned);
            }
            match admin.call("GET", "/ready").try_send().await {
                Ok(ready) if ready.status == 200 => return None,
                Ok(ready) if ready.text().contains(damage.file_name()) => {
                    return Some(ready.text());
                }
                last => assert!(
                    Instant::now() < deadline,
                    "{context}: neither ready nor refused: {last:?}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn check_records(&self, client: &Client, context: &str) {
        for record in &self.records {
            let id = record["id"].as_str().unwrap();
            let name = record["name"].as_str().unwrap();
            let shown = client.show(id).await;
            assert_eq!(
                (shown.status, compared_fields(&shown.json())),
                (200, compared_fields(record)),
                "{context}"
            );
            assert_eq!(
                client.list(&format!("name={name}")).await.ids("images"),
                [id],
                "{context}"
            );
        }
        assert_eq!(
            client.list("").await.ids("images").len(),
            self.records.len() + 1,
            "{context}"
        );
        assert_eq!(
            client.create(json!({"id": self.deleted})).await.status,
            409,
            "{context}"
        );
    }

    async fn check_running(&self, damage: &Damage, context: &str) -> Outcome {
        let node = &self.nodes[0];
        let client = self.nodes[0].client();
        self.check_records(&client, context).await;
        let direct = json!({"method": {"name": "glance-direct"}});
        if client.import(&self.staged.0, direct).await.status == 202 {
            client.wait_for_task(&self.staged.0).await;
        }
        let rest = client
            .call("PATCH", &self.upload_path)
            .header("content-type", "application/partial-upload")
            .header("upload-offset", &FIRST_PART.to_string())
            .header("upload-complete", "?1");
        rest.body(self.resumable.1.slice(FIRST_PART..)).send().await;

        let mut outcome = Outcome::Complete;
        for (id, data) in self.active.iter().chain([&self.staged, &self.resumable]) {
            if !damage.file_name().starts_with(id.as_str()) {
                // In a cluster the node with the data may still be starting.
                let served = eventually(&format!("{context}: the data of {id}"), || {
                    download(&client, id)
                })
                .await;
                assert!(served == *data, "{context}: wrong data of {id}");
            } else if let Some(served) = download(&client, id).await {
                assert!(served == *data, "{context}: wrong data of {id}");
            } else {
                let is_report = |line: &str| {
                    line.contains(id.as_str())
                        && ["WARN", "ERROR"].iter().any(|level| line.contains(level))
                };
                let is_logged = async || node.log().lines().any(is_report).then_some(());
                eventually(&format!("{context}: a report on {id}"), is_logged).await;
                outcome = Outcome::Reported;
            }
        }
        // Wait for the second orphan scan, which is the one that would remove an object.
        node.wait_for_worker("reaper", |status| {
            status["report"]["passes"].as_u64() > Some(2)
        })
        .await;
        outcome
    }
}

/// Returns the image's data, or `None` if the download is refused, empty or aborted.
async fn download(client: &Client, id: &str) -> Option<Bytes> {
    let response = client
        .call("GET", &format!("/v2/images/{id}/file"))
        .try_send()
        .await
        .ok()?;
    (response.status == 200).then_some(response.body)
}
