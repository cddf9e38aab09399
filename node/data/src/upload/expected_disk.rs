//! Reads from an image's record which kind of disk its data must be. An upload without a declared size is held to that
//! before its image becomes active, and `glimpse doctor sizes` holds the stored images to it.

use glimpse_base::ImageId;
use glimpse_format::{ExpectedDisk, is_plain_disk};
use glimpse_http::upload_retries::UnsizedUpload;
use glimpse_model::{image::Image, query::Scope};
use glimpse_protocol::encryption::is_encrypted;
use glimpse_registry::{Result, View};

/// The disk formats whose files always begin with a header. A fixed VHD has only a footer.
const FORMATS_WITH_HEADER: [&str; 4] = ["qcow2", "vmdk", "vdi", "vhdx"];

/// Returns what the record says about a raw disk, or `None` if the image is not meant to hold one.
pub fn from_record(image: &Image, view: &View) -> Result<Option<ExpectedDisk>> {
    // Data can be staged before its formats are set.
    let attributes = &image.attributes;
    let disk_format = attributes.disk_format.as_deref().unwrap_or("raw");
    let container_format = attributes.container_format.as_deref().unwrap_or("bare");
    if disk_format != "raw" || !is_plain_disk(disk_format, container_format) || has_no_data(image) {
        return Ok(None);
    }

    // This comes first, because a volume can inherit a snapshot's properties, but Nova removes this one.
    if is_encrypted(attributes) {
        return Ok(Some(ExpectedDisk::EncryptedVolume));
    }

    // Without either number, the flavor has no root disk and nothing tells the snapshot's size.
    if is_snapshot(image) {
        let min_disk = attributes.min_disk;
        let base_size = size_of_base_image(image, view)?;
        if min_disk > 0 || base_size.is_some() {
            return Ok(Some(ExpectedDisk::Snapshot {
                min_disk,
                base_size,
            }));
        }
    }

    // Cinder records no size, but its older versions copy `signature_verified`.
    let is_volume = attributes.properties.contains_key("signature_verified");
    Ok(Some(if is_volume {
        ExpectedDisk::Volume
    } else {
        ExpectedDisk::Raw
    }))
}

/// Like [`from_record`], but also uses what the request shows: Nova and Cinder upload nothing but whole disks.
pub(super) fn from_upload(
    image: &Image,
    view: &View,
    upload: &UnsizedUpload,
) -> Result<Option<ExpectedDisk>> {
    let expected = from_record(image, view)?;
    if !upload.is_from_nova_or_cinder() || has_no_data(image) {
        return Ok(expected);
    }

    // Cinder copies the properties of a volume's image, so a volume that was made from a snapshot looks like one.
    let is_volume = !is_snapshot(image) || upload.names_base_image();

    // A snapshot inherits the container format of the server's image, but Nova never compresses it.
    let attributes = &image.attributes;
    let disk_format = attributes.disk_format.as_deref().unwrap_or_default();
    let is_compressed = is_volume && attributes.container_format.as_deref() == Some("compressed");
    if is_compressed || FORMATS_WITH_HEADER.contains(&disk_format) {
        return Ok(Some(ExpectedDisk::WithHeader));
    }
    if is_volume && expected == Some(ExpectedDisk::Raw) {
        return Ok(Some(ExpectedDisk::PossibleVolume));
    }
    Ok(expected)
}

fn is_snapshot(image: &Image) -> bool {
    image.attributes.properties.contains_key("instance_uuid")
}

/// Returns true for the snapshot of a volume-backed server, which only refers to snapshots of volumes.
fn has_no_data(image: &Image) -> bool {
    let properties = &image.attributes.properties;
    properties.contains_key("block_device_mapping")
}

/// Returns the virtual size of the image from which a snapshot's server was booted, if it is known.
fn size_of_base_image(snapshot: &Image, view: &View) -> Result<Option<u64>> {
    let attributes = &snapshot.attributes;
    let reference = attributes.properties.get("base_image_ref");
    let Some(id) = reference.and_then(|id| id.as_deref()?.parse::<ImageId>().ok()) else {
        return Ok(None);
    };
    let Some(base) = view.image(id)? else {
        return Ok(None);
    };

    // Any user can set the property, so an upload's outcome must not reveal an image that its owner cannot see.
    let owner = attributes.owner.clone();
    if !view.visible(&base, &owner.map_or(Scope::Anonymous, Scope::Project))? {
        return Ok(None);
    }
    let is_raw = base.attributes.disk_format.as_deref() == Some("raw");
    let raw_size = if is_raw { base.size } else { None };
    Ok(base.virtual_size.or(raw_size))
}
