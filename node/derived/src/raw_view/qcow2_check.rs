//! Tells hosts that boot a qcow2 image lazily what its tables say, and whether all of its clusters can be decompressed.
//! See [`glimpse_protocol::qcow2_check`].
//!
//! The latter is part of the image's examination, so an image that has had a raw copy is not decompressed again.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::concurrency::jobs::{Kind, Priority, Turn};
use glimpse_data::{plane::DataPlane, stores::read_limiter::Reader};
use glimpse_http::qcow2::{Source, check_expansion};
use glimpse_model::image::Image;
use glimpse_protocol::qcow2_check::{Qcow2Check, Qcow2Report};
use tokio::time::timeout;

use super::{
    RawError,
    disk::{RawDisk, StoredFile},
    eligibility,
    summary::{Summary, known_summary, summary_of},
};

const CHECK: Kind = Kind::new("qcow2 check", 3, 128);

/// How long a request waits for the result.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Returns the state of the image's check, and starts the check if necessary. Fails if the data cannot be read now.
///
/// `priority` applies to the decompression. The tables are always read at once, because a boot may follow in seconds.
pub async fn check_qcow2(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    client: Reader,
    priority: Priority,
) -> Result<Qcow2Report, RawError> {
    let report = known_report(plane, image)?;
    if report.check != Qcow2Check::Running {
        return Ok(report);
    }

    let mut job = eligibility::job_on_data(plane, image, CHECK);
    job.priority = priority;
    let work = |turn| check_and_record(Arc::clone(plane), Arc::clone(image), client, turn);
    if let Ok(ended) = timeout(MAX_WAIT, plane.data.jobs.run(job, work)).await {
        ended?;
    }
    known_report(plane, image)
}

/// Returns the outcome of an earlier decompression, for a caller that needs no summary. Release 0.3.0 has recorded only
/// that outcome.
pub fn recorded_check(plane: &DataPlane, image: &Image) -> Option<Qcow2Check> {
    let stored = eligibility::stored_examination(&plane.registry.read_local(), image).ok()??;
    let facts = stored.disk()?;
    match facts.damage.clone() {
        Some(reason) => Some(Qcow2Check::Failed { reason }),
        None => facts.is_intact.then_some(Qcow2Check::Passed),
    }
}

/// Returns what the records say now.
fn known_report(plane: &DataPlane, image: &Image) -> Result<Qcow2Report, RawError> {
    let (check, disk) = match known_summary(&plane.registry.read_local(), image)? {
        None => (Qcow2Check::Running, None),
        Some(Summary::Refused(reason)) => (Qcow2Check::Failed { reason }, None),
        Some(Summary::Valid(disk)) => {
            let check = if let Some(recorded) = recorded_check(plane, image) {
                recorded
            } else if disk.compressed == 0 {
                Qcow2Check::Passed
            } else if let Err(cause) = check_expansion(&disk, image.size.unwrap_or(0)) {
                let reason = RawError::from(cause).to_string();
                Qcow2Check::Failed { reason }
            } else {
                Qcow2Check::Running
            };
            (check, Some(disk))
        }
    };

    Ok(Qcow2Report {
        check,
        disk,
        manifest: image.manifest.map(|manifest| hex::encode(manifest.name)),
    })
}

async fn check_and_record(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    client: Reader,
    turn: Arc<Turn>,
) -> Result<(), RawError> {
    eligibility::stored_or_new_examination(&plane, &image).await?;
    let Summary::Valid(summary) = summary_of(&plane, &image).await? else {
        return Ok(());
    };

    if known_report(&plane, &image)?.check != Qcow2Check::Running {
        return Ok(());
    }

    // A conversion or another node may decompress the clusters while this job waits.
    turn.acquire().await;
    if known_report(&plane, &image)?.check != Qcow2Check::Running {
        return Ok(());
    }

    let RawDisk { file, tables } = RawDisk::open(&plane, &image, client).await?;
    let in_background = RawDisk::open(&plane, &image, Reader::BACKGROUND).await?;
    let file = CheckedFile {
        awaited: file,
        in_background: in_background.file,
        turn,
    };
    let outcome = tables.check_compressed_clusters(&summary, &file).await;
    eligibility::record_decompression(&plane, &image, &outcome).await?;
    match outcome {
        Ok(()) | Err(RawError::BadData(_)) => Ok(()),
        Err(error @ RawError::Unavailable(_)) => Err(error),
    }
}

/// A file that is read at the lowest priority until a host waits for its check.
struct CheckedFile {
    awaited: StoredFile,
    in_background: StoredFile,
    turn: Arc<Turn>,
}

impl Source for CheckedFile {
    type Error = RawError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, RawError>> {
        if self.turn.priority() == Priority::Background {
            self.in_background.read(ranges)
        } else {
            self.awaited.read(ranges)
        }
    }
}
