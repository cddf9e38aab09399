//! Decides whether the raw view shows a qcow2 image as raw.
//!
//! The record rules out some images. The others are examined once, before the first answer, and the result is kept in
//! the registry. It follows from the data alone, so two nodes that examine an image at once store the same. Only
//! [`revision`] replaces it, if the rules have changed.
//!
//! The examination reads only the tables. Whoever decompresses the whole disk later adds the outcome to the record.

use std::sync::Arc;

use glimpse_base::{
    ImageId,
    concurrency::jobs::{Job, Kind, Turn},
};
use glimpse_data::{
    manifests::checks::strongest_hash, plane::DataPlane, stores::read_limiter::Reader,
};
use glimpse_format::check_raw_download;
use glimpse_model::{image::Image, status::Status};
use glimpse_protocol::{encryption::is_encrypted, qcow2_check::DiskSummary};
use glimpse_registry::View;
use serde::{Deserialize, Serialize};

use super::{
    RawError,
    disk::RawDisk,
    revision,
    summary::{Summary, known_or_new_summary, known_summary},
};
use crate::records::EXAMINATIONS;

pub(super) const EXAMINATION_JOB: Kind = Kind::new("qcow2 examination", 8, 128);

/// The limits of the reader of release 0.3.0.
const MAX_TABLES_OF_0_3: u64 = 256;
const MAX_DISK_BYTES_OF_0_3: u64 = 1 << 40;
const TOO_LARGE_FOR_0_3: &str =
    "it is too large for release 0.3.0, which a node still runs or has run lately";

/// What the data of a qcow2 image allows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Examination {
    /// The image is shown as raw.
    Eligible(DiskFacts),
    /// The image is shown as qcow2, for this reason.
    Refused(String),
}

/// The virtual disk of an image that the qcow2 reader takes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskFacts {
    /// The size of the disk in bytes.
    pub size: u64,
    /// How many of those bytes are in allocated clusters.
    pub allocated: u64,
    /// The damage that a conversion or a check has found in a compressed cluster. The image stays raw, but gets no copy.
    pub damage: Option<String>,
    /// Whether a conversion or a check has decompressed all clusters.
    pub(super) is_intact: bool,
}

