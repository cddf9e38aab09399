//! Writes an image's data to one store, reading it from staging or from another store that has the image.

use std::{ops::Range, sync::Arc};

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use glimpse_auth::signatures::Signature;
use glimpse_base::sparse;
use glimpse_cache::{CHUNK_SIZE, ChunkRef, Manifest};
use glimpse_data::{
    inspection,
    manifests::{get_or_build_uncached, recorded_length},
    pipeline::{PreReservedQuota, Received, TransferError},
    stores::locations::Locations,
};
use glimpse_format::Inspector;
use glimpse_model::{
    image::{Image, ManifestRef},
    import::Staged,
};
use glimpse_registry::command::UploadedData;
use glimpse_store::{Pieces, Store, buffer::BLOCK};

use super::{ImportJob, JobFailure, job_failure, put::WriteSpec};

/// The shortest run of zeros that is worth another request to skip it.
const MIN_SKIPPED_BYTES: u64 = 4 << 20;

/// Where the data is read from.
pub(super) enum DataOrigin {
    /// The staging area.
    Staged(Arc<Image>, Staged),
    /// The stores that already hold the image's data.
    Image(Arc<Image>),
}

impl ImportJob {
    /// Writes the data durably to `store` and describes the new object, without adding it to the image yet.
    ///
    /// The image's hashes are computed only for the first store that an import writes to. If they are already known
    /// (`hashed`) or an earlier step computes them, the data is verified against the manifest alone.
    pub(super) async fn write_to_store(
        &self,
        store: &str,
        origin: &DataOrigin,
        hashed: bool,
        signature: Option<&Arc<Signature>>,
    ) -> Result<UploadedData, JobFailure> {
        let (sources, size, expected) = match origin {
            DataOrigin::Staged(_, staged) => {
                let staging = Arc::clone(&self.services.staging.named.store);
                let source = (staging, staged.location.url.clone());
                (vec![source], staged.manifest.length, Some(staged.manifest))
            }
            DataOrigin::Image(image) => {
                // Try the copy in the default store first.
                let prefer = [self.services.stores.default.clone()];
                let locations = Locations::of(image, &self.services.stores, &prefer);
                let sources = locations
                    .iter()
                    .map(|source| (Arc::clone(&source.store), source.url.clone()))
                    .collect();
                (sources, recorded_length(image).unwrap_or(0), image.manifest)
            }
        };

        let early = self.early_hashes.lock().clone();
        let early = early.filter(|early| {
            !hashed && expected.is_some_and(|expected| expected.name == early.manifest)
        });
        let algorithm =
            (!hashed && early.is_none()).then_some(self.services.config.api.hashing_algorithm);
        let zero_runs = self.find_zero_runs(origin).await;

        let mut failure = job_failure("no store configured on this node has the data");
        let to = self.require_store(store)?;
        let config = &self.services.config;
        for (source, url) in &sources {
            let spec = WriteSpec {
                to,
                key: &self.image.to_string(),
                size: Some(size),
                staged_file: match origin {
                    DataOrigin::Staged(_, staged) => Some(self.staged_path(staged)),
                    DataOrigin::Image(_) => None,
                },
                max_size: config.limits.max_image_size().max(size),
                idle_timeout: config.limits.upload_idle_timeout,
                inspector: match origin {
                    DataOrigin::Staged(image, _) => inspection::inspector(image, config),
                    // The data was inspected when it first arrived.
                    DataOrigin::Image(_) => Inspector::idle(),
                },
                algorithm,
                signature,
            };
            match self
                .copy_object(source, url, size, &zero_runs, expected, spec)
                .await
            {
                Ok(data) => {
                    let Some(early) = early else {
                        return Ok(data);
                    };
                    return self.unless_cancelled(early.add_to(data)).await?;
                }
                Err(error) => failure = error.into(),
            }
            if !matches!(failure, JobFailure::Failed(_)) {
                break;
            }
        }
        Err(failure)
    }

    /// Returns the long runs of zeros in an image, which need not be fetched from another node or a store's server.
    async fn find_zero_runs(&self, origin: &DataOrigin) -> Vec<Range<u64>> {
        let DataOrigin::Image(image) = origin else {
            return Vec::new();
        };
        let read = get_or_build_uncached(&self.services, image);
        let Ok(Ok(loaded)) = self.unless_cancelled(read).await else {
            return Vec::new();
        };
        long_zero_runs(&loaded.manifest)
    }

    /// Copies an object of `size` bytes and verifies it against the `expected` manifest, if there is one.
    async fn copy_object(
        &self,
        source: &Arc<dyn Store>,
        url: &str,
        size: u64,
        zero_runs: &[Range<u64>],
        expected: Option<ManifestRef>,
        spec: WriteSpec<'_>,
    ) -> Result<UploadedData, TransferError> {
        // As in a download, bytes beyond the image's size are ignored.
        let found = source.stat(url).await?.size;
        if found < size {
            let cause = format!("found {found} bytes, expected {size}");
            return Err(TransferError::Fault(cause));
        }
        let data = match size {
            0 => stream::empty().boxed(),
            // The server of a read-only store may ignore ranges.
            _ if !zero_runs.is_empty() && source.capabilities().writable => {
                read_around_zeros(source, url, size, zero_runs)
            }
            _ => source.get(url, 0..size).await?,
        };
        let is_expected = |received: &Received| {
            let found = received.digests.manifest.encode().0;
            match expected {
                Some(expected) if expected.name != found.0 => Err(TransferError::Fault(
                    "the data does not match the image's manifest".to_owned(),
                )),
                Some(_) | None => Ok(()),
            }
        };
        let data = data.inspect_ok(|bytes| self.add_transferred_bytes(bytes.len()));
        self.write_object(spec, data, &PreReservedQuota, is_expected)
            .await
    }
}

fn long_zero_runs(manifest: &Manifest) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for index in
        (0..manifest.chunk_count()).filter(|index| manifest.chunk(*index) == ChunkRef::Zero)
    {
        let start = u64::from(index) * u64::from(CHUNK_SIZE);
        let end = start + u64::from(manifest.chunk_len(index));
        match runs.last_mut() {
            Some(run) if run.end == start => run.end = end,
            _ => runs.push(start..end),
        }
    }
    runs.retain(|run| run.end - run.start >= MIN_SKIPPED_BYTES);
    runs
}

/// Streams an object of `size` bytes, and reads only what lies between `zero_runs`.
fn read_around_zeros(
    source: &Arc<dyn Store>,
    url: &str,
    size: u64,
    zero_runs: &[Range<u64>],
) -> Pieces {
    let mut parts: Vec<Pieces> = Vec::new();
    let mut position = 0;
    // The empty run at the end causes the last data to be read.
    for Range { start, end } in zero_runs.iter().cloned().chain(std::iter::once(size..size)) {
        if position < start {
            let source = Arc::clone(source);
            let url = url.to_owned();
            let read = async move { source.get(&url, position..start).await };
            parts.push(read.try_flatten_stream().boxed());
        }
        let zeros = (start..end)
            .step_by(BLOCK)
            .map(move |at| sparse::zeros((end - at).min(BLOCK as u64) as usize));
        parts.push(stream::iter(zeros).map(Ok).boxed());
        position = end;
    }
    stream::iter(parts).flatten().boxed()
}
