//! Runs the real command through seeded histories of new builds, lagging mirrors, withdrawals, edits, forged images and
//! kills, and compares what users find with a model. `GLIMPSE_CATALOG_SEED` sets the first seed, and
//! `GLIMPSE_CATALOG_HISTORIES` the number of histories.

use std::collections::BTreeSet;

use glimpse_tests::{Client, Random, sha256_hex, sha512_hex};
use serde_json::{Value, json};

use super::fixture::{CatalogFixture, NAME, disk, id};

const DEFAULT_HISTORIES: u64 = 100;
const ROUNDS: usize = 6;
const SYNC: [&str; 4] = ["sync", "catalog.toml", "--os-cloud", "anonymous"];

/// What should have happened to the builds. A newer build has a higher number.
#[derive(Debug, Default)]
struct Model {
    /// The builds in the order of their publication.
    published: Vec<u64>,
    withdrawn: BTreeSet<u64>,
    /// The current build, if the operator has deactivated or hidden it.
    suspended: Option<u64>,
    /// The builds whose images the operator has approved, and given a larger `min_disk`.
    edited_by_hand: BTreeSet<u64>,
}

impl Model {
    fn usable(&self) -> impl Iterator<Item = u64> {
        self.published
            .iter()
            .copied()
            .filter(|build| !self.withdrawn.contains(build))
    }

    fn current(&self) -> Option<u64> {
        self.suspended.or(self.usable().max())
    }

    fn is_new(&self, build: u64) -> bool {
        !self.published.contains(&build)
            && Some(build) > self.current().or(self.published.last().copied())
    }

    fn sync(&mut self, build: u64) {
        if self.is_new(build) && !is_mislabeled(build) {
            self.published.push(build);
            self.suspended = None;
        }
    }
}

/// The entry asks for raw images, and the node does not convert these builds, which are qcow2.
fn is_mislabeled(build: u64) -> bool {
    build.is_multiple_of(7)
}

fn data(build: u64) -> Vec<u8> {
    if is_mislabeled(build) {
        disk(build)
    } else {
        format!("{build:01024}").into_bytes()
    }
}

struct History<'a> {
    fixture: &'a CatalogFixture,
    client: &'a Client,
    random: Random,
    name: String,
    model: Model,
    /// Whether the file names tell the order of the builds. Otherwise their dates do.
    has_numbered_files: bool,
    newest: u64,
    offered: u64,
    edits: u64,
}

