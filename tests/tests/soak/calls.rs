//! The soak test's load: requests that are checked against the model, and bulk data transfers.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use glimpse_tests::{Persona, Random, md5_hex};
use serde_json::json;

use crate::{
    STORAGE_QUOTA,
    caller::{Caller, SoakState},
    rules::Model,
    step::{Operation, Step},
};

/// The number of images at which a lane starts deleting some.
const MAX_IMAGES_PER_LANE: usize = 40;

/// An independent stream of requests from two projects, with its own images and model. A lane never sees other lanes'
/// images, because it skips the listings that would include them.
pub(crate) struct Lane<'w> {
    callers: Vec<(Persona, Caller<'w>)>,
    rules: Model,
    random: Random,
}

impl<'w> Lane<'w> {
    pub(crate) async fn new(world: &'w SoakState, number: u64, random: Random) -> Self {
        let mut callers = Vec::new();
        let mut projects = Vec::new();
        for (name, roles) in [
            ("owner", &["member", "reader"][..]),
            ("friend", &["member", "reader"]),
            ("looker", &["reader"]),
        ] {
            // `looker` is a reader in the owner's project.
            let project = if name == "looker" { "owner" } else { name };
            let user = format!("{name}-{number}");
            let project = format!("{project}-{number}");
            let caller = Caller::new(world, &user, &project, roles).await;
            let persona = Persona {
                user,
                ..Persona::new(&caller.project, roles)
            };
            if !projects.contains(&caller.project) {
                projects.push(caller.project.clone());
            }
            callers.push((persona, caller));
        }
        Self {
            callers,
            rules: Model::new(projects, STORAGE_QUOTA),
            random,
        }
    }

    pub(crate) async fn run(&mut self) {
        while self.callers[0].1.world.is_running() {
            let caller = self.random.below(self.callers.len());
            let step = Step::random(&mut self.random, &self.rules);
            if let Step::List(listing) = &step
                && matches!(
                    listing.filter_value("visibility"),
                    Some("community" | "all")
                )
            {
                continue;
            }
            self.call(caller, &step).await;
            let ids = self.rules.ids();
            if ids.len() > MAX_IMAGES_PER_LANE {
                self.remove(&ids[0]).await;
            }
        }
    }

    async fn call(&mut self, who: usize, step: &Step) {
        let (persona, caller) = &mut self.callers[who];
        let response = caller
            .send_with_retry(async |client| step.call(&client).await)
            .await;
        let wanted = self.rules.apply(persona, step);
        self.rules.commit(step, &response);
        if let Err(difference) = wanted.compare(&response, &self.rules) {
            let (status, text) = (response.status, response.text());
            panic!(
                "{} {step:?}: {difference}\nanswer {status} {text}",
                persona.user
            );
        }
    }

    /// Makes every caller try to unprotect and delete an image. Its owner succeeds.
    async fn remove(&mut self, id: &str) {
        for caller in 0..self.callers.len() {
            let open = Operation {
                op: "replace",
                key: "protected".to_owned(),
                value: json!(false),
            };
            let id = id.to_owned();
            let tag = None;
            let operations = vec![open];
            let patch = Step::Patch {
                id: id.clone(),
                operations,
                tag: None,
            };
            self.call(caller, &patch).await;
            self.call(caller, &Step::Delete { id, tag }).await;
        }
    }

    /// Compares every caller's view with the model, and returns the number of images with data.
    pub(crate) async fn compare_all(&mut self) -> usize {
        for (persona, caller) in &mut self.callers {
            let client = caller.client().await;
            self.rules.compare_all(&client, persona).await;
        }
        self.rules.files().len()
    }
}

/// A project that uploads, downloads and deletes larger images.
pub(crate) struct BulkClient<'w> {
    caller: Caller<'w>,
    /// The buffer from which upload data is sliced.
    bytes: Bytes,
    random: Random,
    kept: Option<(String, Bytes)>,
}

impl<'w> BulkClient<'w> {
    pub(crate) async fn new(world: &'w SoakState, number: u64, mut random: Random) -> Self {
        // Clear the top bit of each byte, so that the data cannot contain a partition table signature.
        let bytes = random
            .bytes(12 << 20)
            .iter()
            .map(|byte| byte & 0x7f)
            .collect();
        let name = format!("carrier-{number}");
        Self {
            caller: Caller::new(world, &name, &name, &["member"]).await,
            bytes,
            random,
            kept: None,
        }
    }

    pub(crate) async fn run(&mut self) {
        while self.caller.world.is_running() {
            let from = self.random.below(6 << 20);
            let data = self
                .bytes
                .slice(from..from + 1 + self.random.below(6 << 20));
            let body = json!({"name": "a", "disk_format": "raw", "container_format": "bare"});
            let created = self
                .caller
                .send_with_retry(async |client| client.create(body.clone()).await)
                .await;
            let id = created.expect(201).field("id");
            let sent = self
                .caller
                .send_with_retry(async |client| client.upload(&id, data.clone()).await)
                .await;
            sent.expect(204);
            for _ in 0..8 {
                let from = self.random.below(data.len());
                let to = from + self.random.below(data.len() - from);
                let range = format!("bytes={from}-{to}");
                let part = self
                    .caller
                    .send_with_retry(async |client| client.range(&id, &range).await)
                    .await;
                assert!(part.expect(206).body == data[from..=to], "{id}: {range}");
            }
            let whole = self
                .caller
                .send_with_retry(async |client| client.download(&id).await)
                .await;
            assert!(whole.expect(200).body == data, "{id}: other data");
            let moved = &self.caller.world.counts.bytes_moved;
            moved.fetch_add(2 * data.len() as u64, Relaxed);
            if let Some((old, data)) = self.kept.replace((id, data)) {
                let shown = self
                    .caller
                    .send_with_retry(async |client| client.show(&old).await)
                    .await;
                assert_eq!(shown.expect(200).field("checksum"), md5_hex(&data));
                let gone = self
                    .caller
                    .send_with_retry(async |client| client.remove(&old).await)
                    .await;
                gone.expect(204);
                let shown = self
                    .caller
                    .send_with_retry(async |client| client.show(&old).await)
                    .await;
                shown.expect(404);
            }
        }
    }

    /// Returns the number of images that this project currently has.
    pub(crate) fn image_count(&self) -> usize {
        usize::from(self.kept.is_some())
    }
}
