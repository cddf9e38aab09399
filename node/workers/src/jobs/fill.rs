//! Writes an image's data to one store, reading it from staging or from another store that has the image.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use glimpse_auth::signatures::Signature;
use glimpse_data::{
    download::locations::Locations,
    upload::{
        self,
        pipeline::{PreReservedQuota, Received, TransferError},
    },
};
use glimpse_format::Inspector;
use glimpse_registry::{
    command::UploadedData,
    image::{Image, ManifestRef},
    task::Staged,
};
use glimpse_store::Store;

use super::{ImportJob, JobFailure, job_failure, put::WriteSpec};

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
    /// (`hashed`), the data is verified against the manifest alone.
    pub(super) async fn write_to_store(
        &self,
        store: &str,
        origin: &DataOrigin,
        hashed: bool,
        signature: Option<&Arc<Signature>>,
    ) -> Result<UploadedData, JobFailure> {
        let algorithm = (!hashed).then_some(self.services.config.api.hashing_algorithm);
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
                (sources, image.size.unwrap_or(0), image.manifest)
            }
        };

        let mut failure = job_failure("no store configured on this node has the data");
        let to = self.require_store(store)?;
        let config = &self.services.config;
        for (source, url) in &sources {
            let spec = WriteSpec {
                to,
                key: &self.image.to_string(),
                size: Some(size),
                max_size: config.limits.image_size_cap.max(size),
                idle_timeout: config.limits.upload_idle_timeout,
                inspector: match origin {
                    DataOrigin::Staged(image, _) => upload::inspector(image, config),
                    // The data was inspected when it first arrived.
                    DataOrigin::Image(_) => Inspector::idle(),
                },
                algorithm,
                signature,
            };
            match self.copy_object(&**source, url, size, expected, spec).await {
                Ok(data) => return Ok(data),
                Err(error) => failure = error.into(),
            }
            if !matches!(failure, JobFailure::Failed(_)) {
                break;
            }
        }
        Err(failure)
    }

    /// Copies an object of `size` bytes and verifies it against the `expected` manifest, if there is one.
    async fn copy_object(
        &self,
        source: &dyn Store,
        url: &str,
        size: u64,
        expected: Option<ManifestRef>,
        spec: WriteSpec<'_>,
    ) -> Result<UploadedData, TransferError> {
        let found = source.stat(url).await?.size;
        if found != size {
            let cause = format!("found {found} bytes, expected {size}");
            return Err(TransferError::Fault(cause));
        }
        let data = match size {
            0 => futures_util::stream::empty().boxed(),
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
