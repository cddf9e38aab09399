//! Random sequences of the events in a host's life, with first opens and reads, through a real edge and mount.
//!
//! No read may return wrong bytes. A read may fail only if its image was deleted without a hold, and all reads must end
//! once the faults do. An entry that Nova has found must open whenever Nova could have downloaded the image.
//!
//! `GLIMPSE_NOVA_SEED` is the first seed, and `GLIMPSE_NOVA_SEQUENCES` their number. A seed decides the data, the events
//! and their durations, but not how the processes are scheduled.

use std::{
    fs::{self, File},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_tests::{Random, eventually};
use tokio::{task::JoinHandle, time::timeout};

use crate::{
    gateway::{CHUNKS, Site},
    host::MIB,
    lazy::read,
};

const STEPS: usize = 6;
const SEQUENCES_PER_HOST: usize = 10;
/// The hosts mostly wait, so there can be more of them than cores.
const PARALLEL_HOSTS: usize = 5;
/// The longest time for which a waiting read delays the next event.
const MAX_STEP_MILLIS: usize = 2000;

#[derive(Debug, Clone, Copy)]
enum Event {
    ProxyFails(u16),
    SwitchUpstream,
    ChangePassword,
    KillEdge,
    WipeEdge,
    Deactivate,
    Unshare,
    Delete,
    /// The proxy, the password and the access to the images are restored.
    Repair,
}

fn random_event(random: &mut Random) -> Event {
    let status = *random.pick(&[200, 400, 401, 403, 410, 500, 503]);
    *random.pick(&[
        Event::ProxyFails(404),
        Event::ProxyFails(status),
        Event::SwitchUpstream,
        Event::ChangePassword,
        Event::KillEdge,
        Event::WipeEdge,
        Event::Deactivate,
        Event::Unshare,
        Event::Delete,
        Event::Repair,
        Event::Repair,
    ])
}

#[derive(Default)]
struct Image {
    id: String,
    disk: Bytes,
    file: Option<Arc<File>>,
    is_held: bool,
    is_deactivated: bool,
    is_deleted: bool,
    /// The reads that are waiting, with their offsets.
    reads: Vec<(usize, JoinHandle<io::Result<Vec<u8>>>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Opened,
    LeftToNova,
    FailedLikeDownload,
    Read,
    Waited,
    Lost,
}

struct Sequence<'a> {
    seed: u64,
    site: &'a mut Site,
    images: Vec<Image>,
    outcomes: &'a mut Vec<Outcome>,
}

impl Sequence<'_> {
    async fn run(mut self) {
        let mut random = Random::new(self.seed);
        self.site.gateway.lock().is_glance = random.one_in(5);
        for _ in 0..2 {
            let format = *random.pick(&["raw", "raw", "qcow2"]);
            let (id, disk) = self.site.publish(format, &mut random).await;
            if random.one_in(4) {
                self.site.gateway.lock().without_hold.insert(id.clone());
            }
            self.images.push(Image {
                id,
                disk,
                ..Image::default()
            });
        }
        // The newer image boots first, so the other one is offered too.
        self.site.wait_for_entry(&self.images[1].id).await;
        self.open(1).await;

        for _ in 0..STEPS {
            let (event, index) = (random_event(&mut random), random.below(3).min(1));
            println!(
                "seed {}: {event:?}, image {}",
                self.seed, self.images[index].id
            );
            self.apply(event, index).await;
            self.open(index).await;
            let offset = MIB + random.below((CHUNKS - 1) * MIB - 4096);
            let duration = Duration::from_millis(random.below(MAX_STEP_MILLIS) as u64);
            self.read(index, offset, 4096, duration).await;
        }
        self.finish().await;
    }

    async fn apply(&mut self, event: Event, index: usize) {
        // A read that has failed must not be excused by a later deletion.
        self.check_ended_reads(index).await;
        let (site, image) = (&mut *self.site, &mut self.images[index]);
        match event {
            Event::ProxyFails(status) => site.gateway.lock().failure = Some(status),
            Event::SwitchUpstream => site.gateway.lock().is_glance ^= true,
            Event::ChangePassword => site.gateway.lock().password += 1,
            Event::KillEdge => {
                site.host.edge.kill();
                site.host.edge.restart().await;
            }
            Event::WipeEdge => {
                site.wipe_edge();
                site.host.edge.restart().await;
            }
            Event::Deactivate | Event::Unshare | Event::Delete if image.is_deleted => {}
            Event::Deactivate => {
                site.admin
                    .post_action(&image.id, "deactivate")
                    .await
                    .expect(204);
                image.is_deactivated = true;
            }
            Event::Unshare => site.set_visibility(&image.id, "private").await,
            Event::Delete => {
                site.admin.remove(&image.id).await.expect(204);
                image.is_deleted = true;
            }
            Event::Repair => {
                site.gateway.lock().failure = None;
                site.write_password();
                for image in self.images.iter_mut().filter(|image| !image.is_deleted) {
                    site.set_visibility(&image.id, "public").await;
                    site.admin
                        .post_action(&image.id, "reactivate")
                        .await
                        .expect(204);
                    image.is_deactivated = false;
                }
            }
        }
    }

    /// Boots a guest from an image, unless it has one.
    async fn open(&mut self, index: usize) {
        let image = &mut self.images[index];
        if image.file.is_some() {
            return;
        }
        if !self.site.host.nova_finds(&image.id).await {
            self.outcomes.push(Outcome::LeftToNova);
            return;
        }

        let opened = self.site.boot(&image.id).await;
        let mut gateway = self.site.gateway.lock();
        match opened {
            Ok(file) => {
                image.file = Some(file);
                image.is_held = gateway.held.contains(&image.id);
                if !image.is_held {
                    gateway.without_hold.insert(image.id.clone());
                }
                self.outcomes.push(Outcome::Opened);
            }
            Err(error) => {
                // Nova downloads with the owner's token, so the edge's own access is no excuse.
                let download_fails =
                    gateway.failure.is_some() || image.is_deactivated || image.is_deleted;
                assert!(
                    download_fails,
                    "seed {}: cannot open {}: {error}",
                    self.seed, image.id
                );
                self.outcomes.push(Outcome::FailedLikeDownload);
            }
        }
    }

    /// Starts a read if the image has a guest, and leaves it waiting if it takes longer than `duration`.
    async fn read(&mut self, index: usize, offset: usize, length: usize, duration: Duration) {
        let Some(file) = &self.images[index].file else {
            return;
        };
        let mut reading = read(file, offset, length);
        match timeout(duration, &mut reading).await {
            Ok(result) => self.check_read(index, offset, result.unwrap()),
            Err(_) => {
                self.images[index].reads.push((offset, reading));
                self.outcomes.push(Outcome::Waited);
            }
        }
    }

    fn check_read(&mut self, index: usize, offset: usize, result: io::Result<Vec<u8>>) {
        let image = &self.images[index];
        let place = format!("seed {}: image {} at {offset}", self.seed, image.id);
        match result {
            Ok(bytes) => {
                assert!(
                    image.disk[offset..].starts_with(&bytes),
                    "{place}: wrong bytes"
                );
                self.outcomes.push(Outcome::Read);
            }
            Err(error) => {
                assert!(image.is_deleted && !image.is_held, "{place}: {error}");
                self.outcomes.push(Outcome::Lost);
            }
        }
    }

    async fn check_ended_reads(&mut self, index: usize) {
        for (offset, reading) in std::mem::take(&mut self.images[index].reads) {
            if reading.is_finished() {
                self.check_read(index, offset, reading.await.unwrap());
            } else {
                self.images[index].reads.push((offset, reading));
            }
        }
    }

    /// Ends all faults, reads the whole disks, and removes the guests and the images.
    async fn finish(mut self) {
        self.site.gateway.lock().is_glance = false;
        self.apply(Event::Repair, 0).await;
        for index in 0..self.images.len() {
            let image = &mut self.images[index];
            if let Some(file) = &image.file {
                image.reads.push((0, read(file, 0, image.disk.len())));
                let reads = &image.reads;
                eventually(
                    &format!("seed {}: all reads of {} end", self.seed, image.id),
                    async || {
                        reads
                            .iter()
                            .all(|(_, reading)| reading.is_finished())
                            .then_some(())
                    },
                )
                .await;
                let instance = format!("on-{}", image.id);
                fs::remove_dir_all(self.site.host.nova.instances().join(instance)).unwrap();
            }
            self.check_ended_reads(index).await;
            self.apply(Event::Delete, index).await;
        }
    }
}

