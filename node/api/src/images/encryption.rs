//! The rules for images with the properties `os_encrypt_*`, and their registration as consumers of their keys.
//!
//! Glance 2027.1 applies most of this to Cinder's property names too. Here such images stay as they are in Glance 33:
//! Cinder omits the visibility below its API version 3.1, and an older server that deletes the image would leave a
//! consumer behind, which keeps the key from being deleted.

use glimpse_auth::{key_manager, signatures::secret_id};
use glimpse_base::ImageId;
use glimpse_model::image::{Attributes, Visibility};
use glimpse_protocol::encryption::{
    CINDER_PROPERTIES, DELETION_POLICY, Encryption, FORMAT, KEY_ID, LUKS, ON_IMAGE_DELETION,
    STANDARD_PROPERTIES,
};
use http::HeaderValue;
use uuid::Uuid;

use crate::{ApiError, ApiResult, state::ApiState};

/// The container and disk formats that an encrypted image can have.
const FORMAT_PAIRS: [(&str, &str); 3] = [("bare", "qcow2"), (LUKS, "raw"), (LUKS, "gpt")];

/// Returns true if the image names its key in `os_encrypt_key_id`.
pub(super) fn has_standard_key(attributes: &Attributes) -> bool {
    Encryption::of(attributes).is_some_and(|encryption| encryption.is_standard)
}

/// Fails with 400 if a new image describes its encryption incompletely or wrongly, or is encrypted and not private.
pub(super) fn check_new_image(attributes: &Attributes) -> ApiResult<()> {
    let properties = &attributes.properties;
    let has_any = |names: &[&str]| names.iter().any(|name| properties.contains_key(*name));
    let value = |name: &str| properties.get(name)?.as_deref();
    let container_format = attributes.container_format.as_deref().unwrap_or_default();
    let disk_format = attributes.disk_format.as_deref().unwrap_or_default();
    if container_format != LUKS && !has_any(&STANDARD_PROPERTIES) {
        return Ok(());
    }

    let requirement = if has_any(&CINDER_PROPERTIES) {
        "cannot have both os_encrypt_* and cinder_encryption_key_* properties"
    } else if value(KEY_ID).is_none_or(|id| Uuid::try_parse(id).is_err()) {
        "needs the UUID of its key in os_encrypt_key_id"
    } else if value(FORMAT) != Some("LUKSv1") {
        "needs the value LUKSv1 in os_encrypt_format"
    } else if !matches!(
        value(DELETION_POLICY),
        None | Some(ON_IMAGE_DELETION | "do_not_delete")
    ) {
        "can have only on_image_deletion or do_not_delete in os_encrypt_key_deletion_policy"
    } else if !FORMAT_PAIRS.contains(&(container_format, disk_format)) {
        "needs the container_format luks with the disk_format raw or gpt, or bare with qcow2"
    } else if attributes.visibility != Visibility::Private {
        "must be created with the visibility private, because its key belongs to one project"
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(format!(
        "An encrypted image {requirement}."
    )))
}

/// Fails with 403 if a patch changes how an image is encrypted, or opens an encrypted image to other projects. An image
/// whose properties Glance has renamed can have any visibility, so it may still be made private.
pub(super) fn check_change(before: &Attributes, after: &Attributes) -> ApiResult<()> {
    let has_key = has_standard_key(before);
    let is_changed = |name: &str| before.properties.get(name) != after.properties.get(name);
    for name in STANDARD_PROPERTIES {
        if is_changed(name) && (has_key || after.properties.contains_key(name)) {
            return Err(ApiError::forbidden(format!(
                "Attribute '{name}' can be set only when an image is created."
            )));
        }
    }
    if !has_key {
        return Ok(());
    }

    let changed =
        if before.visibility != after.visibility && after.visibility != Visibility::Private {
            Some("visibility")
        } else if before.disk_format != after.disk_format {
            Some("disk_format")
        } else if before.container_format != after.container_format {
            Some("container_format")
        } else {
            CINDER_PROPERTIES.into_iter().find(|name| is_changed(name))
        };
    match changed {
        Some(name) => Err(ApiError::forbidden(format!(
            "Attribute '{name}' of an encrypted image cannot be changed."
        ))),
        None => Ok(()),
    }
}

/// An image as a consumer of its key. The key manager's clients refuse to delete a key that has consumers.
pub(crate) struct KeyConsumer {
    image: ImageId,
    key: Uuid,
    /// The token of the user who creates, deletes or restores the image.
    token: Option<HeaderValue>,
}

impl KeyConsumer {
    /// Returns `None` unless the image names its key in `os_encrypt_key_id`.
    pub(crate) fn new(
        image: ImageId,
        attributes: &Attributes,
        token: Option<&HeaderValue>,
    ) -> Option<Self> {
        let encryption = Encryption::of(attributes).filter(|encryption| encryption.is_standard)?;
        Some(Self {
            image,
            key: secret_id(encryption.key_id?)?,
            token: token.cloned(),
        })
    }

    /// Registers the image. Fails if the key manager does not confirm the key, but not if there is no key manager.
    pub(super) async fn register(&self, app: &ApiState) -> ApiResult<()> {
        let added = app
            .key_manager
            .add_consumer(self.key, self.image, self.token.as_ref());
        match Box::pin(added).await {
            Ok(()) | Err(key_manager::Error::Nowhere) => Ok(()),
            Err(key_manager::Error::NotFound) => Err(ApiError::bad_request(
                "The key manager has no key with the ID in os_encrypt_key_id.",
            )),
            Err(key_manager::Error::Refused) => Err(ApiError::forbidden(
                "The key manager does not let you use the key in os_encrypt_key_id.",
            )),
            Err(cause) => Err(ApiError::unavailable(
                "The key manager is unavailable. Retry later.",
            )
            .with_cause(cause)),
        }
    }

    /// Registers an image that is kept whatever the key manager says. A failure is only logged.
    pub(super) async fn register_if_possible(&self, app: &ApiState) {
        if let Err(error) = self.register(app).await {
            tracing::warn!(
                image.id = %self.image,
                secret = %self.key,
                ?error,
                "cannot register the image as a consumer of its encryption key"
            );
        }
    }

    /// Removes the registration. A failure is only logged.
    pub(crate) async fn unregister(&self, app: &ApiState) {
        let removed = app
            .key_manager
            .remove_consumer(self.key, self.image, self.token.as_ref());
        match Box::pin(removed).await {
            Ok(()) | Err(key_manager::Error::Nowhere | key_manager::Error::NotFound) => {}
            Err(error) => tracing::warn!(
                image.id = %self.image,
                secret = %self.key,
                %error,
                "cannot remove the image from the consumers of its encryption key"
            ),
        }
    }
}
