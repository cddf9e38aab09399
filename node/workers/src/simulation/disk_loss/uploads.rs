//! The client of a simulated node, and the steps that the node takes for each of its uploads.
//!
//! The clients of all nodes compete for the same few images, and each attempt has different data. An image is therefore
//! often uploaded again while the copies of a failed attempt still exist.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::CHUNK_SIZE;
use glimpse_data::{
    copies::{
        locks::lock_key, plan::plan, policy::CopyPolicy, protocol::CopyRequest, sender::PeerCopies,
    },
    pipeline::TransferError,
    stores::objects::{self, CommitFailure, CommitLeftover},
    upload::commit_outcome::{CommitOutcome, classify_rejection},
};
use glimpse_model::{
    image::{Image, Location, ManifestRef, UploadId},
    status::Status,
};
use glimpse_registry::{
    Error,
    command::UploadedData,
    testing::{attributes, image_id},
};
use glimpse_store::Write;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use super::{
    node::{CopyNode, STORE, commit_failure, manifest_name},
    state::{Attempt, Step},
};
use crate::simulation::{host::LEASE, world::pause};

/// The number of images that the clients compete for at a time.
const IMAGES: u128 = 8;
/// The number of pieces in which a client sends its data.
const PIECES: usize = 4;

/// Returns new data for an image.
pub(super) fn random_data(rng: &mut StdRng) -> Bytes {
    let mut bytes = vec![0; PIECES * rng.random_range(8..500_usize)];
    rng.fill_bytes(&mut bytes);
    bytes.into()
}

/// Returns what the registry records about `bytes` at `location`.
pub(super) fn describe_data(bytes: &[u8], location: Location) -> UploadedData {
    let size = bytes.len() as u64;
    UploadedData {
        size,
        virtual_size: None,
        checksum: String::new(),
        os_hash_algo: String::new(),
        os_hash_value: String::new(),
        manifest: ManifestRef {
            name: manifest_name(bytes),
            length: size,
            chunk_size: CHUNK_SIZE,
        },
        location,
    }
}

impl CopyNode {
    /// Uploads one image after another.
    pub(super) async fn run_client(self) {
        let _busy = Arc::clone(&self.disks.lock().busy);
        let mut rng = StdRng::seed_from_u64(self.disks.lock().rng.next_u64());
        while self.disks.lock().is_open {
            pause(&mut rng, 60).await;
            if !self.has_started() {
                continue;
            }
            let id = image_id(IMAGES * self.shared.window() + rng.random_range(1..=IMAGES));
            let image = self.registry.image_local(id).ok().flatten();
            if image.is_none() {
                // Ignore a failure, because another client may have created the image already.
                drop(self.registry.create_image(id, attributes()).await);
            }
            if image.is_none_or(|image| image.status == Status::Queued) {
                self.upload(id, &mut rng).await;
            }
        }
    }

    /// Returns true once the registry lists a node. A real node of a new cluster serves no client before that.
    fn has_started(&self) -> bool {
        let known = self.registry.read_local().cluster();
        known.is_ok_and(|known| !known.nodes.is_empty())
    }

    async fn upload(&self, id: ImageId, rng: &mut StdRng) {
        let upload = UploadId(rng.random());
        let _live = self.shared.live.begin(upload);
        let begun = self
            .registry
            .begin_upload(id, upload, STORE.to_owned(), 0, None);
        let Ok(image) = begun.await else {
            return;
        };
        tokio::select! {
            biased;
            () = self.store_and_commit(&image, upload, rng) => {}
            () = self.renew_lease(id, upload) => {}
        }
    }

    /// Renews the upload's lease forever. An upload whose lease is lost goes on until the registry rejects its commit.
    async fn renew_lease(&self, id: ImageId, upload: UploadId) {
        loop {
            sleep(LEASE / 4).await;
            drop(self.registry.extend_upload(id, upload, 0, None).await);
        }
    }

