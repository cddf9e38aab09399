//! Random sequences of the events in a host's life, with boots and reads, through a real edge and mount. No guest may be
//! worse off than with Nova alone:
//!
//! - No read may fail or return wrong bytes, and every guest must read its whole disk once the faults end. Its image may
//!   stay deleted, deactivated or private.
//! - No guest may open an image that Nova would have refused.
//! - An entry that Nova has found must open whenever Nova could have downloaded the image.
//! - The host must leave no hold behind once its copies are complete.
//!
//! `GLIMPSE_NOVA_SEED` is the first seed, and `GLIMPSE_NOVA_SEQUENCES` their number. Each sequence has a site of its own.
//! A seed decides the data, the events and their durations, but not how the processes are scheduled.

mod events;
mod guests;
mod images;
mod plan;

use std::{collections::BTreeMap, fs};

use futures_util::{StreamExt as _, stream};
use glimpse_tests::{Persona, Random, eventually};
use serde_json::Value;

use self::{
    images::{Image, Status},
    plan::{Event, HOSTS, Login, Plan, SHORT_HOLD_TTL, VISIBILITIES},
};
use crate::gateway::Site;

/// The hosts mostly wait, so there can be more of them than cores.
const PARALLEL_HOSTS: usize = 6;

/// In fewer sequences, something rare may be missing by chance.
const MIN_SEQUENCES_FOR_COUNTS: u64 = 100;

/// What must have happened at least once.
const REQUIRED: &[&str] = &[
    "boot with the login Member",
    "boot with the login ImageHost",
    "boot of a public image",
    "boot of a community image",
    "boot of a shared image",
    "boot of a private image",
    "boot of the format Raw",
    "boot of the format Qcow2",
    "boot of the format Compressed",
    "left to Nova: behind Glance",
    "left to Nova: without a hold",
    "left to Nova: deleted",
    "left to Nova: deactivated",
    "left to Nova: damaged cluster",
    "left to Nova: damaged behind Glance",
    "ProxyFails during a copy",
    "SwitchUpstream during a copy",
    "ChangePassword during a copy",
    "KillEdge during a copy",
    "WipeEdge during a copy",
    "Deactivate during a copy",
    "ChangeVisibility during a copy",
    "Delete during a copy",
    "Pause during a copy",
    "Restore during a copy",
    "Confirm during a copy",
    "restore that loses a hold",
];

/// The images come first, so that their files are closed before the mount ends.
struct Sequence {
    images: Vec<Image>,
    site: Site,
    seed: u64,
    random: Random,
    login: Login,
    /// The statuses of the images that are in the backup, and whether each was held.
    backup: Vec<(Status, bool)>,
    /// A backup has been restored, so the upstream serves only admins.
    awaits_confirmation: bool,
    /// One entry for each thing that has happened.
    happened: Vec<String>,
}

impl Sequence {
    async fn start(seed: u64, random: Random, plan: &Plan) -> Self {
        // The data of an image without a hold must really be gone soon after its deletion.
        let mut keys = vec![("workers.reaper.interval", "250ms")];
        let short_ttl = format!("{}s", SHORT_HOLD_TTL.as_secs());
        if plan.has_short_holds {
            keys.push(("api.hold_ttl", short_ttl.as_str()));
        }
        let mut site = Site::prepare(&keys).await;

        let mut rules: Vec<toml::Value> = Vec::new();
        match plan.login {
            Login::Member => {
                let mut rule = toml::Table::new();
                rule.insert("visibility".into(), VISIBILITIES.to_vec().into());
                rules.push(rule.into());
                site.gateway.lock().persona = Some(Persona::member(HOSTS));
            }
            Login::ImageHost => {
                site.gateway.lock().persona = Some(Persona::new(HOSTS, &["image-host"]));
            }
        }
        site.gateway.lock().is_glance = plan.starts_behind_glance;
        site.host.edge.configure("edge.nova.images", rules);
        site.host.edge.restart().await;

        Self {
            images: Vec::new(),
            site,
            seed,
            random,
            login: plan.login,
            backup: Vec::new(),
            awaits_confirmation: false,
            happened: Vec::new(),
        }
    }

