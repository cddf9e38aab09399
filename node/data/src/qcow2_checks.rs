//! Checks once for each qcow2 image that all of its clusters can be decompressed. See [`glimpse_protocol::qcow2_check`].
//!
//! The result is kept in the registry, so it serves all nodes and survives a restart.

use std::{sync::Arc, time::Duration};

use glimpse_base::{
    ImageId,
    concurrency::single_flight::{FlightError, SingleFlight},
};
use glimpse_format::qcow2::Qcow2Error;
use glimpse_http::{qcow2, slots::Slot};
use glimpse_model::image::{Image, ManifestRef};
use glimpse_protocol::qcow2_check::Qcow2Check;
use glimpse_registry::note::Note;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::timeout};

use crate::{download::ImageReader, plane::DataPlane, records, stores::read_limiter::Reader};

/// How many checks run at once, and how many may run or wait.
const MAX_RUNNING_CHECKS: usize = 2;
const MAX_CHECKS: usize = 64;

/// How long a request waits for the result.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The checks that are running or waiting on this node.
pub(crate) struct Qcow2Checks {
    flights: SingleFlight<Result<Qcow2Check, String>>,
    permits: Semaphore,
}

impl Default for Qcow2Checks {
    fn default() -> Self {
        Self {
            flights: SingleFlight::new(MAX_CHECKS),
            permits: Semaphore::new(MAX_RUNNING_CHECKS),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredCheck {
    /// The data that was checked, because an image's ID can be used again.
    manifest: ManifestRef,
    result: Qcow2Check,
}

pub(crate) fn check_note(image: ImageId) -> Note<StoredCheck> {
    Note::new(format!("qcow2-check/{image}"))
}

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Qcow2(#[from] Qcow2Error),
    #[error(transparent)]
    Read(#[from] glimpse_cache::Error),
}

impl DataPlane {
    /// Returns the state of the image's check, and starts the check if necessary. Fails if the data cannot be read now.
    pub async fn check_qcow2(
        self: &Arc<Self>,
        image: &Arc<Image>,
        manifest: ManifestRef,
        client: Reader,
    ) -> anyhow::Result<Qcow2Check> {
        let stored = || {
            let stored = check_note(image.id).get(&self.registry.read_local());
            let stored = stored.ok().flatten()?;
            (stored.manifest == manifest).then_some(Ok(stored.result))
        };
        let start = || {
            let (plane, image) = (Arc::clone(self), Arc::clone(image));
            async move {
                let checked = check_and_store(&plane, &image, manifest, client).await;
                checked.map_err(|cause| cause.to_string())
            }
        };

        let key = blake3::keyed_hash(&manifest.name, &image.id.0).into();
        let flights = &self.data.qcow2_checks.flights;
        match timeout(MAX_WAIT, flights.run(key, stored, start)).await {
            Ok(Ok(checked)) => checked.map_err(anyhow::Error::msg),
            Ok(Err(FlightError::Full)) => {
                let result = stored().unwrap_or(Err("too many images wait for a check".into()));
                result.map_err(anyhow::Error::msg)
            }
            Ok(Err(FlightError::Aborted(cause))) => Err(anyhow::Error::msg(cause)),
            Err(_) => Ok(Qcow2Check::Running),
        }
    }
}

async fn check_and_store(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    manifest: ManifestRef,
    client: Reader,
) -> anyhow::Result<Qcow2Check> {
    let _permit = plane.data.qcow2_checks.permits.acquire().await?;
    let reader = ImageReader::open(plane, image, client).await?;
    let fetch = |index: u32| {
        let chunk = reader.clone().chunk(index, Slot::uncounted());
        async move { Ok(chunk.await?) }
    };
    let checked = async {
        let (disk, _) = qcow2::load(manifest.length, &fetch).await?;
        qcow2::check_compressed_clusters(Arc::new(disk), &fetch).await
    };

    let result = match checked.await {
        Ok(()) => Qcow2Check::Passed,
        Err(CheckError::Qcow2(cause)) => Qcow2Check::Failed {
            reason: cause.to_string(),
        },
        Err(CheckError::Read(cause)) => return Err(cause.into()),
    };
    let stored = StoredCheck { manifest, result };
    check_note(image.id).put(&plane.registry, &stored).await?;
    // If the image was deleted and reaped during the check, nothing else would remove the new record.
    records::forget_image_without_data(&plane.registry, image.id).await?;
    Ok(stored.result)
}