    async fn store_and_commit(&self, image: &Image, upload: UploadId, rng: &mut StdRng) {
        let id = image.id;
        // Keep the lock until the cleanup is over, which could otherwise remove a later upload's copy.
        let Ok(_lock) = lock_key(&self.locks, STORE, id).await else {
            return self.abort(id, upload, CommitLeftover::Nothing).await;
        };
        let bytes = random_data(rng);
        self.begin_attempt(id, upload.0, &bytes);
        let data = match self.store_data(image, upload.0, &bytes, rng).await {
            Ok(data) => data,
            Err(failure) => return self.abort(id, upload, failure.left).await,
        };
        self.disks
            .report_upload_step(Step::BeforeCommit, upload.0)
            .await;
        match self.commit(id, upload, &data).await {
            CommitOutcome::Applied => {
                self.disks
                    .report_upload_step(Step::Committed, upload.0)
                    .await;
                self.disks.lock().acknowledge(upload.0, &data.location);
                self.disks
                    .report_upload_step(Step::Acknowledged, upload.0)
                    .await;
            }
            CommitOutcome::Failed(_) => self.abort(id, upload, CommitLeftover::Perhaps).await,
            CommitOutcome::AbortedElsewhere(_) => {
                let node = self.registry.node();
                self.disks.lock().disk(node).abandoned.insert(id);
            }
        }
    }

    /// Tells the checks which data the upload or import with the number `writer` has.
    pub(super) fn begin_attempt(&self, image: ImageId, writer: u128, data: &Bytes) {
        let attempt = Attempt {
            image,
            data: data.clone(),
            manifest: manifest_name(data),
            sender: self.registry.node(),
            peer: None,
            is_acknowledged: false,
        };
        self.disks.lock().uploads.insert(writer, attempt);
    }

    /// Writes `bytes` to this node and to the peers that the plan needs.
    pub(super) async fn store_data(
        &self,
        image: &Image,
        upload: u128,
        bytes: &[u8],
        rng: &mut StdRng,
    ) -> Result<UploadedData, CommitFailure> {
        let size = bytes.len() as u64;
        let manifest = manifest_name(bytes);
        let request = CopyRequest {
            store: STORE.to_owned(),
            image: image.id,
            writer: upload,
            size: rng.random_bool(0.5).then_some(size),
        };
        let (mut writer, copies) = self.open(image, request).await.map_err(commit_failure)?;
        self.disks
            .report_upload_step(Step::BeforeFirstByte, upload)
            .await;
        for (index, piece) in bytes.chunks(bytes.len() / PIECES).enumerate() {
            if index == PIECES / 2 {
                self.disks.report_upload_step(Step::MidStream, upload).await;
            }
            pause(rng, 10).await;
            // Sometimes the client disconnects.
            if rng.random_bool(0.04) {
                drop(writer.abort().await);
                return Err(commit_failure(TransferError::Lost));
            }
            let piece = Bytes::copy_from_slice(piece);
            writer.write(piece).await.map_err(commit_failure)?;
        }
        let url = self.directory.finish(writer, manifest).await?;
        self.disks
            .report_upload_step(Step::LocalFinished, upload)
            .await;

        let mut data = describe_data(bytes, self.store.location(url));
        if let Some(copies) = copies {
            let location = copies.complete(&data).await;
            let left = CommitLeftover::Perhaps;
            data.location = location.map_err(|broken| CommitFailure { broken, left })?;
        }
        Ok(data)
    }

    /// Opens the object on this node, and its copies on peers if it needs any.
    async fn open(
        &self,
        image: &Image,
        request: CopyRequest,
    ) -> Result<(Box<dyn Write>, Option<PeerCopies>), TransferError> {
        let policy = CopyPolicy::default();
        let key = image.id.to_string();
        let plan = plan(&self.registry, &policy, &self.store, image, request.size).await?;
        let local = self.store.store.put(&key, request.size).await?;
        let Some((plan, clustered)) = plan.zip(self.store.elsewhere.clone()) else {
            return Ok((local, None));
        };
        let (all, copies) = PeerCopies::start(clustered, plan, request, local).await?;
        Ok((all, Some(copies)))
    }

    /// Proposes the commit until its outcome is known.
    async fn commit(&self, id: ImageId, upload: UploadId, data: &UploadedData) -> CommitOutcome {
        let registry = &self.registry;
        loop {
            match registry.finish_upload(id, upload, data.clone(), None).await {
                Ok(_) => return CommitOutcome::Applied,
                Err(Error::Rejected(rejection)) => {
                    if let Ok(view) = registry.read().await
                        && let Ok(image) = view.image(id)
                    {
                        return classify_rejection(rejection, image.as_deref(), upload, data);
                    }
                }
                Err(Error::Unavailable(_) | Error::Fault(_)) => {}
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Removes this node's object and aborts the upload. If the registry is unavailable, the reaper aborts it later.
    async fn abort(&self, id: ImageId, upload: UploadId, left: CommitLeftover) {
        if !matches!(left, CommitLeftover::Nothing) {
            let key = id.to_string();
            objects::remove_key(&self.store, &key).await.unwrap();
        }
        drop(self.registry.abort_upload(id, upload).await);
    }
}
