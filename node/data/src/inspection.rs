//! Sets up the format inspection of data that enters an image, and logs data that is accepted but probably mislabeled.

use glimpse_config::Config;
use glimpse_format::{Inspection, InspectionRules, Inspector, VIRTUAL_DISK_FORMATS};
use glimpse_model::image::Image;
use glimpse_protocol::encryption::is_encrypted;

/// Returns the format inspection rules for an image's data.
pub fn rules(image: &Image, config: &Config) -> InspectionRules {
    let format = &config.image_format;
    let attributes = &image.attributes;
    InspectionRules {
        disk_format: attributes.disk_format.clone().unwrap_or_default(),
        container_format: attributes.container_format.clone().unwrap_or_default(),
        vmdk_allowed_types: format.vmdk_allowed_types.clone(),
        require_match: format.require_image_format_match,
        gpt_nonfatal: format.gpt_safety_checks_nonfatal.clone(),
    }
}

/// Returns true if both waivers of `[image_format]` are set. They let in the truncated images that an earlier release
/// has accepted.
pub fn waives_new_data_checks(config: &Config) -> bool {
    let format = &config.image_format;
    !format.require_image_format_match && !format.gpt_safety_checks_nonfatal.is_empty()
}

/// Returns true if the record shows a snapshot, backup or shelved server from Nova, or an encrypted disk.
/// Any user can set these properties, so no check that protects a host may depend on them.
fn is_saved_disk(image: &Image) -> bool {
    let properties = &image.attributes.properties;
    properties.contains_key("instance_uuid") || is_encrypted(&image.attributes)
}

/// Returns true if `length` bytes of data for `image` are a guest's whole raw disk, whatever they look like.
pub fn is_whole_disk(image: &Image, length: u64) -> bool {
    image.attributes.disk_format.as_deref() == Some("raw")
        && glimpse_format::is_whole_disk(length, is_saved_disk(image))
}

/// Makes `inspector` accept what a guest may have written, if `image` is raw.
pub fn allow_guest_data(inspector: Inspector, image: &Image) -> Inspector {
    inspector.allow_guest_data(is_saved_disk(image))
}

/// Returns the inspector for data that is uploaded or imported into `image`.
pub fn inspector(image: &Image, config: &Config) -> Inspector {
    let mut inspector = Inspector::for_new_data(rules(image, config));
    if waives_new_data_checks(config) {
        inspector = inspector.with_waivers();
    }
    let inspector = allow_guest_data(inspector, image);

    // Nova's snapshot of a volume-backed server only refers to volume snapshots, yet older Nova declares it as qcow2.
    let properties = &image.attributes.properties;
    if properties.contains_key("block_device_mapping") {
        return inspector.allow_empty();
    }
    inspector
}

/// Warns if a file such as a qcow2 is declared as raw, which is the default of the `openstack` client.
pub fn warn_if_mislabeled(image: &Image, inspection: &Inspection) {
    if image.attributes.disk_format.as_deref() == Some("raw")
        && VIRTUAL_DISK_FORMATS.contains(&inspection.format)
    {
        tracing::warn!(
            image.id = %image.id,
            detected_format = inspection.format,
            "the image is declared as raw, but its data is in another format and will not boot as a raw disk"
        );
    }
}
