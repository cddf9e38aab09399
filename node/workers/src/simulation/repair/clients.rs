//! Simulated clients that add images to a node by upload and by import. Both are deliberately slow, so that the workers
//! encounter them in progress.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ManifestBuilder};
use glimpse_registry::{
    Error, Registry,
    command::UploadedData,
    image::{Attributes, ImageId, ManifestRef, UploadId},
    task::{NewTask, Plan, Source, Step, Task, TaskId, TaskKind},
    testing::attributes,
};
use rand::{Rng as _, RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::{
    saboteur::{Divergence, OWNERS, any_id},
    sim_storage::{Disk, Estate, SERVER, Truth},
    time_limits::{IMAGES, LARGEST},
};
use crate::{
    copies::storage_context::Holdings,
    simulation::{
        host::LEASE,
        world::{Shared, pause},
    },
};

/// The simulated clients of one node.
#[derive(Clone)]
pub(super) struct Clients {
    pub(super) shared: Arc<Shared>,
    pub(super) estate: Estate,
    pub(super) holdings: Arc<Holdings>,
}

impl Clients {
    fn registry(&self) -> &Registry {
        &self.holdings.registry
    }

    /// Creates images one at a time, and uploads or imports their data.
    pub(super) async fn run(self) {
        let mut rng = self.estate.own_rng();
        while self.shared.is_open() && self.estate.lock().truths.len() < IMAGES as usize {
            let (id, (owner, store)) = (any_id(&mut rng), *OWNERS.choose(&mut rng).unwrap());
            let attributes = Attributes {
                owner: Some(owner.to_owned()),
                ..attributes()
            };
            if self.registry().create_image(id, attributes).await.is_ok() {
                self.estate.lock().truths.insert(id, any_truth(&mut rng));
                match rng.random_bool(0.1) {
                    true => self.order_import(id, store).await,
                    false => self.upload(id, store, &mut rng).await,
                }
            }
            pause(&mut rng, 500).await;
        }
    }

    async fn upload(&self, id: ImageId, store: &str, rng: &mut StdRng) {
        let (registry, upload) = (self.registry(), UploadId(rng.random()));
        let _live = self.shared.live.begin(upload);
        let begun = registry.begin_upload(id, upload, store.to_owned(), 0, None);
        if begun.await.is_err() {
            return;
        }
        let mut was_discarded = false;
        if store == SERVER {
            let attempt = self.estate.lock().attempt(id);
            pause(rng, 100).await;
            for _ in 0..if rng.random_bool(0.25) { 5 } else { 0 } {
                sleep(LEASE / 4).await;
                drop(registry.extend_upload(id, upload, 0, None).await);
            }
            let mut state = self.estate.lock();
            if rng.random_bool(0.15) {
                return state.diverges(Divergence::Unfinished, Some(id));
            }
            was_discarded = !state.attempts.remove(&attempt);
        }
        let uploaded = self.put(id, store);
        if rng.random_bool(0.05) {
            let mut state = self.estate.lock();
            return state.diverges(Divergence::HalfUploaded, Some(id));
        }
        let finished = registry.finish_upload(id, upload, uploaded, None).await;
        assert!(
            !was_discarded || finished.is_err(),
            "the parts of {id} were discarded while its upload went on"
        );
    }

    fn put(&self, id: ImageId, store: &str) -> UploadedData {
        let (disk, mut state) = (Disk::of(store, self.registry().node()), self.estate.lock());
        let truth = &state.truths[&id];
        let (data, name) = (truth.data.clone(), truth.manifest.encode().0.0);
        let (size, url) = (data.len() as u64, state.url(disk, &id.to_string()));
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
            location: self.holdings.stores.get(store).unwrap().location(url),
        }
    }

    async fn order_import(&self, id: ImageId, store: &str) {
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
        let mut rng = self.estate.own_rng();
        loop {
            pause(&mut rng, 200).await;
            let open = self.registry().read_local().open_tasks();
            if let Some(task) = open.unwrap_or_default().choose(&mut rng)
                && let Ok(task) = self.registry().claim_task(task.id).await
                && let Err(Error::Rejected(_)) = self.carry_out(&task).await
            {
                let end = self.registry().end_task(task.id, false, String::new());
                drop(end.await);
            }
        }
    }

    /// Runs one import, leaving its object unrecorded for longer than the orphan grace period.
    async fn carry_out(&self, task: &Task) -> Result<(), Error> {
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

fn any_truth(rng: &mut StdRng) -> Truth {
    let size = match rng.random_bool(0.3) {
        true => LARGEST,
        false => rng.random_range(2..2000),
    };
    let mut data = vec![0; size];
    rng.fill_bytes(&mut data[..size.min(16)]);
    rng.fill_bytes(&mut data[size.saturating_sub(16)..]);
    let mut builder = ManifestBuilder::new();
    builder.update(&data);
    Truth {
        data: Bytes::from(data),
        manifest: builder.finish(),
        was_hit: false,
        may_be_lost: false,
    }
}
