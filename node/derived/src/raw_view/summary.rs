//! Records what all tables of a qcow2 image say, so that they are read once for all nodes and hosts.
//!
//! An examination makes the summary. It is a record of its own because it can take 150 KiB, and every request under
//! `/raw` reads the examination.

use std::sync::Arc;

use glimpse_data::{plane::DataPlane, stores::read_limiter::Reader};
use glimpse_model::image::Image;
use glimpse_protocol::qcow2_check::DiskSummary;
use glimpse_registry::View;
use serde::{Deserialize, Serialize};

use super::{
    RawError,
    disk::RawDisk,
    eligibility::{self, data_tag},
};
use crate::records::DISK_SUMMARIES;

/// Even the longest runs of chunks take less than this on average in a record, with room for the rest of it.
const BYTES_PER_RUN: usize = 12;

/// What reading all tables has shown.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Summary {
    /// The header and all tables are valid.
    Valid(DiskSummary),
    /// The image cannot be read as a raw disk, for this reason.
    Refused(String),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredSummary {
    /// The [`data_tag`] of the data that was read.
    data: String,
    result: Summary,
}

/// Returns the summary of the image's present data, if it has one. Release 0.3.0 examined images without making one.
pub(super) fn known_summary(
    view: &View,
    image: &Image,
) -> glimpse_registry::Result<Option<Summary>> {
    let stored = DISK_SUMMARIES.note(image.id).get(view)?;
    let stored = stored.filter(|stored| stored.data == data_tag(image));
    Ok(stored.map(|stored| stored.result))
}

/// Returns the image's summary, and has the image examined if it has none.
pub(crate) async fn summary_of(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Summary, RawError> {
    if let Some(summary) = known_summary(&plane.registry.read_local(), image)? {
        return Ok(summary);
    }
    eligibility::run_examination(plane, image).await?;
    let summary = known_summary(&plane.registry.read().await?, image)?;
    summary.ok_or_else(|| RawError::unavailable("the image's data has changed"))
}

/// Returns the image's summary, and reads all tables if it has none. The caller must have the turn of an examination.
pub(super) async fn known_or_new_summary(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Summary, RawError> {
    if let Some(summary) = known_summary(&plane.registry.read_local(), image)? {
        return Ok(summary);
    }

    let result = match read_tables(plane, image).await {
        Ok(disk) => Summary::Valid(disk),
        Err(RawError::BadData(reason)) => Summary::Refused(reason),
        Err(error @ RawError::Unavailable(_)) => return Err(error),
    };
    let stored = StoredSummary {
        data: data_tag(image),
        result,
    };
    let note = DISK_SUMMARIES.note(image.id);
    note.put(&plane.registry, &stored).await?;
    Ok(stored.result)
}

async fn read_tables(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Result<DiskSummary, RawError> {
    let disk = RawDisk::open(plane, image, Reader::default()).await?;
    let mut summary = disk.summarize().await?;

    // The record is one write. With a low limit on that, the holes of a very fragmented disk count as data.
    let runs = summary.data_chunks.runs();
    if runs.len() * BYTES_PER_RUN > plane.config.registry.max_command_size {
        summary.data_chunks = runs.last().map(|run| 0..run.end).into_iter().collect();
    }
    Ok(summary)
}
