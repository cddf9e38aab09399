//! One process of the simulated node: its startup, the requests it receives, and the invariants checked after each
//! start.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures_util::{TryStreamExt, future::join_all};
use glimpse_api::ApiError;
use glimpse_base::ImageId;
use glimpse_cache::ManifestName;
use glimpse_config::Config;
use glimpse_data::{
    stores::quarantine::Quarantined,
    testing::{Fixture, named_store},
};
use glimpse_model::{image::Visibility, status::Status};
use glimpse_registry::{
    Registry,
    store::{Remember, Store as Tables},
};
use glimpse_replication::{Seams, testing::HostClock, transport::NoPeers};
use glimpse_store::file::FileStore;
use glimpse_workers::{Worker, metrics::WorkerMetrics};
use http_body_util::BodyExt;
use tempfile::TempDir;

use super::{
    super::harness::{TestNode, breakable_body, channel_body},
    Machine,
    power::{self, Power},
    script::{Action, Data, ImageModel, ModelState, Script},
};

/// Counts what the reapers cleaned up after power cuts.
#[derive(Debug, Default)]
pub(super) struct Reaped {
    pub(super) uploads: u64,
    pub(super) objects: u64,
}

impl Reaped {
    pub(super) fn add(&mut self, other: &Self) {
        self.uploads += other.uploads;
        self.objects += other.objects;
    }
}

/// A running process.
pub(super) struct SimProcess {
    rig: TestNode,
    power: Arc<Power>,
    known: ImageModel,
}

/// Signals that the power is off and this process can do nothing more.
struct PowerOff;

impl SimProcess {
    /// Starts a process on the machine's disks. Returns `None` if the power fails during startup.
    pub(super) fn start_process(machine: &mut Machine, power: &Arc<Power>) -> Option<Self> {
        let mut config = glimpse_data::testing::config();
        config.limits.user_storage_quota = Some(1 << 30);
        let dir = machine.dir.take().unwrap();
        let registry = match start(machine, power, &dir, &config) {
            Ok(registry) => registry,
            Err(error) => {
                assert!(power.is_off(), "it does not start: {error}");
                machine.dir = Some(dir);
                return None;
            }
        };
        // Delete the cache so that reads really check the store.
        drop(std::fs::remove_dir_all(dir.path().join("cache")));
        let images = Arc::new(power::images(power, &machine.images));
        let images = FileStore::with_disk(glimpse_store::file::Config::new("/images"), images);
        let images = named_store("local", Arc::new(images));
        Some(Self {
            rig: TestNode::from_fixture(Fixture::assemble(dir, config, registry, images, 4 << 20)),
            power: Arc::clone(power),
            known: std::mem::take(&mut machine.known),
        })
    }

    /// Hands the node's directory and the model of its images back to `machine`, for the next process.
    pub(super) fn end_process(self, machine: &mut Machine) {
        let metrics = self.rig.app.metrics.group::<WorkerMetrics>();
        machine.reaped.uploads += metrics.reaper_uploads.get();
        machine.reaped.objects += self.rig.app.data.metrics.reaper_objects.get();
        // There must be no orphans: an upload's leftovers have an upload row, and a deletion's leftovers are queued.
        assert_eq!(metrics.reaper_orphans.get(), 0, "an orphan");
        machine.known = self.known;
        machine.dir = Some(self.rig.fixture.dir);
    }

    /// Recovers, checks the invariants and executes the script. Never returns if the power fails.
    pub(super) async fn run(&self, script: &Script) {
        if let Err(PowerOff) = self.run_script(script).await {
            // Hang here; the caller detects the power cut itself.
            std::future::pending::<()>().await;
        }
    }

