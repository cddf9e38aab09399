//! Simulated clients that add images to a node by upload and by import. Both are deliberately slow, so that the workers
//! encounter them in progress.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ManifestBuilder};
use glimpse_model::{
    image::{Attributes, ManifestRef, UploadId},
    import::TaskId,
};
use glimpse_registry::{
    Error, Registry,
    command::UploadedData,
    task::{NewTask, Plan, Source, Step, Task, TaskKind},
    testing::attributes,
};
use rand::{Rng as _, RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::{
    saboteur::{Inconsistency, OWNERS, any_id},
    sim_storage::{Disk, GroundTruth, SERVER, SimStorage},
    time_limits::{MAX_IMAGE_BYTES, MAX_IMAGES},
};
use crate::{
    copies::storage_context::StorageContext,
    simulation::{
        host::LEASE,
        world::{Shared, pause},
    },
};

/// The simulated clients of one node.
#[derive(Clone)]
pub(super) struct Clients {
    pub(super) shared: Arc<Shared>,
    pub(super) sim_storage: SimStorage,
    pub(super) storage: Arc<StorageContext>,
}

impl Clients {
    fn registry(&self) -> &Registry {
        &self.storage.registry
    }

    /// Creates images one at a time, and uploads or imports their data.
    pub(super) async fn run(self) {
        let mut rng = self.sim_storage.fork_rng();
        while self.shared.is_open()
            && self.sim_storage.lock().ground_truth.len() < MAX_IMAGES as usize
        {
            let id = any_id(&mut rng);
            let (owner, store) = *OWNERS.choose(&mut rng).unwrap();
            let attributes = Attributes {
                owner: Some(owner.to_owned()),
                ..attributes()
            };
            if self.registry().create_image(id, attributes).await.is_ok() {
                self.sim_storage
                    .lock()
                    .ground_truth
                    .insert(id, random_content(&mut rng));
                if rng.random_bool(0.1) {
                    self.request_import(id, store).await
                } else {
                    self.upload(id, store, &mut rng).await
                }
            }
            pause(&mut rng, 500).await;
        }
    }

    async fn upload(&self, id: ImageId, store: &str, rng: &mut StdRng) {
        let registry = self.registry();
        let upload = UploadId(rng.random());
        let _live = self.shared.live.begin(upload);
        let begun = registry.begin_upload(id, upload, store.to_owned(), 0, None);
        if begun.await.is_err() {
            return;
        }
        let mut was_discarded = false;
        if store == SERVER {
            let attempt = self.sim_storage.lock().start_upload_attempt(id);
            pause(rng, 100).await;
            for _ in 0..if rng.random_bool(0.25) { 5 } else { 0 } {
                sleep(LEASE / 4).await;
                drop(registry.extend_upload(id, upload, 0, None).await);
            }
            let mut state = self.sim_storage.lock();
            if rng.random_bool(0.15) {
                return state.record_inconsistency(Inconsistency::Unfinished, Some(id));
            }
            was_discarded = !state.attempts.remove(&attempt);
        }
        let uploaded = self.put(id, store);
        if rng.random_bool(0.05) {
            let mut state = self.sim_storage.lock();
            return state.record_inconsistency(Inconsistency::HalfUploaded, Some(id));
        }
        let finished = registry.finish_upload(id, upload, uploaded, None).await;
        assert!(
            !was_discarded || finished.is_err(),
            "the parts of {id} were discarded while its upload went on"
        );
    }

    fn put(&self, id: ImageId, store: &str) -> UploadedData {
        let disk = Disk::for_store(store, self.registry().node());
        let mut state = self.sim_storage.lock();
        let truth = &state.ground_truth[&id];
        let (data, name) = (truth.data.clone(), truth.manifest.encode().0.0);
        let size = data.len() as u64;
        let url = state.url(disk, &id.to_string());
        if !state.objects.contains_key(&(id, disk)) {
            state.put(id, disk, data);
        }
        UploadedData {
            size,
            virtual_size: None,
            checksum: String::new(),
            os_hash_algo: String::new(),
            os_hash_value: String::new(),
            manifest: ManifestRef {
                name,
                length: size,
                chunk_size: CHUNK_SIZE,
            },
            location: self.storage.stores.get(store).unwrap().location(url),
        }
    }

    async fn request_import(&self, id: ImageId, store: &str) {
        let task = NewTask {
            kind: TaskKind::ApiImageImport,
            owner: None,
            user: None,
            request: None,
            input: "{}".to_owned(),
            plan: Plan {
                source: Source::Web { uri: String::new() },
                stores: vec![store.to_owned()],
                must_succeed: true,
                inject: false,
                keep: u64::MAX,
            },
        };
        let registry = self.registry();
        let begun = registry.begin_task(TaskId(id.0), id, task, None, LEASE, u64::MAX);
        drop(begun.await);
    }

    /// Runs import tasks, including those that another process started.
    pub(super) async fn import(self) {
        let mut rng = self.sim_storage.fork_rng();
        loop {
            pause(&mut rng, 200).await;
            let open = self.registry().read_local().open_tasks();
            if let Some(task) = open.unwrap_or_default().choose(&mut rng)
                && let Ok(task) = self.registry().claim_task(task.id).await
                && let Err(Error::Rejected(_)) = self.run_import(&task).await
            {
                let end = self.registry().end_task(task.id, false, String::new());
                drop(end.await);
            }
        }
    }

    /// Runs one import, leaving its object unrecorded for longer than the orphan grace period.
    async fn run_import(&self, task: &Task) -> Result<(), Error> {
        let registry = self.registry();
        if task.run.done.is_empty() {
            let data = Box::new(self.put(task.image, &task.made.plan.stores[0]));
            for _ in 0..4 {
                sleep(LEASE / 3).await;
                let message = String::new();
                registry
                    .step_task(task.id, Step::Progress { message })
                    .await?;
            }
            registry.step_task(task.id, Step::Stored { data }).await?;
        }
        registry.end_task(task.id, true, String::new()).await?;
        Ok(())
    }
}

fn random_content(rng: &mut StdRng) -> GroundTruth {
    let size = if rng.random_bool(0.3) {
        MAX_IMAGE_BYTES
    } else {
        rng.random_range(2..2000)
    };
    let mut data = vec![0; size];
    rng.fill_bytes(&mut data[..size.min(16)]);
    rng.fill_bytes(&mut data[size.saturating_sub(16)..]);
    let mut builder = ManifestBuilder::new();
    builder.update(&data);
    GroundTruth {
        data: Bytes::from(data),
        manifest: builder.finish(),
        was_damaged: false,
        may_be_lost: false,
    }
}
