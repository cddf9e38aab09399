//! Computes an image's hashes while its data is still being downloaded, expanded or converted, because hashing is the
//! slowest step of an import.
//!
//! The hashes are used only for data that has the same manifest as the bytes that were hashed. They are not recorded,
//! so a resumed import computes them while it writes to its first store.

use std::{fs::File, path::PathBuf, sync::Arc};

use futures_util::{
    FutureExt as _, TryStreamExt as _,
    future::{self, BoxFuture, Shared},
};
use glimpse_model::image::Image;
use glimpse_protocol::hashes::{Algorithm, Digests, Hashers};
use glimpse_registry::command::UploadedData;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{ImportJob, JobFailure, decompress::Body, job_failure, sparse_file};

/// The hashes of staged data, which may still be being computed. Dropping the last clone stops that.
#[derive(Clone)]
pub(super) struct EarlyHashes {
    /// The name of the data's manifest.
    pub(super) manifest: [u8; 32],
    /// MD5 and the configured hash, or `None` if the data could not be read intact.
    values: Shared<BoxFuture<'static, Option<(String, String)>>>,
}

impl EarlyHashes {
    /// Waits for the hashes and puts them into `data`, which must have the same manifest.
    pub(super) async fn add_to(self, mut data: UploadedData) -> Result<UploadedData, JobFailure> {
        let values = self.values.await;
        (data.checksum, data.os_hash_value) =
            values.ok_or_else(|| job_failure("The converted data cannot be read."))?;
        Ok(data)
    }
}

/// Hashes a raw file while `qemu-img` writes it.
pub(super) struct OutputHasher {
    algorithm: Algorithm,
    task: AbortOnDropHandle<Option<Digests>>,
}

impl OutputHasher {
    /// Starts hashing the file at `path`, which is complete once `written` is cancelled.
    pub(super) fn start(path: PathBuf, written: CancellationToken, algorithm: Algorithm) -> Self {
        let task =
            glimpse_base::concurrency::spawn(hash(sparse_file::follow(path, written), algorithm));
        Self {
            algorithm,
            task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the hashes of the complete `file`, whose manifest has the given name.
    pub(super) fn into_hashes(self, file: Arc<File>, manifest: [u8; 32]) -> EarlyHashes {
        let Self { algorithm, task } = self;
        let is_same_data = move |digests: &Digests| digests.manifest.encode().0.0 == manifest;
        let values = async move {
            let mut digests = task.await.ok().flatten().filter(is_same_data);
            if digests.is_none() {
                // The program did not write in order, or it finished before the file was opened.
                digests = hash(sparse_file::read(file), algorithm)
                    .await
                    .filter(is_same_data);
            }
            digests.map(|digests| (digests.md5, digests.hash))
        };
        EarlyHashes {
            manifest,
            values: values.boxed().shared(),
        }
    }
}

fn hash(mut pieces: Body<'static>, algorithm: Algorithm) -> BoxFuture<'static, Option<Digests>> {
    Box::pin(async move {
        let hashers = Hashers::start(Some(algorithm), None).ok()?;
        while let Some(piece) = pieces.try_next().await.ok()? {
            hashers.update(&piece).await.ok()?;
        }
        hashers.finish().await.ok()
    })
}

impl ImportJob {
    /// Returns the hash to compute while the image's data is staged, or `None` if a conversion will replace that data.
    pub(super) fn algorithm_for_staging(&self, image: &Image) -> Option<Algorithm> {
        let config = &self.services.config;
        let target = config.import.conversion.output_format.as_str();
        let is_converted = config
            .import
            .plugins
            .iter()
            .any(|plugin| plugin == "image_conversion")
            && image.attributes.disk_format.as_deref() != Some(target);
        (!is_converted).then_some(config.api.hashing_algorithm)
    }

    /// Keeps the hashes of newly staged data, if `algorithm` is the one that images use.
    pub(super) fn keep_hashes(&self, algorithm: Option<Algorithm>, data: &UploadedData) {
        if algorithm == Some(self.services.config.api.hashing_algorithm) {
            let values = (data.checksum.clone(), data.os_hash_value.clone());
            *self.early_hashes.lock() = Some(EarlyHashes {
                manifest: data.manifest.name,
                values: future::ready(Some(values)).boxed().shared(),
            });
        }
    }
}