    async fn run_script(&self, script: &Script) -> Result<(), PowerOff> {
        let mut reaper = self.rig.reaper();
        // Run the reaper several times, because it removes an orphan only when a later scan sees it again.
        for _ in 0..3 {
            self.expect_ok("the reaper", reaper.step().await)?;
        }
        drop(reaper);
        self.check_against_model().await?;
        for id in self.known.queued_images().into_iter().take(2) {
            self.perform_action(Action::Upload(id, Data::for_retry(id)))
                .await?;
        }
        // Use the default grace period while uploads run. Without it the reaper would delete their manifests.
        let mut reaper = glimpse_workers::reaper::Reaper::from_services(
            Arc::clone(&self.rig.app),
            glimpse_config::ReaperConfig::default(),
        );
        for wave in script.generate_action_batches(&self.known) {
            let acts = join_all(wave.into_iter().map(|action| self.perform_action(action)));
            let (acts, step) = tokio::join!(acts, reaper.step());
            acts.into_iter().collect::<Result<(), PowerOff>>()?;
            self.expect_ok("the reaper", step)?;
        }
        Ok(())
    }

    /// Unwraps a result, allowing an error only if the power is off.
    fn expect_ok<T, E: std::fmt::Display>(
        &self,
        what: &str,
        result: Result<T, E>,
    ) -> Result<T, PowerOff> {
        match result {
            Ok(done) if !self.power.is_off() => Ok(done),
            Ok(_) => Err(PowerOff),
            Err(error) => {
                assert!(self.power.is_off(), "{what}: {error}");
                Err(PowerOff)
            }
        }
    }