    /// Ends all faults, reads the whole disks, and checks that the host releases its holds.
    async fn finish(&mut self) {
        self.site.gateway.lock().is_glance = false;
        self.repair_connection();
        for index in 0..self.images.len() {
            self.read_whole_disk(index).await;
        }

        // A restart ends `edge.nova.completion_delay`.
        self.site.host.edge.stop().await;
        self.site.host.edge.restart().await;
        self.wait_for_releases(|image| image.file.is_some()).await;

        // A lookup also takes a hold, which may last for as long as the image is offered.
        for index in 0..self.images.len() {
            self.delete(index).await;
            let image = &mut self.images[index];
            if image.file.take().is_some() {
                let instances = self.site.host.nova.instances();
                fs::remove_dir_all(instances.join(format!("on-{}", image.id))).unwrap();
            }
        }
        self.wait_for_releases(|_| true).await;
    }

    /// Waits until the upstream lists no hold of the host on the selected images. The holds that a restored node adds
    /// by itself belong to no project.
    async fn wait_for_releases(&self, is_selected: fn(&Image) -> bool) {
        let images = self.images.iter();
        let images = images.filter(|image| is_selected(image) && !image.has_restored_hold);
        let ids = Vec::from_iter(images.map(|image| image.id.as_str()));
        let is_left = |held: &Value| {
            let projects = held["projects"].as_array().unwrap();
            ids.contains(&held["image"].as_str().unwrap()) && !projects.is_empty()
        };

        let admin = self.site.host.upstream.admin();
        let what = format!("seed {}: the holds on {ids:?} are released", self.seed);
        eventually(&what, async || {
            let holds = admin.get("/holds").await.expect(200).json();
            (!holds.as_array().unwrap().iter().any(is_left)).then_some(())
        })
        .await;
    }
}

/// Runs the sequence with this seed, and returns what has happened in it.
async fn run(seed: u64) -> Vec<String> {
    let mut random = Random::new(seed);
    let plan = Plan::new(&mut random);
    println!("seed {seed}: {plan:?}");

    let mut sequence = Sequence::start(seed, random, &plan).await;
    for step in &plan.steps {
        println!("seed {seed}: {step:?}");
        sequence.apply(step.event, step.image).await;
        // A backup can then lack the hold of the first guest.
        if !matches!(step.event, Event::Upload(_) | Event::Backup) {
            sequence.boot(step.image).await;
            sequence.read(step.image, step.offset, step.wait).await;
        }
    }
    sequence.finish().await;
    sequence.happened
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img, FUSE and root: cargo xtask test --stage nova-sequences"]
async fn guests_survive_random_events() {
    let first = Random::from_env("GLIMPSE_NOVA_SEED").seed;
    let count: u64 =
        std::env::var("GLIMPSE_NOVA_SEQUENCES").map_or(200, |text| text.parse().unwrap());
    let sequences = stream::iter(0..count).map(|number| run(first.wrapping_add(number)));
    let happened: Vec<String> = sequences.buffer_unordered(PARALLEL_HOSTS).concat().await;

    let mut totals = BTreeMap::<&str, u64>::new();
    for name in &happened {
        *totals.entry(name.as_str()).or_default() += 1;
    }
    println!("{totals:#?}");
    if count < MIN_SEQUENCES_FOR_COUNTS {
        return;
    }

    let total = |name: &str| totals.get(name).copied().unwrap_or(0);
    assert!(total("boot") >= count / 2, "too few guests ran");
    assert!(
        total("read that waits") >= count / 10,
        "too few reads met a fault"
    );
    for &name in REQUIRED {
        assert!(total(name) > 0, "no sequence had this: {name}");
    }
}
