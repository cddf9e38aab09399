//! Decides whether the raw view shows a qcow2 image as raw.
//!
//! The record rules out some images. The others are examined once, before the first answer, and the result is kept in
//! the registry. It follows from the data alone, so two nodes that examine an image at once store the same.
//!
//! The examination reads only the tables. Whoever decompresses the whole disk later adds the outcome to the record.

use std::sync::Arc;

use glimpse_base::{ImageId, concurrency::spawn_blocking};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::{View, note::Note};
use serde::{Deserialize, Serialize};

use super::{RawError, disk::RawDisk};
use crate::{
    manifests::checks::strongest_hash, plane::DataPlane, records, stores::read_limiter::Reader,
};

/// A consumer must download an image with one of these properties as it is, to verify or decrypt it.
const SIGNED_OR_ENCRYPTED: [&str; 3] = [
    "img_signature",
    "cinder_encryption_key_id",
    "os_encrypt_key_id",
];

/// What the data of a qcow2 image allows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Examination {
    /// The image is shown as raw.
    Eligible(DiskFacts),
    /// The image is shown as qcow2, for this reason.
    Refused(String),
}

/// The virtual disk of an eligible image.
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

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredExamination {
    /// The [`data_tag`] of the data that was examined.
    data: String,
    result: Examination,
}

pub(crate) fn examination_note(image: ImageId) -> Note<StoredExamination> {
    Note::new(format!("raw-view/{image}"))
}

/// Returns true if the image is declared as qcow2.
pub fn is_qcow2(image: &Image) -> bool {
    image.attributes.disk_format.as_deref() == Some("qcow2")
}

/// Returns true if the image's record allows showing it as raw.
pub fn is_candidate(image: &Image) -> bool {
    let attributes = &image.attributes;
    let has_property = |name: &&str| attributes.properties.contains_key(*name);

    is_qcow2(image)
        && matches!(image.status, Status::Active | Status::Deactivated)
        && !image.locations.is_empty()
        && attributes.container_format.as_deref() == Some("bare")
        && !SIGNED_OR_ENCRYPTED.iter().any(has_property)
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

pub(super) fn flight_key(image: &Image) -> [u8; 32] {
    blake3::hash(format!("{}/{}", image.id, data_tag(image)).as_bytes()).into()
}

/// Returns the result of the image's examination, or `None` if its present data has not been examined.
pub fn known_examination(
    view: &View,
    image: &Image,
) -> glimpse_registry::Result<Option<Examination>> {
    let stored = examination_note(image.id).get(view)?;
    let stored = stored.filter(|stored| stored.data == data_tag(image));
    Ok(stored.map(|stored| stored.result))
}

/// Examines the image's data, unless that has been done. The work continues if the caller stops waiting.
pub async fn examine(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Result<Examination, RawError> {
    let known = || known_examination(&plane.registry.read_local(), image);
    if let Some(result) = known()? {
        return Ok(result);
    }

    let finished = || known().ok().flatten().map(Ok);
    let start = || examine_and_store(Arc::clone(plane), Arc::clone(image));
    let flights = &plane.data.raw_view.examinations.flights;
    flights.run(flight_key(image), finished, start).await?
}

async fn examine_and_store(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
) -> Result<Examination, RawError> {
    let permit = plane.data.raw_view.examinations.permits.acquire().await;
    let _permit = permit.map_err(RawError::unavailable)?;

    let result = match RawDisk::open(&plane, &image, Reader::default()).await {
        Ok(disk) => {
            let measured = spawn_blocking(move || DiskFacts {
                size: disk.size(),
                allocated: disk.allocated_bytes(),
                damage: None,
                is_intact: false,
            });
            Examination::Eligible(measured.await.map_err(RawError::unavailable)?)
        }
        Err(RawError::BadData(reason)) => Examination::Refused(reason),
        Err(error @ RawError::Unavailable(_)) => return Err(error),
    };

    store_examination(&plane, &image, result.clone()).await?;
    Ok(result)
}

/// Records what a read of all compressed clusters has shown, so that nobody has to repeat it.
pub(super) async fn record_decompression(
    plane: &DataPlane,
    image: &Image,
    mut facts: DiskFacts,
    outcome: &Result<(), RawError>,
) -> glimpse_registry::Result<()> {
    match outcome {
        Ok(()) if !facts.is_intact => facts.is_intact = true,
        Err(RawError::BadData(damage)) => facts.damage = Some(damage.clone()),
        Ok(()) | Err(RawError::Unavailable(_)) => return Ok(()),
    }
    store_examination(plane, image, Examination::Eligible(facts)).await
}

async fn store_examination(
    plane: &DataPlane,
    image: &Image,
    result: Examination,
) -> glimpse_registry::Result<()> {
    let data = data_tag(image);
    let stored = StoredExamination { data, result };
    examination_note(image.id)
        .put(&plane.registry, &stored)
        .await?;
    // If the image was deleted and reaped in the meantime, nothing else would remove the new record.
    records::forget_image_without_data(&plane.registry, image.id).await
}