async fn run_on_one_host(seeds: &[u64]) -> Vec<Outcome> {
    let mut site = Site::start().await;
    let mut outcomes = Vec::new();
    for &seed in seeds {
        let sequence = Sequence {
            seed,
            site: &mut site,
            images: Vec::new(),
            outcomes: &mut outcomes,
        };
        sequence.run().await;
    }
    outcomes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img, FUSE and root: cargo xtask test --stage nova-sequences"]
async fn guests_survive_random_events() {
    let first = Random::from_env("GLIMPSE_NOVA_SEED").seed;
    let count: u64 =
        std::env::var("GLIMPSE_NOVA_SEQUENCES").map_or(200, |text| text.parse().unwrap());
    let seeds = Vec::from_iter((0..count).map(|number| first.wrapping_add(number)));
    let hosts = stream::iter(seeds.chunks(SEQUENCES_PER_HOST)).map(run_on_one_host);
    let outcomes: Vec<Outcome> = hosts.buffer_unordered(PARALLEL_HOSTS).concat().await;

    let total = |wanted: Outcome| outcomes.iter().filter(|found| **found == wanted).count() as u64;
    for outcome in [
        Outcome::Opened,
        Outcome::LeftToNova,
        Outcome::FailedLikeDownload,
        Outcome::Read,
        Outcome::Waited,
        Outcome::Lost,
    ] {
        println!("{outcome:?}: {}", total(outcome));
    }
    assert!(total(Outcome::Opened) >= count / 2, "too few guests ran");
    assert!(
        total(Outcome::Waited) >= count / 10,
        "too few reads met a fault"
    );
}
