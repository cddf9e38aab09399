//! Downloads the data of an import from an external source.
//!
//! The data normally goes to staging. If it needs no processing and has only one target store, it goes directly to that
//! store.

use std::sync::{Arc, atomic::Ordering};

use futures_util::{StreamExt, stream};
use glimpse_auth::quotas::OwnerQuota;
use glimpse_data::{
    imports::INTERNAL_SOURCE,
    inspection,
    pipeline::{QuotaReservation, Received, TransferError},
};
use glimpse_format::Inspector;
use glimpse_http::outbound::{Fetch, FetchError};
use glimpse_model::{image::Image, import::Staged};
use glimpse_protocol::checksum::Checksum;
use glimpse_registry::{
    Registry,
    command::UploadedData,
    outcome::{CountedThing, Rejection},
    task::{ImageChange, Step, Task},
};
use serde_json::Value;

use super::{
    ImportJob, JobFailure,
    checksums::{BodyDigests, compare, mark_as_verified, requested_checksums},
    decompress::{self, Body, Codec, Content},
    job_failure,
    plugins::{must_not_be_compressed, reject_compressed_or_archived},
    put::{WriteSpec, staging_error_to_job_failure, transfer_error_to_job_failure},
    work::{expected_image_signature, staged_file_key},
};

/// What is known about the data before it is fetched.
pub(super) struct ExpectedData {
    /// Expected size in bytes.
    pub(super) size: Option<u64>,
    /// The digests that the data must match.
    pub(super) checksums: Vec<Checksum>,
    /// Changes to apply to the image once the data is staged.
    pub(super) change: ImageChange,
}

impl ExpectedData {
    /// Returns what the task's request expects of data that is staged together with `change`.
    pub(super) fn from_request(task: &Task, mut change: ImageChange) -> Self {
        let checksums = requested_checksums(task);
        mark_as_verified(&checksums, &mut change);
        Self {
            size: None,
            checksums,
            change,
        }
    }
}

/// Checks that incoming data, counted once per target store, fits in the owner's remaining quota. Nothing is reserved
/// during the transfer; the reservation is made once the size is known.
pub(super) struct QuotaCheck<'a> {
    registry: &'a Registry,
    owner: Option<String>,
    /// Bytes of quota that the task has already reserved for the staged data that the incoming data replaces.
    reserved: u64,
    limits: OwnerQuota,
    stores: u64,
}

impl<'a> QuotaCheck<'a> {
    pub(super) fn new(job: &'a ImportJob, task: &Task, allowed: OwnerQuota) -> Self {
        Self {
            registry: &job.services.registry,
            owner: task.run.owner.clone(),
            reserved: task.run.reserved,
            limits: allowed,
            stores: task.remaining().count() as u64,
        }
    }

    /// Returns the size above which data exceeds a quota, even if its owner has nothing else.
    pub(super) fn max_size(&self) -> u64 {
        if self.owner.is_none() {
            return u64::MAX;
        }
        let stored = self
            .limits
            .bytes
            .map_or(u64::MAX, |limit| limit / self.stores.max(1));
        stored.min(self.limits.bounds.staged.unwrap_or(u64::MAX))
    }
}

impl QuotaReservation for QuotaCheck<'_> {
    async fn reserve(&self, total: u64) -> Result<(), TransferError> {
        let Some(owner) = &self.owner else {
            return Ok(());
        };
        let has = self.registry.read_local().usage_counters(owner)?;
        let used = has.used().saturating_sub(self.reserved);
        let requested = total.saturating_mul(self.stores);
        let staged = has.staged.saturating_add(total);
        let over = |limit: &u64| used.saturating_add(requested) > *limit;
        if let Some(limit) = self.limits.bytes.filter(over) {
            let refused = Rejection::StorageQuota {
                used,
                requested,
                limit,
            };
            return Err(TransferError::Registry(refused.into()));
        }
        if let Some(limit) = self.limits.bounds.staged.filter(|limit| staged > *limit) {
            let refused = Rejection::CountQuota {
                what: CountedThing::StagedByte,
                attempted: staged,
                limit,
            };
            return Err(TransferError::Registry(refused.into()));
        }
        Ok(())
    }
}

