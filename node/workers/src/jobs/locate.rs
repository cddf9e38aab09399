//! Runs `location_import` tasks, which attach existing external data to an image without moving it.
//!
//! If the request includes a hash and `locations.do_secure_hash` is set, the image becomes active once the data matches
//! that hash. Otherwise it becomes active once the format is inspected, and any hashes are computed afterwards. The hashes
//! are computed while the data is read to build its manifest (`node/data/src/manifests/pass.rs`), and a concurrent
//! download shares that read.

use glimpse_base::concurrency::jobs::{Kind, Turn};
use glimpse_data::manifests::{
    ManifestError, external, get_or_build_uncached, inspection::inspect_location,
};
use glimpse_model::{image::Location, status::Status};
use glimpse_registry::{
    command::ImageData,
    task::{Step, Task},
};

use super::{ImportJob, JobFailure, job_failure};

/// Limits how many snapshots in Ceph are hashed at once. Each keeps two CPUs busy for as long as its virtual size
/// takes, although nobody waits for the result. `import.max_jobs` bounds the queue.
const SNAPSHOT_HASH: Kind = Kind::new("snapshot hash", 2, usize::MAX);

impl ImportJob {
    /// Runs a whole location import. After a crash, the state of the image determines where the job resumes.
    pub(super) async fn import_location(
        &self,
        task: &Task,
        location: &Location,
        hash: Option<&(String, String)>,
    ) -> Result<(), JobFailure> {
        let hashes = self.services.config.locations.do_secure_hash;
        if self.image()?.locations.is_empty() {
            let status = if hashes && hash.is_some() {
                Status::Importing
            } else {
                Status::Active
            };
            self.add_location(task, location, hash, status).await?;
        }
        let message = if hashes {
            let _turn = self.wait_for_turn_if_snapshot(location).await?;
            self.compute_hashes().await?
        } else {
            ""
        };
        self.commit_import(message).await
    }

    /// Waits for a permit to hash the image if it is in Ceph and already active, as the snapshot of a server is. The job
    /// gives up its place in `locations.concurrency` first, so that later snapshots become active at once. A download
    /// does not wait for the permit: it starts the read itself, and the job then finds the result.
    async fn wait_for_turn_if_snapshot(
        &self,
        location: &Location,
    ) -> Result<Option<Turn>, JobFailure> {
        let image = self.image()?;
        if !location.url.starts_with("rbd://") || image.status == Status::Importing {
            return Ok(None);
        }

        let jobs = &self.services.data.workers.imports;
        if let Some(job) = jobs.running.lock().get_mut(&self.id) {
            job.is_hashing_snapshot = true;
        }
        jobs.wake.notify_one();

        // The task does the work itself, so it joins no other job.
        let job = self
            .services
            .job_on(&image, SNAPSHOT_HASH, image.id.to_string());
        let added = self.services.data.jobs.join_or_add(job, (), |_, _| false);
        let ((), turn) = added.map_err(job_failure)?;
        if let Some(turn) = &turn {
            self.unless_cancelled(turn.acquire()).await?;
        }
        Ok(turn)
    }

    /// Adds the location to the image, with the current size of the data.
    async fn add_location(
        &self,
        task: &Task,
        location: &Location,
        hash: Option<&(String, String)>,
        status: Status,
    ) -> Result<(), JobFailure> {
        let invalid = || job_failure("Invalid location");
        let store = self.require_store(&location.store).map_err(|_| invalid())?;
        let size = external::size_at(&self.services, store, &location.url)
            .await
            .ok_or_else(invalid)?;

        // The data of an image that stays `importing` is inspected while it is hashed.
        let config = &self.services.config;
        if status == Status::Active {
            let image = self.image()?;
            inspect_location(config, &image, store.store.as_ref(), &location.url, size)
                .await
                .map_err(job_failure)?;
        }

        let (algorithm, os_hash_value) = hash.cloned().unzip();
        // An algorithm without a value tells clients that the hash is still being computed.
        let configured = config.api.hashing_algorithm.as_str().to_owned();
        let os_hash_algo = algorithm.or(config.locations.do_secure_hash.then_some(configured));
        let data = Box::new(ImageData {
            status,
            size: Some(size),
            checksum: None,
            os_hash_algo,
            os_hash_value,
            locations: vec![location.clone().added_by_client()],
            manifest: None,
        });

        let allowed = self.quota_limits(task).await?;
        let quota = allowed.bytes;
        let step = Step::Located { data, quota };
        self.record_step_within_quota(allowed.bounds, step).await?;
        Ok(())
    }

    /// Reads the data to compute its hashes, with retries, and returns the task's final message. If hashing fails, an
    /// active image stays active and the message gives the reason; an image that is still importing fails the task.
    async fn compute_hashes(&self) -> Result<&'static str, JobFailure> {
        let mut tries = self.services.config.locations.http_retries;
        loop {
            let image = self.image()?;
            let Err(error) = get_or_build_uncached(&self.services, &image).await else {
                return Ok("");
            };
            if let ManifestError::Refused(refused) = &error {
                return Err(job_failure(refused));
            }
            let differs = matches!(error, ManifestError::Differs);
            if differs || tries == 0 {
                tracing::warn!(image.id = %self.image, %error, "cannot compute the hashes of the data at a location");
                let text = if differs {
                    "The data at the location does not match the expected hash."
                } else {
                    "The data at the location could not be read."
                };
                return if image.status == Status::Importing {
                    Err(job_failure(text))
                } else {
                    Ok(text)
                };
            }
            tries -= 1;
            // Wait for `cache.manifest_retry_delay`, because the manifest builder would not try again sooner.
            tokio::time::sleep(self.services.config.cache.manifest_retry_delay).await;
        }
    }
}
