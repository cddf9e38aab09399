//! Simulates uploads to a store that all nodes share, and downloads which check that every active image has its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_data::upload::commit_outcome::{CommitOutcome, classify_rejection};
use glimpse_model::{image::UploadId, status::Status};
use glimpse_registry::{
    Error, Registry,
    command::{Command, UploadedData},
    testing::{attributes, finish, image_id},
};
use parking_lot::Mutex;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::world::{Shared, pause};

/// The name of the store.
const STORE: &str = "local";
/// The first image number used for these uploads.
pub(super) const FIRST_UPLOAD_IMAGE: u128 = 1 << 64;

/// The objects in the shared store, by key. An object's size stands in for its content.
#[derive(Default)]
pub(super) struct Objects(Mutex<BTreeMap<ImageId, u64>>, AtomicU64);

impl Objects {
    /// Stores an object unless the key is taken. Returns true if it was stored.
    async fn put(&self, id: ImageId, size: u64) -> bool {
        tokio::time::sleep(Duration::from_millis(3)).await;
        let mut objects = self.0.lock();
        let is_new = !objects.contains_key(&id);
        objects.entry(id).or_insert(size);
        is_new
    }

    pub(super) async fn remove(&self, id: ImageId) {
        // Every eighth delete takes longer than any lease.
        let number = self.1.fetch_add(1, Ordering::Relaxed);
        let takes = if number % 8 == 7 { 1500 } else { 10 };
        tokio::time::sleep(Duration::from_millis(takes)).await;
        self.0.lock().remove(&id);
    }

    pub(super) fn get(&self, id: ImageId) -> Option<u64> {
        self.0.lock().get(&id).copied()
    }

    pub(super) fn all(&self) -> BTreeMap<ImageId, u64> {
        self.0.lock().clone()
    }
}

/// The uploads that a client is still working on.
#[derive(Default)]
pub(super) struct LiveUploads(Mutex<BTreeSet<UploadId>>);

/// Marks an upload as in progress until dropped.
pub(super) struct LiveUploadGuard(Arc<LiveUploads>, UploadId);

impl LiveUploads {
    pub(super) fn begin(self: &Arc<Self>, upload: UploadId) -> LiveUploadGuard {
        self.0.lock().insert(upload);
        LiveUploadGuard(Arc::clone(self), upload)
    }

    pub(super) fn has(&self, upload: UploadId) -> bool {
        self.0.lock().contains(&upload)
    }
}

impl Drop for LiveUploadGuard {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// A client that uploads, deletes and downloads images through one node.
pub(super) struct Uploader {
    registry: Registry,
    shared: Arc<Shared>,
    rng: StdRng,
}

impl Uploader {
    pub(super) fn new(registry: Registry, shared: Arc<Shared>, rng: &mut StdRng) -> Self {
        Self {
            registry,
            shared,
            rng: StdRng::seed_from_u64(rng.next_u64()),
        }
    }

    pub(super) async fn run(mut self) {
        while self.shared.is_open() {
            pause(&mut self.rng, 150).await;
            let number =
                FIRST_UPLOAD_IMAGE + 2 * self.shared.window() + self.rng.random_range(0..2);
            let id = image_id(number);
            match self.rng.random_range(0..10) {
                0..5 => self.upload(number).await,
                5 | 6 => drop(self.registry.delete_image(id, None).await),
                _ => self.download(id).await,
            }
        }
    }

    async fn upload(&mut self, number: u128) {
        let id = image_id(number);
        let registry = &self.registry;
        // Ignore a failure, because another client may have created the image already.
        drop(registry.create_image(id, attributes()).await);
        let upload = UploadId(self.rng.random());
        let size = self.rng.random_range(1..1 << 40);
        let begun = registry.begin_upload(id, upload, STORE.to_owned(), 0, None);
        let _live = self.shared.live.begin(upload);
        if begun.await.is_err() {
            return;
        }
        // Some uploads are slow enough for their lease to expire.
        let most = *[200, 200, 200, 1500].choose(&mut self.rng).unwrap();
        pause(&mut self.rng, most).await;
        if registry.extend_upload(id, upload, 0, None).await.is_err() {
            return;
        }
        // An earlier upload left an object behind. It can be removed, because the key belongs to the current upload.
        if !self.shared.objects.put(id, size).await {
            self.shared.objects.remove(id).await;
            drop(registry.abort_upload(id, upload).await);
            return;
        }
        let command = finish(number, upload.0, size, None);
        let Command::FinishUpload { data, .. } = &command else {
            return;
        };
        let data: UploadedData = data.clone();
        while let Err(Error::Rejected(rejection)) = registry.propose(command.clone()).await {
            let Ok(view) = registry.read().await else {
                continue;
            };
            let image = view.image(id).unwrap();
            match classify_rejection(rejection, image.as_deref(), upload, &data) {
                CommitOutcome::Applied | CommitOutcome::AbortedElsewhere(_) => {}
                CommitOutcome::Failed(_) => {
                    self.shared.objects.remove(id).await;
                    drop(registry.abort_upload(id, upload).await);
                }
            }
            return;
        }
    }

    async fn download(&self, id: ImageId) {
        for _ in 0..2 {
            let Ok(view) = self.registry.read().await else {
                return;
            };
            let image = view.image(id).unwrap();
            let Some(image) = image.filter(|image| image.status == Status::Active) else {
                return;
            };
            if self.shared.objects.get(id) == image.size {
                return;
            }
            // The data is missing, but the image may have been deleted since it was read, so read it once more.
        }
        panic!("image {id} is active and its data is gone");
    }
}
