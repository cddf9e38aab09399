//! Tells hosts that boot a qcow2 image lazily whether all of its clusters can be decompressed. See
//! [`glimpse_protocol::qcow2_check`].
//!
//! The result is part of the image's examination, so an image that has had a raw copy is not decompressed again.

use std::{sync::Arc, time::Duration};

use glimpse_base::concurrency::jobs::{Kind, Turn};
use glimpse_data::{plane::DataPlane, stores::read_limiter::Reader};
use glimpse_model::image::Image;
use glimpse_protocol::qcow2_check::Qcow2Check;
use tokio::time::timeout;

use super::{RawError, disk::RawDisk, eligibility};

const CHECK: Kind = Kind::new("qcow2 check", 3, 128);

/// How long a request waits for the result.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Returns the state of the image's check, and starts the check if necessary. Fails if the data cannot be read now.
pub async fn check_qcow2(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    client: Reader,
) -> Result<Qcow2Check, RawError> {
    if let Some(result) = known_result(plane, image) {
        return Ok(result);
    }

    let job = eligibility::job_on_data(plane, image, CHECK);
    let work = |turn| check_and_record(Arc::clone(plane), Arc::clone(image), client, turn);
    let ended = timeout(MAX_WAIT, plane.data.jobs.run(job, work)).await;
    ended.unwrap_or(Ok(Qcow2Check::Running))
}

fn known_result(plane: &DataPlane, image: &Image) -> Option<Qcow2Check> {
    let stored = eligibility::stored_examination(&plane.registry.read_local(), image);
    let stored = stored.ok().flatten()?;
    let reason = match stored.disk() {
        Ok(facts) => match &facts.damage {
            Some(damage) => damage.clone(),
            None => return facts.is_intact.then_some(Qcow2Check::Passed),
        },
        Err(reason) => reason.to_owned(),
    };
    Some(Qcow2Check::Failed { reason })
}

async fn check_and_record(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    client: Reader,
    turn: Arc<Turn>,
) -> Result<Qcow2Check, RawError> {
    let stored = eligibility::stored_or_new_examination(&plane, &image).await?;
    if let Err(reason) = stored.disk() {
        let reason = reason.to_owned();
        return Ok(Qcow2Check::Failed { reason });
    }

    // A conversion or another node may decompress the clusters while this job waits.
    turn.acquire().await;
    if let Some(result) = known_result(&plane, &image) {
        return Ok(result);
    }

    let disk = RawDisk::open(&plane, &image, client).await?;
    let outcome = disk.check_compressed_clusters().await;
    eligibility::record_decompression(&plane, &image, &outcome).await?;
    match outcome {
        Ok(()) => Ok(Qcow2Check::Passed),
        Err(RawError::BadData(reason)) => Ok(Qcow2Check::Failed { reason }),
        Err(error @ RawError::Unavailable(_)) => Err(error),
    }
}