impl ImportJob {
    /// Runs a `web-download` directly into `store` and records that the store has the data. The data is hashed,
    /// inspected and checked against the signature as it streams.
    pub(super) async fn download_into_store(
        &self,
        store: &str,
        task: &Task,
        uri: &str,
    ) -> Result<Task, JobFailure> {
        let allowed = self.quota_limits(task).await?;
        let quota = QuotaCheck::new(self, task, allowed);
        let mut fetch = self.open_download(task, uri).await?;
        let data = loop {
            match self
                .write_download_to_store(store, task, &mut fetch, &quota)
                .await
            {
                Ok(data) => break Box::new(data),
                Err(failure) => {
                    self.restart_download_if_possible(&mut fetch, failure)
                        .await?
                }
            }
        };
        let sized = Step::Sized {
            size: data.size,
            quota: allowed.bytes,
        };
        self.record_step_within_quota(allowed.bounds, sized).await?;
        self.record_step(Step::Stored { data }).await
    }

    async fn write_download_to_store(
        &self,
        store: &str,
        task: &Task,
        fetch: &mut Fetch,
        quota: &QuotaCheck<'_>,
    ) -> Result<UploadedData, JobFailure> {
        let config = &self.services.config;
        let to = self.require_store(store)?;
        let signature = expected_image_signature(task)?;
        let image = self.image()?;
        let (mut body, size) = self.decode_body(fetch, None)?;
        if must_not_be_compressed(&image, size) {
            let (content, whole) = self
                .unless_cancelled(Content::classify_body(body))
                .await??;
            reject_compressed_or_archived(content)?;
            body = whole;
        }
        let spec = WriteSpec {
            to,
            key: &self.image.to_string(),
            size,
            staged_file: None,
            max_size: self.services.image_size_cap(),
            // The download has its own timeouts, so use its overall timeout here and not the idle timeout of uploads.
            idle_timeout: config.outbound.initial_timeout(),
            inspector: inspection::inspector(&image, config),
            algorithm: Some(config.api.hashing_algorithm),
            signature: signature.as_ref(),
        };
        let put = self.write_object(spec, body, quota, |_| Ok(()));
        put.await.map_err(transfer_error_to_job_failure)
    }

    pub(super) async fn open_download(&self, task: &Task, uri: &str) -> Result<Fetch, JobFailure> {
        let input: Value = serde_json::from_str(&task.made.input).unwrap_or_default();
        let outbound = if input[INTERNAL_SOURCE] == true {
            self.services.internal_outbound()
        } else {
            Arc::clone(&self.services.outbound)
        };
        let cap = self.services.image_size_cap();
        self.await_fetch_unless_cancelled(outbound.download(uri, cap))
            .await
    }

    /// Restarts the download from the first byte if it broke off and could not be resumed. Otherwise returns `failure`.
    async fn restart_download_if_possible(
        &self,
        fetch: &mut Fetch,
        failure: JobFailure,
    ) -> Result<(), JobFailure> {
        if !matches!(failure, JobFailure::Failed(_)) || !fetch.can_restart() {
            return Err(failure);
        }
        self.job_bytes.store(0, Ordering::Relaxed);
        self.await_fetch_unless_cancelled(fetch.restart()).await
    }