impl DiskFacts {
    fn new(summary: &DiskSummary) -> Self {
        Self {
            size: summary.size,
            allocated: summary.allocated,
            damage: None,
            is_intact: false,
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredExamination {
    /// The [`data_tag`] of the data that was examined.
    data: String,
    result: Examination,
    /// The disk of an image that is refused although it can be read. Hosts may still boot it lazily.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused_disk: Option<DiskFacts>,
    /// The disk of an image that is refused only for the limits of release 0.3.0. Later rules show it as raw, but `result`
    /// stays a refusal, so that the image is still usable after a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    large_disk: Option<DiskFacts>,
    /// The [rules](revision::RULES) that gave the result.
    #[serde(default)]
    rules: u32,
}

impl StoredExamination {
    pub(super) fn is_outdated(&self) -> bool {
        self.rules < revision::RULES
    }

    /// Returns how the image is shown.
    pub(super) fn into_verdict(self) -> Examination {
        match self.large_disk {
            Some(facts) if self.rules >= 1 => Examination::Eligible(facts),
            Some(_) | None => self.result,
        }
    }

    /// Returns the examination as release 0.3.0 reads it, if only later rules make the image raw.
    pub(super) fn rolled_back(&self) -> Option<Self> {
        (self.large_disk.is_some() && self.rules >= 1).then(|| Self {
            rules: 0,
            ..self.clone()
        })
    }

    /// Returns the image's disk, if it is known to be readable.
    pub(super) fn disk(&self) -> Option<&DiskFacts> {
        match &self.result {
            Examination::Eligible(facts) => Some(facts),
            Examination::Refused(_) => self.refused_disk.as_ref().or(self.large_disk.as_ref()),
        }
    }

    fn disk_mut(&mut self) -> Option<&mut DiskFacts> {
        match &mut self.result {
            Examination::Eligible(facts) => Some(facts),
            Examination::Refused(_) => self.refused_disk.as_mut().or(self.large_disk.as_mut()),
        }
    }

    /// Takes over what an earlier examination of the same data has recorded about its compressed clusters.
    pub(super) fn keep_decompression_of(&mut self, earlier: &Self) {
        if let (Some(facts), Some(known)) = (self.disk_mut(), earlier.disk()) {
            facts.damage.clone_from(&known.damage);
            facts.is_intact = known.is_intact;
        }
    }
}

/// Returns true if the image is declared as qcow2.
pub fn is_qcow2(image: &Image) -> bool {
    image.attributes.disk_format.as_deref() == Some("qcow2")
}

/// Returns true if the image's record allows showing it as raw.
pub fn is_candidate(image: &Image) -> bool {
    let attributes = &image.attributes;
    is_qcow2(image)
        && matches!(image.status, Status::Active | Status::Deactivated)
        && !image.locations.is_empty()
        && attributes.container_format.as_deref() == Some("bare")
        // A consumer must download these as they are, to verify or decrypt them.
        && !attributes.properties.contains_key("img_signature")
        && !is_encrypted(attributes)
}

/// Identifies the image's data, because an ID can be used again. The tag also changes when the record gains a hash,
/// which only costs a new examination and new copies.
pub fn data_tag(image: &Image) -> String {
    let mut hasher = blake3::Hasher::new();
    match (strongest_hash(image), image.manifest) {
        (Some((_, hash)), _) => hasher.update(hash.as_bytes()),
        (None, Some(manifest)) => hasher.update(&manifest.name),
        (None, None) => hasher.update(&image.created_at.0.to_be_bytes()),
    };
    hasher.update(&image.size.unwrap_or(0).to_be_bytes());
    hex::encode(&hasher.finalize().as_bytes()[..16])
}

/// Describes a job on the image's present data.
pub(super) fn job_on_data(plane: &DataPlane, image: &Image, kind: Kind) -> Job {
    plane.job_on(image, kind, format!("{}/{}", image.id, data_tag(image)))
}

/// Returns the result of the image's examination, or `None` if its present data has not been examined.
pub fn known_examination(
    view: &View,
    image: &Image,
) -> glimpse_registry::Result<Option<Examination>> {
    Ok(stored_examination(view, image)?.map(StoredExamination::into_verdict))
}

/// Returns true if the image stays qcow2 only because Nova would refuse its disk in raw format.
pub fn is_unfit_as_raw(view: &View, image: &Image) -> glimpse_registry::Result<bool> {
    Ok(stored_examination(view, image)?.is_some_and(|stored| stored.refused_disk.is_some()))
}

/// Returns true if the image was examined under earlier rules, so that a [`revision`] may still change its format.
pub fn awaits_revision(view: &View, image: &Image) -> glimpse_registry::Result<bool> {
    Ok(stored_examination(view, image)?.is_some_and(|stored| stored.is_outdated()))
}

pub(super) fn stored_examination(
    view: &View,
    image: &Image,
) -> glimpse_registry::Result<Option<StoredExamination>> {
    let stored = EXAMINATIONS.note(image.id).get(view)?;
    Ok(stored.filter(|stored| stored.data == data_tag(image)))
}

/// Examines the image's data, unless that has been done. The work continues if the caller stops waiting.
///
/// A request that is part of a consumer's operation must use [`revision::examine_for_consumer`] instead.
pub async fn examine(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Result<Examination, RawError> {
    Ok(stored_or_new_examination(plane, image)
        .await?
        .into_verdict())
}

pub(super) async fn stored_or_new_examination(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<StoredExamination, RawError> {
    if let Some(stored) = stored_examination(&plane.registry.read_local(), image)? {
        return Ok(stored);
    }
    run_examination(plane, image).await
}

/// Makes the image's summary and its examination, as far as they are missing.
pub(super) async fn run_examination(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<StoredExamination, RawError> {
    let job = job_on_data(plane, image, EXAMINATION_JOB);
    let work = |turn| examine_and_store(Arc::clone(plane), Arc::clone(image), turn);
    plane.data.jobs.run(job, work).await
}

async fn examine_and_store(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    turn: Arc<Turn>,
) -> Result<StoredExamination, RawError> {
    turn.acquire().await;
    let summary = known_or_new_summary(&plane, &image).await?;
    if let Some(stored) = stored_examination(&plane.registry.read_local(), &image)? {
        return Ok(stored);
    }
    let rules = revision::rules_in_force(&plane, &plane.registry.read_local())?;
    let examined = judge(&plane, &image, summary, rules).await?;
    turn.release();

    // A node with other rules may have been faster, and have answered with its result.
    let stored = stored_examination(&plane.registry.read().await?, &image)?;
    if let Some(stored) = stored {
        return Ok(stored);
    }
    store_examination(&plane, image.id, &examined).await?;
    Ok(examined)
}

/// Judges the image's summary and the start of its disk by the given [rules](revision::RULES).
pub(super) async fn judge(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    summary: Summary,
    rules: u32,
) -> Result<StoredExamination, RawError> {
    let examined = |result| StoredExamination {
        data: data_tag(image),
        result,
        refused_disk: None,
        large_disk: None,
        rules,
    };
    let summary = match summary {
        Summary::Valid(summary) => summary,
        Summary::Refused(reason) => return Ok(examined(Examination::Refused(reason))),
    };
    let facts = DiskFacts::new(&summary);

    // Even a disk that could be cloned stays qcow2, because Nova downloads it whenever it has no copy.
    let disk = RawDisk::open(plane, image, Reader::default()).await?;
    let start = disk.start().await?;
    if rules >= 1
        && let Err(refusal) = check_raw_download(&start)
    {
        return Ok(StoredExamination {
            refused_disk: Some(facts),
            ..examined(Examination::Refused(refusal.0))
        });
    }

    if summary.tables > MAX_TABLES_OF_0_3 || summary.size > MAX_DISK_BYTES_OF_0_3 {
        return Ok(StoredExamination {
            large_disk: Some(facts),
            ..examined(Examination::Refused(TOO_LARGE_FOR_0_3.to_owned()))
        });
    }
    Ok(examined(Examination::Eligible(facts)))
}

/// Records what a read of all compressed clusters has shown, so that nobody has to repeat it.
pub(super) async fn record_decompression(
    plane: &DataPlane,
    image: &Image,
    outcome: &Result<(), RawError>,
) -> glimpse_registry::Result<()> {
    let damage = match outcome {
        Ok(()) => None,
        Err(RawError::BadData(damage)) => Some(damage.clone()),
        Err(RawError::Unavailable(_)) => return Ok(()),
    };
    let summary = known_summary(&plane.registry.read().await?, image)?;

    // The examination may be revised at any moment, and that must not be undone.
    let change = |stored: Option<&StoredExamination>| {
        let mut stored = stored
            .filter(|stored| stored.data == data_tag(image))?
            .clone();
        // Release 0.3.0 has recorded nothing about a disk that was too large for it.
        if stored.disk().is_none()
            && let Some(Summary::Valid(summary)) = &summary
        {
            stored.large_disk = Some(DiskFacts::new(summary));
        }

        let facts = stored.disk_mut()?;
        match &damage {
            Some(_) => facts.damage.clone_from(&damage),
            None if facts.is_intact => return None,
            None => facts.is_intact = true,
        }
        Some(stored)
    };
    let note = EXAMINATIONS.note(image.id);
    note.update(&plane.registry, change).await.map(drop)
}

pub(super) async fn store_examination(
    plane: &DataPlane,
    image: ImageId,
    stored: &StoredExamination,
) -> glimpse_registry::Result<()> {
    EXAMINATIONS.note(image).put(&plane.registry, stored).await
}