impl History<'_> {
    async fn run(&mut self) {
        self.edit();
        self.offer(self.newest);
        for round in 1..=ROUNDS {
            let is_killed =
                round < ROUNDS && self.model.suspended.is_none() && self.random.one_in(3);
            if is_killed {
                self.kill_sync().await;
            } else {
                self.sync().await;
            }
            if round == ROUNDS {
                break;
            }

            match self.random.below(6) {
                0 | 1 => self.withdraw(!is_killed).await,
                2 => self.edit(),
                3 => self.forge().await,
                4 => self.edit_by_hand().await,
                _ => {}
            }
            let build = match self.random.below(5) {
                0 | 1 => self.newest + *self.random.pick(&[1, 2]),
                2 => self.newest.saturating_sub(*self.random.pick(&[1, 2, 3])),
                _ => self.newest,
            };
            self.offer(build);
        }
    }

    fn offer(&mut self, build: u64) {
        self.offered = build;
        self.newest = self.newest.max(build);
        let (file, day) = if self.has_numbered_files {
            (format!("disk-{build}.img"), self.random.below(100) as u64)
        } else {
            ("disk.img".to_owned(), build)
        };
        self.fixture.offer(&file, &data(build), day);
        let uses_sha512 = self.random.one_in(2);
        if uses_sha512 {
            self.fixture
                .serve("/SUMS", format!("{}  {file}", sha512_hex(&data(build))));
        }
        println!("offer {build} as {file}, SHA-512: {uses_sha512}");
    }

    fn edit(&mut self) {
        self.edits += 1;
        let edits = self.edits;
        println!("edit {edits}");
        let catalog = self.fixture.catalog(&format!(
            "disk_format = 'raw'\nmin_ram = {edits}\nper_build = ['approved']\n\
             properties = {{ os_purpose = 'custom', edit_{edits} = 'yes' }}"
        ));
        self.fixture
            .write("catalog.toml", &catalog.replace(NAME, &self.name));
    }

    async fn edit_by_hand(&mut self) {
        let Some(build) = self.model.current() else {
            return;
        };
        println!("edit {build} by hand");
        let image = self.find_public(build).await.unwrap();
        self.fixture.set(&image, "min_disk", json!(50)).await;
        self.fixture.set(&image, "approved", json!("yes")).await;
        self.model.edited_by_hand.insert(build);
    }

    async fn forge(&self) {
        println!("forge");
        let record = json!({
            "name": "appliance", "owner": "tenant", "visibility": "public", "os_hidden": true,
            "tags": ["managed_by_glimpse"], "glimpse_catalog": self.name, "glimpse_catalog_serial": "99",
            "glimpse_catalog_pending": "import", "upstream_checksum": sha256_hex(&data(self.newest + 1)),
        });
        self.client.create_active(record, "foreign").await;
    }

    /// Withdraws the current build. In the middle of a rotation, it is only deleted or given another visibility.
    async fn withdraw(&mut self, is_settled: bool) {
        let Some(build) = self.model.current() else {
            return;
        };
        let image = self.find_public(build).await.unwrap();
        let mut ways = vec!["delete", "private", "community"];
        if is_settled {
            ways.extend(["deactivate", "hide"]);
            if self.model.usable().any(|other| other != build) {
                ways.extend(["rollback"; 3]);
            }
        }

        let way = *self.random.pick(&ways);
        println!("{way} {build}");
        match way {
            "delete" => {
                self.client.remove(id(&image)).await.expect(204);
            }
            "deactivate" => {
                self.client.post_action(id(&image), way).await.expect(204);
            }
            "hide" => self.fixture.set(&image, "os_hidden", json!(true)).await,
            "rollback" => {
                let args = ["rollback", self.name.as_str()];
                if self.random.one_in(2) {
                    self.fixture.run_and_kill(&args, self.random.below(7)).await;
                }
                self.fixture.run(&args, 0, "restore").await;
            }
            _ => self.fixture.set(&image, "visibility", json!(way)).await,
        }
        self.model.withdrawn.insert(build);
        self.model.suspended = matches!(way, "deactivate" | "hide").then_some(build);
    }

    async fn sync(&mut self) {
        let is_refused = self.model.is_new(self.offered) && is_mislabeled(self.offered);
        self.model.sync(self.offered);
        println!("sync, expecting {:?}", self.model);
        let expected = if self.model.suspended.is_none() {
            self.model.current()
        } else {
            None
        };
        let code = i32::from(is_refused || expected.is_none());
        self.fixture.run(&SYNC, code, &self.name).await;

        let listed = self.list("status=active").await;
        let builds = Vec::from_iter(listed.iter().map(|image| self.usable_build(image)));
        assert_eq!(builds, Vec::from_iter(expected));
        for image in listed {
            assert_eq!(image["name"], self.name);
            assert_eq!(image["min_ram"], self.edits);
            let is_edited = self
                .model
                .edited_by_hand
                .contains(&self.usable_build(&image));
            assert_eq!(image["min_disk"] == 50, is_edited, "{image}");
            assert_eq!(image["approved"] == "yes", is_edited, "{image}");
            for edit in 1..=self.edits {
                assert_eq!(
                    image[format!("edit_{edit}")].is_string(),
                    edit == self.edits,
                    "{image}"
                );
            }
        }
    }

    async fn kill_sync(&mut self) {
        let before = self.find_by_name().await;
        let steps = self.random.below(14);
        println!("kill a sync after {steps} steps");
        self.fixture.run_and_kill(&SYNC, steps).await;
        if self.find_public(self.offered).await.is_some() {
            self.model.sync(self.offered);
        }
        assert!(self.find_by_name().await >= before, "a downgrade");
    }

    /// Returns the build that openstacksdk finds for the entry's name.
    async fn find_by_name(&self) -> Option<u64> {
        for hidden in [false, true] {
            let found = self
                .list(&format!("name={}&os_hidden={hidden}", self.name))
                .await;
            assert!(found.len() <= 1, "{found:?}");
            if let Some(image) = found.first() {
                return Some(self.usable_build(image));
            }
        }
        None
    }

    fn usable_build(&self, image: &Value) -> u64 {
        let found = self
            .model
            .usable()
            .find(|build| image["os_hash_value"] == sha512_hex(&data(*build)));
        found.unwrap_or_else(|| panic!("an older, withdrawn, foreign or mislabeled image: {image}"))
    }

    async fn find_public(&self, build: u64) -> Option<Value> {
        let query = format!("os_hash_value={}", sha512_hex(&data(build)));
        let mut found = self.list(&query).await;
        found.extend(self.list(&format!("{query}&os_hidden=true")).await);
        assert!(found.len() <= 1, "published twice: {found:?}");
        found.pop()
    }

    async fn list(&self, query: &str) -> Vec<Value> {
        let query = format!("visibility=public&glimpse_catalog={}&{query}", self.name);
        let page = self.client.list(&query).await.expect(200).json();
        page["images"].as_array().unwrap().clone()
    }
}

async fn run_histories(count: u64) {
    let first = Random::from_env("GLIMPSE_CATALOG_SEED").seed;
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    for seed in (0..count).map(|number| first.wrapping_add(number)) {
        println!("GLIMPSE_CATALOG_SEED={seed}");
        let mut random = Random::new(seed);
        let mut history = History {
            fixture: &fixture,
            client: &client,
            name: format!("history-{seed}"),
            model: Model::default(),
            has_numbered_files: random.one_in(2),
            newest: *random.pick(&[2, 4, 9]),
            offered: 0,
            edits: 0,
            random,
        };
        history.run().await;
    }
}

#[tokio::test]
async fn a_few_histories_match_the_model() {
    run_histories(4).await;
}

#[tokio::test]
#[ignore = "takes several minutes"]
async fn many_histories_match_the_model() {
    let count = match std::env::var("GLIMPSE_CATALOG_HISTORIES") {
        Ok(count) => count.parse().unwrap(),
        Err(_) => DEFAULT_HISTORIES,
    };
    assert!(count > 0, "GLIMPSE_CATALOG_HISTORIES must be at least 1");
    run_histories(count).await;
}