    /// Waits for a possibly slow response from the source, unless the job is cancelled first. Logs the cause of a
    /// failure.
    pub(super) async fn await_fetch_unless_cancelled<T>(
        &self,
        response: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, JobFailure> {
        let response = self.unless_cancelled(response).await?;
        response
            .inspect_err(|error| self.log_fetch_error(error))
            .map_err(job_failure)
    }

    fn log_fetch_error(&self, error: &FetchError) {
        tracing::info!(task.id = %self.id, image.id = %self.image, cause = error.cause(), "a fetch failed");
    }

    /// Writes the fetched data to staging and records it in the task. An interrupted transfer is resumed, but after the
    /// process is killed the download starts over.
    pub(super) async fn stage_download(
        &self,
        task: &Task,
        mut fetch: Fetch,
        expected: ExpectedData,
    ) -> Result<(Task, Staged), JobFailure> {
        let allowed = self.quota_limits(task).await?;
        let quota = QuotaCheck::new(self, task, allowed);
        let data = loop {
            match self
                .write_download_to_staging(&mut fetch, &expected, &quota)
                .await
            {
                Ok(data) => break data,
                Err(failure) => {
                    self.restart_download_if_possible(&mut fetch, failure)
                        .await?
                }
            }
        };
        let staged = Staged {
            node: self.services.registry.node(),
            location: data.location,
            manifest: data.manifest,
        };
        let step = Step::Staged {
            staged: Some(staged.clone()),
            plugins: 0,
            change: expected.change,
            quota: allowed.bytes,
        };
        let task = self.record_step_within_quota(allowed.bounds, step).await?;
        Ok((task, staged))
    }

    async fn write_download_to_staging(
        &self,
        fetch: &mut Fetch,
        expected: &ExpectedData,
        quota: &QuotaCheck<'_>,
    ) -> Result<UploadedData, JobFailure> {
        let config = &self.services.config;
        // The write computes the first algorithm's digest, so only the others need hashers of their own.
        let checksums = &expected.checksums;
        let algorithm = checksums.first().map(|first| first.algorithm);
        let decoded = BodyDigests::new(
            checksums
                .iter()
                .filter(|checksum| Some(checksum.algorithm) != algorithm),
        );
        // A server may label a `.gz` file as gzip-encoded. Its published checksum is then that of the encoded bytes.
        let encoded = BodyDigests::new(checksums);
        let (body, size) = self.decode_body(fetch, Some(&encoded))?;
        let body = decoded.compute(body)?;

        let spec = WriteSpec {
            to: &self.services.staging.named,
            key: &staged_file_key(self.image, 0),
            size: expected.size.or(size),
            staged_file: None,
            max_size: self.services.image_size_cap(),
            // The download has its own timeouts, so use its overall timeout here and not the idle timeout of uploads.
            idle_timeout: config.outbound.initial_timeout(),
            // The format and the signature are checked later, when the data is written to the stores.
            inspector: Inspector::idle(),
            algorithm: algorithm.or(self.algorithm_for_staging(&*self.image()?)),
            signature: None,
        };
        let put = self.write_object(spec, body, quota, |received: &Received| {
            for checksum in checksums {
                let found = decoded.get(checksum.algorithm);
                let found = found.unwrap_or(received.digests.hash.as_str());
                compare(checksum, found, encoded.get(checksum.algorithm))?;
            }
            Ok(())
        });
        put.await.map_err(staging_error_to_job_failure)
    }

    /// Returns the fetched data without its content codings, and its size if that is known. If it has a coding,
    /// `encoded` receives the digests of the encoded bytes before the body ends.
    fn decode_body<'a>(
        &'a self,
        fetch: &'a mut Fetch,
        encoded: Option<&'a BodyDigests>,
    ) -> Result<(Body<'a>, Option<u64>), JobFailure> {
        let codecs = content_encoding_codecs(&*self.image()?, fetch.content_encoding())?;
        let size = fetch.head().size;
        self.expected_bytes
            .store(size.unwrap_or(0), Ordering::Relaxed);
        let pieces = stream::try_unfold(fetch, move |fetch| async move {
            let next = Fetch::next(&mut *fetch).await;
            let next = next.inspect_err(|error| self.log_fetch_error(error));
            Ok::<_, JobFailure>(next.map_err(job_failure)?.map(|bytes| {
                self.add_transferred_bytes(bytes.len());
                (bytes, fetch)
            }))
        });
        let mut body: Body<'a> = pieces.boxed();
        if let Some(digests) = encoded
            && !codecs.is_empty()
        {
            body = digests.compute(body)?;
        }

        let max_ratio = self.services.config.import.decompression.max_ratio;
        let body = decompress::decode_content_encoding(body, &codecs, max_ratio);
        let size = if codecs.is_empty() { size } else { None };
        Ok((body, size))
    }
}

/// Returns the codecs needed to undo a response's `Content-Encoding`. Some servers declare `.gz` files as gzip-encoded,
/// so gzip is not undone for images that are normally used as `.gz` files: ramdisks, container images and appliances.
fn content_encoding_codecs(
    image: &Image,
    content_encoding: &str,
) -> Result<Vec<Codec>, JobFailure> {
    let container = image.attributes.container_format.as_deref();
    if container == Some("compressed") {
        return Ok(Vec::new());
    }
    let mut codecs = Codec::from_content_encoding(content_encoding)?;
    let keeps_gzip = matches!(container, Some("ari" | "docker" | "ova"))
        || image.attributes.disk_format.as_deref() == Some("ari");
    if keeps_gzip && codecs == [Codec::Gzip] {
        codecs.clear();
    }
    Ok(codecs)
}
