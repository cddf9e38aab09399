//! Writes an image's data to one store, reading it from staging or from another store that has the image.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use glimpse_auth::signatures::Signature;
use glimpse_data::{
    download::locations::Locations,
    upload::{
        self,
        pipeline::{QuotaReservation, Received, TransferError},
    },
};
use glimpse_format::Inspector;
use glimpse_registry::{
    command::UploadedData,
    image::{Image, ManifestRef},
    task::Staged,
};
use glimpse_store::Store;

use super::{ImportJob, JobFailure, put::WriteSpec};

/// Where the data is read from.
pub(super) enum DataOrigin {
    /// The staging area.
    Staged(Arc<Image>, Staged),
    /// The stores that already hold the image's data.
    Image(Arc<Image>),
}

/// A quota check that always passes, because the task has already reserved the space.
pub(super) struct PreReservedQuota;

impl QuotaReservation for PreReservedQuota {
    async fn reserve(&self, _total: u64) -> Result<(), TransferError> {
        Ok(())
    }
}

/// A store and the URL of an object to read from it.
type SourceObject = (Arc<dyn Store>, String);

impl ImportJob {
    /// Writes the data durably to `store` and describes the new object, without adding it to the image yet.
    ///
    /// Hashes are computed only for the first store. If they are already known (`hashed`), the manifest alone verifies
    /// that the data is identical.
    pub(super) async fn write_to_store(
        &self,
        store: &str,
        origin: &DataOrigin,
        hashed: bool,
        signature: Option<&Arc<Signature>>,
    ) -> Result<UploadedData, JobFailure> {
        let algorithm = (!hashed).then_some(self.services.config.api.hashing_algorithm);
        let (places, size, expected) = match origin {
            DataOrigin::Staged(_, staged) => {
                let place = (
                    Arc::clone(&self.services.staging.named.store),
                    staged.location.url.clone(),
                );
                (vec![place], staged.manifest.length, Some(staged.manifest))
            }
            DataOrigin::Image(image) => {
                // Try the copy in the default store first.
                let prefer = [self.services.stores.default.clone()];
                let locations = Locations::of(image, &self.services.stores, &prefer);
                let places = locations
                    .iter()
                    .map(|place| (Arc::clone(&place.store), place.url.clone()))
                    .collect();
                (places, image.size.unwrap_or(0), image.manifest)
            }
        };
        let mut failure =
            JobFailure::Failed("no store that is configured here has the data".to_owned());
        let to = self.store(store)?;
        let config = &self.services.config;
        for place in &places {
            let incoming = WriteSpec {
                to,
                key: &self.image.to_string(),
                size: Some(size),
                max_size: config.limits.image_size_cap.max(size),
                idle_timeout: config.limits.upload_idle_timeout,
                inspector: match origin {
                    DataOrigin::Staged(image, _) => Inspector::new(upload::rules(image, config)),
                    // The data was inspected when it first arrived.
                    DataOrigin::Image(_) => Inspector::idle(),
                },
                algorithm,
                signature,
            };
            match self.copy(place, size, expected, incoming).await {
                Ok(data) => return Ok(data),
                Err(broken) => failure = broken.into(),
            }
            if !matches!(failure, JobFailure::Failed(_)) {
                break;
            }
        }
        Err(failure)
    }

    /// Copies an object of `size` bytes and verifies it against the `expected` manifest, if there is one.
    async fn copy(
        &self,
        (source, url): &SourceObject,
        size: u64,
        expected: Option<ManifestRef>,
        incoming: WriteSpec<'_>,
    ) -> Result<UploadedData, TransferError> {
        let stat = source.stat(url).await?;
        if stat.size != size {
            return Err(TransferError::Fault(format!(
                "there are {} bytes where {size} should be",
                stat.size
            )));
        }
        let data = match size {
            0 => futures_util::stream::empty().boxed(),
            _ => source.get(url, 0..size).await?,
        };
        let is_expected = |received: &Received| {
            let found = received.digests.manifest.encode().0;
            match expected {
                Some(expected) if expected.name != found.0 => Err(TransferError::Fault(
                    "the data is not what it was".to_owned(),
                )),
                Some(_) | None => Ok(()),
            }
        };
        let data = data.inspect_ok(|bytes| self.transferred.add(bytes.len()));
        self.put(incoming, data, &PreReservedQuota, is_expected)
            .await
    }
}
