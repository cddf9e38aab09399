//! Copies metadata from an image in another region during a `glance-download` import, with the same checks as if the
//! caller had set it.

use glimpse_auth::Context;
use glimpse_data::services::Services;
use glimpse_model::image::Image;
use glimpse_protocol::attribute::{self, AttributeError, AttributeKind};
use glimpse_registry::task::ImageChange;
use serde_json::{Map, Value};

/// Builds the change that copies the remote image's disk and container formats, and those properties that match a
/// prefix in `import.glance_download.extra_properties` and that the caller may set here.
///
/// # Errors
/// The same validation and quota errors that a client would get for these values.
pub(crate) fn metadata_to_copy_from_remote(
    services: &Services,
    context: &Context,
    image: &Image,
    remote: &Map<String, Value>,
) -> Result<ImageChange, AttributeError> {
    let before = &image.attributes;
    let mut after = before.clone();
    let mut change = ImageChange::default();
    let wanted = &services.config.import.glance_download.extra_properties;
    for (name, value) in remote {
        let is_format = matches!(name.as_str(), "disk_format" | "container_format");
        let is_wanted = wanted.iter().any(|start| name.starts_with(start.as_str()))
            && attribute::kind(name) == Ok(AttributeKind::Custom);
        if !is_format && !is_wanted {
            continue;
        }
        let Some(text) = value.as_str() else {
            continue;
        };
        let exists = before.properties.contains_key(name);
        if is_wanted && !services.policy.may_write(name, exists, context) {
            continue;
        }
        attribute::set(&mut after, name, value, &services.config.image_format)?;
        if is_wanted {
            change.properties.insert(name.clone(), text.to_owned());
        }
    }
    attribute::check_quotas(Some(before), &after, &services.config.limits)?;
    (change.disk_format, change.container_format) = (after.disk_format, after.container_format);
    Ok(change)
}
