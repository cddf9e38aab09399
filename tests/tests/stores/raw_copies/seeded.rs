//! Lets something happen to a copy, its image or the node between any two of a consumer's requests. The consumer's disk
//! must then be right, unless a request fails.
//!
//! `GLIMPSE_RAW_RUNS` is the number of runs (10), and `GLIMPSE_RAW_SEED` repeats them.

use std::{fs, time::Duration};

use glimpse_tests::{Node, Random, sparse_disk};
use serde_json::Value;
use tokio::{process::Command, time::timeout};

use super::{Pool, image_name, upload_qcow2};
use crate::backend::{run_tool, server_variable};

/// What happens between two requests.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Nothing,
    MakeCopy,
    RemoveCopy,
    DamageCopy,
    DeleteImage,
    KillNode,
}

const EVENTS: [Event; 8] = [
    Event::Nothing,
    Event::Nothing,
    Event::MakeCopy,
    Event::RemoveCopy,
    Event::DamageCopy,
    Event::DeleteImage,
    Event::KillNode,
    Event::KillNode,
];

/// One image, and the events that its consumer has met.
struct Run<'a> {
    pool: &'a Pool,
    node: &'a mut Node,
    random: &'a mut Random,
    id: String,
    events: Vec<Event>,
}

impl Run<'_> {
    async fn record(&self) -> Option<Value> {
        let response = self.node.raw_view_client().show(&self.id).await;
        (response.status == 200).then(|| response.json())
    }

    async fn copy_url(&self) -> Option<String> {
        let record = self.record().await?;
        record["locations"][0]["url"].as_str().map(str::to_owned)
    }

    async fn disturb(&mut self) {
        let event = *self.random.pick(&EVENTS);
        self.events.push(event);
        match event {
            Event::Nothing => {}
            Event::MakeCopy => drop(self.copy_url().await),
            Event::RemoveCopy => {
                if let Some(url) = self.copy_url().await {
                    self.pool.backend.remove(image_name(&url)).await;
                }
            }
            Event::DamageCopy => {
                if let Some(url) = self.copy_url().await {
                    self.pool.damage_and_audit(self.node, &url).await;
                }
            }
            Event::DeleteImage => drop(self.node.client().remove(&self.id).await),
            Event::KillNode => {
                // The request starts a conversion, which the kill interrupts at a random point.
                let delay = Duration::from_millis(self.random.below(400) as u64);
                drop(timeout(delay, self.record()).await);
                self.node.kill();
                self.node.restart().await;
            }
        }
    }

    /// Makes Cinder's requests. Returns the volume's data, or `None` if a request fails.
    async fn create_volume(&mut self, volume: &str) -> Option<Vec<u8>> {
        self.disturb().await;
        let url = self.copy_url().await;
        self.disturb().await;
        let record = self.record().await?;
        assert_eq!(record["disk_format"], "raw");

        self.disturb().await;
        if let Some(url) = url
            && succeeds(&self.pool.clone_command(&url, volume)).await
        {
            // A clone must also outlive its image.
            self.node.client().remove(&self.id).await;
            return Some(self.pool.read(volume).await);
        }

        self.disturb().await;
        let download = self.node.raw_view_client().download(&self.id).await;
        (download.status == 200).then(|| download.body.to_vec())
    }
}

async fn succeeds(line: &str) -> bool {
    let args = Vec::from_iter(line.split(' '));
    let mut command = Command::new(args[0]);
    command
        .args(&args[1..])
        .env("CEPH_CONF", server_variable("CEPH_ADMIN_CONF"));
    command.output().await.unwrap().status.success()
}

/// Returns a compressed qcow2 file, and what `qemu-img convert` makes of it.
async fn qcow2_and_its_disk(seed: u64) -> (Vec<u8>, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let [source, qcow2, raw] =
        ["source", "qcow2", "raw"].map(|name| format!("{}/{name}", folder.path().display()));
    let mut disk = sparse_disk(seed);
    disk[3 << 20..4 << 20].fill(seed as u8 | 1);
    fs::write(&source, disk).unwrap();

    run_tool(&format!(
        "qemu-img convert -c -f raw -O qcow2 {source} {qcow2}"
    ))
    .await;
    run_tool(&format!("qemu-img convert -f qcow2 -O raw {qcow2} {raw}")).await;
    (fs::read(qcow2).unwrap(), fs::read(raw).unwrap())
}

#[tokio::test]
#[ignore = "needs Ceph and QEMU: cargo xtask test --stage stores"]
async fn qemu_and_a_disturbed_consumer_get_the_same_disk() {
    let runs = std::env::var("GLIMPSE_RAW_RUNS").map_or(10, |text| text.parse::<u32>().unwrap());
    let mut random = Random::from_env("GLIMPSE_RAW_SEED");
    let pool = Pool::new().await;
    let mut node = pool.setup().start().await;

    for number in 0..runs {
        let (file, expected) = qcow2_and_its_disk(random.below(1 << 30) as u64).await;
        let id = upload_qcow2(&node.client(), file).await;
        let mut run = Run {
            pool: &pool,
            node: &mut node,
            random: &mut random,
            id: id.clone(),
            events: Vec::new(),
        };

        let volume = format!("volume_{number}");
        let disk = run.create_volume(&volume).await;
        let events = run.events;
        match disk {
            Some(disk) => assert!(disk == expected, "run {number}: {events:?}"),
            None => assert!(
                events.contains(&Event::DeleteImage),
                "run {number}: {events:?}"
            ),
        }

        node.client().remove(&id).await;
        succeeds(&format!("rbd rm {}/{volume}", pool.backend.name)).await;
    }
}