    async fn perform_action(&self, action: Action) -> Result<(), PowerOff> {
        let registry = &self.rig.app.registry;
        match action {
            Action::Create(id) => {
                self.known.record_possible(id, ModelState::Queued);
                let mut attributes = glimpse_data::testing::attributes("p", Visibility::Private);
                attributes.container_format = Some("bare".to_owned());
                let made = registry.create_image(id, attributes).await;
                self.record_if_acknowledged(id, ModelState::Queued, made)
            }
            Action::Upload(id, data) => {
                self.known.record_possible(id, ModelState::Active(data));
                let put = self.rig.put(id, data.bytes()).await;
                self.record_if_acknowledged(id, ModelState::Active(data), put.map_err(error_text))
            }
            Action::Refused(id) => {
                let mut qcow2 = vec![0; 5000];
                qcow2[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
                // A backing file makes the image unsafe.
                qcow2[15] = 1;
                self.expect_rejected(self.rig.put(id, Bytes::from(qcow2)).await, 415)
            }
            Action::Cut(id, data) => {
                let (sender, body) = breakable_body();
                let feeding = async {
                    drop(sender.send(data.bytes()).await);
                    drop(sender);
                };
                let (put, ()) = tokio::join!(self.rig.put(id, body), feeding);
                self.expect_rejected(put, 400)
            }
            Action::Overtaken(id, data) => {
                let (sender, body) = channel_body();
                let overtaking = async {
                    drop(sender.send(data.bytes()).await);
                    loop {
                        let view = self.expect_ok("reading", registry.read().await)?;
                        let image = view.image(id).map_err(|error| error.to_string());
                        let image = self.expect_ok("reading", image)?;
                        if image.is_some_and(|image| image.status == Status::Saving) {
                            break;
                        }
                    }
                    let deleted = self.delete(id).await;
                    drop(sender);
                    deleted
                };
                let (put, deleted) = tokio::join!(self.rig.put(id, body), overtaking);
                deleted?;
                self.expect_rejected(put, 410)
            }
            Action::Delete(id) => self.delete(id).await,
        }
    }

    async fn delete(&self, id: ImageId) -> Result<(), PowerOff> {
        self.known.record_possible(id, ModelState::Absent);
        let deleted = self.rig.app.registry.delete_image(id, None).await;
        self.record_if_acknowledged(id, ModelState::Absent, deleted)
    }

    /// Records `fact` if the call succeeded. An acknowledged change must survive any power cut.
    fn record_if_acknowledged<T, E: std::fmt::Display>(
        &self,
        id: ImageId,
        fact: ModelState,
        answer: Result<T, E>,
    ) -> Result<(), PowerOff> {
        if answer.is_ok() {
            self.known.record_certain(id, fact);
        }
        self.expect_ok("a call", answer.map(drop))
    }

    fn expect_rejected<T>(&self, answer: Result<T, ApiError>, status: u16) -> Result<(), PowerOff> {
        let Err(error) = answer else {
            panic!("what must be refused was accepted")
        };
        if error.status.as_u16() == status {
            return Ok(());
        }
        self.expect_ok("a refusal", Err(error_text(error)))
    }

    /// Checks that everything acknowledged is present, and nothing else.
    async fn check_against_model(&self) -> Result<(), PowerOff> {
        let app = &self.rig.app;
        let view = self.expect_ok("reading", app.registry.read().await)?;
        let mut live = 0;
        let mut objects = BTreeSet::new();
        let mut manifests = BTreeSet::new();
        for id in self.known.ids() {
            let image = self.expect_ok("an image", view.image(id))?;
            if let ModelState::Active(data) = self.known.reconcile(id, image.as_deref()) {
                let manifest = image.as_ref().and_then(|image| image.manifest);
                manifests.insert(ManifestName(manifest.expect("it has one").name));
                objects.insert((id.to_string(), data.size()));
                live += data.size();
                self.verify_download(id, data).await?;
            }
        }
        let uploads = self.expect_ok("uploads", view.uploads(None, 10))?;
        assert_eq!(uploads, [], "uploads that nobody ends");
        let pending = self.expect_ok("deletions", view.pending_deletes(0, 10))?;
        assert_eq!(pending, [], "deleted data that nobody removes");
        let usage = self.expect_ok("usage", view.usage("p"))?;
        assert_eq!(usage, (live, 0));
        drop(view);

        let listing = self.expect_ok("the store", self.rig.store().list().await)?;
        let listed: Vec<_> = self.expect_ok("the store", listing.try_collect().await)?;
        // A complete object of an upload that was never acknowledged stays in quarantine.
        let is_of_known_image =
            |saved: Quarantined| self.known.ids().into_iter().any(|id| id == saved.image);
        let found: BTreeSet<_> = listed
            .into_iter()
            .filter(|one| !Quarantined::from_key(&one.key).is_some_and(is_of_known_image))
            .map(|one| (one.key, one.size))
            .collect();
        assert_eq!(found, objects, "in the store, and of active images");
        // Manifests are in a real directory, which power cuts do not affect.
        let bodies = app.manifests.list(None, 1000).unwrap();
        let bodies: BTreeSet<_> = bodies.into_iter().map(|(name, _)| name).collect();
        assert_eq!(bodies, manifests, "manifests held, and of active images");
        Ok(())
    }

    /// Checks that a download, verified against the manifest, returns the uploaded data.
    async fn verify_download(&self, id: ImageId, data: Data) -> Result<(), PowerOff> {
        let got = self.rig.get(id, &[]).await.map_err(error_text);
        let got = self.expect_ok("a download", got)?;
        let body = self.expect_ok("a download", got.into_body().collect().await)?;
        assert!(body.to_bytes() == data.bytes(), "{id}: other data");
        Ok(())
    }
}

fn start(
    machine: &Machine,
    power: &Arc<Power>,
    dir: &TempDir,
    config: &Config,
) -> Result<Registry, glimpse_registry::OpenError> {
    let tables = power::registry(power, &machine.tables);
    let mut registry = glimpse_data::testing::registry_config(dir, config);
    // Use small sizes so that every run includes checkpoints and new log segments.
    registry.replication.checkpoint_bytes = 6 << 10;
    registry.replication.segment_bytes = 16 << 10;
    let tables = Tables::open_on(&tables, "tables.redb", 1 << 20, Remember::STANDARD)?;
    let seams = Seams {
        clock: Arc::new(HostClock::default()),
        seed: 1,
        disk: Arc::new(power::registry(power, &machine.log)),
        transport: Box::new(NoPeers),
    };
    Registry::start(registry, seams, tables)
}

fn error_text(error: ApiError) -> String {
    format!("{} {}", error.status, error.message)
}
