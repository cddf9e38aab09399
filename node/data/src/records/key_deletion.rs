//! Deletes an image's encryption key along with the image, when the image's properties ask for that.
//!
//! The key deletion is recorded in the registry before the image is deleted, so that no outage or crash can lose it. It
//! is performed once the image can no longer be restored, with the token of the user who deleted the image. That token
//! is kept in memory only.
//!
//! Any user can name any key in their own image, so a key is deleted only if it belongs to the image's project. The key
//! manager reveals only whether a key belongs to the caller's project (see `delete_key_with_token`), so the caller must
//! be in the image's project. The service account is used only on behalf of a caller who could have deleted the key.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_auth::{
    Context,
    key_manager::{self, tokens::Token},
    signatures,
};
use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Image;
use glimpse_protocol::encryption::Encryption;
use glimpse_registry::{Error, View, lost_changes, restoring};
use http::HeaderValue;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::table::KEY_DELETIONS;
use crate::services::Services;

/// The number of images that are read between two yields to other tasks.
const PAGE: usize = 256;

/// A pending key deletion, as recorded in the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingKeyDeletion {
    /// The ID of the key in the key manager.
    pub secret: String,
    /// When the deletion was recorded.
    pub since: Timestamp,
    /// Raft ID of the node that holds the caller's token.
    pub node: u64,
    #[serde(default)]
    right: DeletePermission,
    /// The project that owns the image. Absent in records written by older versions.
    #[serde(default)]
    project: Option<String>,
}

/// What is known about the caller's permission to delete the key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
enum DeletePermission {
    /// The caller has no permission, or it was not checked.
    #[default]
    Unproven,
    /// The key manager has confirmed the caller's permission.
    Proven,
    /// The key manager could not be asked. The user with this ID may delete the key if they turn out to be its creator.
    IfCreator(String),
}

impl DeletePermission {
    async fn check(
        services: &Services,
        secret: Uuid,
        caller: &Context,
        token: Option<&HeaderValue>,
    ) -> Self {
        if !services.config.key_manager.use_service_account {
            return Self::Unproven;
        }
        let managed = services.key_manager.is_managed_by(secret, token).await;
        match (managed, &caller.user_id) {
            (Ok(()), _) => Self::Proven,
            // Exclude admins, because a key that an admin created may belong to any project.
            (Err(key_manager::Error::Unavailable(_)), Some(user)) if !caller.is_admin => {
                Self::IfCreator(user.clone())
            }
            (Err(_), _) => Self::Unproven,
        }
    }
}

/// An encryption key whose image is about to be deleted.
pub struct KeyToDelete {
    image: ImageId,
    secret: Uuid,
    /// The caller's token, or `None` if the caller is not in the image's project.
    token: Option<Token>,
}

/// Records a pending deletion of the image's encryption key, if the image's properties request one.
pub async fn queue_key_deletion(
    services: &Services,
    image: &Image,
    caller: &Context,
    token: Option<&HeaderValue>,
) -> Result<Option<KeyToDelete>, Error> {
    let secret = Encryption::of(&image.attributes)
        .filter(|encryption| encryption.deletes_key && !image.attributes.protected)
        .and_then(|encryption| signatures::secret_id(encryption.key_id?));
    let Some(secret) = secret else {
        // No key is to be deleted. Cancel any key deletion queued by an earlier, failed attempt to delete the image.
        remove_pending_deletion(services, image.id).await?;
        return Ok(None);
    };

    let mut to_delete = KeyToDelete {
        image: image.id,
        secret,
        token: None,
    };
    if caller.project_id != image.attributes.owner {
        remove_pending_deletion(services, image.id).await?;
        return Ok(Some(to_delete));
    }

    let registry = &services.registry;
    let tokens = &services.key_manager.tokens;
    let pending = PendingKeyDeletion {
        right: DeletePermission::check(services, secret, caller, token).await,
        secret: secret.to_string(),
        since: registry.shared_clock(),
        node: registry.node(),
        project: image.attributes.owner.clone(),
    };
    let mut token = token.cloned();
    token.iter_mut().for_each(|token| token.set_sensitive(true));
    let token = to_delete.token.insert(Arc::new(token));

    let _guard = tokens.record_lock.lock().await;
    if key_deletion_queue_has_room(services, image)? {
        KEY_DELETIONS.note(image.id).put(registry, &pending).await?;
        tokens.by_image.lock().insert(image.id, Arc::clone(token));
    } else {
        remove_pending_deletion(services, image.id).await?;
    }
    Ok(Some(to_delete))
}

/// Returns true if the image's project may queue another key deletion. It must have fewer queued than there are free
/// slots, so one project gets at most half of the queue, and the next at most half of the rest.
fn key_deletion_queue_has_room(services: &Services, image: &Image) -> Result<bool, Error> {
    let mut all_pending = pending_key_deletions(&services.registry.read_local())?;
    all_pending.remove(&image.id);
    let own = all_pending
        .values()
        .filter(|pending| pending.project == image.attributes.owner);
    Ok(own.count() + all_pending.len() < services.config.workers.purger.max_secrets)
}

impl KeyToDelete {
    /// Deletes the key after its image has been deleted; a failure here does not affect the image's deletion. The key
    /// is left to the purger if the image can still be restored, the original of this restored cluster may still need
    /// the key, or the key manager is unavailable.
    pub async fn delete_key(self, services: &Services) {
        let image = self.image;
        let secret = self.secret;
        let Some(token) = &self.token else {
            tracing::warn!(
                image.id = %image,
                %secret,
                "the image's encryption key was not deleted: the image was deleted by a user of another project"
            );
            services.data.metrics.purger_left_keys.inc();
            return;
        };

        let defer = || {
            let note = KEY_DELETIONS.note(image);
            if !matches!(services.registry.has_note(note.key()), Ok(true)) {
                tracing::warn!(
                    image.id = %image,
                    %secret,
                    "the image's encryption key will not be deleted: its deletion could not be queued"
                );
                services.data.metrics.purger_unremembered_keys.inc();
            }
        };

        if !matches!(services.registry.image_local(image), Ok(None))
            || restoring::is_unconfirmed(&services.registry)
            || is_data_kept(services, image)
        {
            return defer();
        }
        let deleted = delete_key_with_token(services, secret, image, Option::as_ref(token)).await;
        if let Err(error) = tolerate_missing_or_used_key(image, secret, deleted) {
            tracing::warn!(image.id = %image, %secret, %error, "cannot delete the image's encryption key");
            if matches!(error, key_manager::Error::Unavailable(_)) {
                return defer();
            }
            services.data.metrics.purger_left_keys.inc();
        }

        if let Err(error) = remove_pending_deletion(services, image).await {
            tracing::debug!(
                image.id = %image,
                %error,
                "cannot remove a key deletion from the queue; the purger will remove it"
            );
        }
    }
}

/// Returns true if the image's data is kept because the database has lost changes. It is useless without its key.
fn is_data_kept(services: &Services, image: ImageId) -> bool {
    lost_changes::keeps_data(&services.registry.read_local(), image).unwrap_or(true)
}

/// Deletes a key only if it belongs to the token's project. Without this check, an admin's token would delete any
/// project's key.
async fn delete_key_with_token(
    services: &Services,
    secret: Uuid,
    image: ImageId,
    token: Option<&HeaderValue>,
) -> Result<(), key_manager::Error> {
    match is_key_of_another_image(services, secret, image).await {
        Ok(false) => {}
        Ok(true) => return Err(key_manager::Error::InUse),
        Err(error) => return Err(key_manager::Error::Unavailable(error.to_string())),
    }

    services.key_manager.is_managed_by(secret, token).await?;
    services.key_manager.delete(secret, image, token).await
}

/// Returns true if another image, even a deleted one that can be restored, has this key in `os_encrypt_key_id`. The key
/// manager does not know of an image whose properties Glance has renamed, or of any image if it lacks consumers.
async fn is_key_of_another_image(
    services: &Services,
    secret: Uuid,
    image: ImageId,
) -> Result<bool, Error> {
    let view = services.registry.read().await?;

    // The index of properties cannot help, because the same key can be written in capitals or as a URL.
    let has_key = |other: &Image| {
        let key = Encryption::of(&other.attributes).filter(|encryption| encryption.is_standard);
        key.and_then(|key| signatures::secret_id(key.key_id?)) == Some(secret)
    };
    for page in view.pages(PAGE) {
        if page?
            .iter()
            .any(|other| other.id != image && has_key(other))
        {
            return Ok(true);
        }
        tokio::task::yield_now().await;
    }
    Ok(false)
}

impl PendingKeyDeletion {
    /// Deletes the key with the token of the user who deleted the image, or else with the service account on that
    /// user's behalf.
    pub async fn delete_key(
        &self,
        services: &Services,
        image: ImageId,
    ) -> Result<(), key_manager::Error> {
        if restoring::is_unconfirmed(&services.registry) {
            let reason = restoring::UNCONFIRMED_REASON.to_owned();
            return Err(key_manager::Error::Unavailable(reason));
        }
        if is_data_kept(services, image) {
            let reason = lost_changes::REASON.to_owned();
            return Err(key_manager::Error::Unavailable(reason));
        }

        let manager = &services.key_manager;
        let Some(secret) = signatures::secret_id(&self.secret) else {
            return Ok(());
        };
        let deleted = async {
            // Without a valid user token there is no service catalog to find the key manager in. So a missing endpoint,
            // like a refusal, leads to an attempt with the service account.
            let token = manager.tokens.get(image);
            let refusal = match delete_key_with_token(services, secret, image, token.as_ref()).await
            {
                Err(error @ (key_manager::Error::Refused | key_manager::Error::Nowhere)) => error,
                other => return other,
            };
            let Some(own) = manager.own_token().await? else {
                return Err(refusal);
            };
            let is_permitted = match &self.right {
                DeletePermission::Unproven => false,
                DeletePermission::Proven => true,
                DeletePermission::IfCreator(user) => {
                    manager.creator(secret, &own).await?.as_ref() == Some(user)
                }
            };
            if is_permitted {
                manager.delete(secret, image, Some(&own)).await
            } else {
                Err(key_manager::Error::Refused)
            }
        };
        tolerate_missing_or_used_key(image, secret, deleted.await)
    }
}

/// Interprets the result of a key deletion. Nothing is left to do for a key that is already gone or still in use.
fn tolerate_missing_or_used_key(
    image: ImageId,
    secret: Uuid,
    deleted: Result<(), key_manager::Error>,
) -> Result<(), key_manager::Error> {
    match deleted {
        Ok(()) => tracing::info!(image.id = %image, "deleted the image's encryption key"),
        Err(key_manager::Error::NotFound) => {}
        Err(key_manager::Error::InUse) => {
            tracing::warn!(image.id = %image, %secret, "the image's encryption key was kept, because it has consumers");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns the pending key deletion of an image, or `None` if it has none or the record cannot be parsed.
pub fn pending_key_deletion(
    view: &View,
    image: ImageId,
) -> Result<Option<PendingKeyDeletion>, Error> {
    KEY_DELETIONS.note(image).get(view)
}

/// Returns all pending key deletions. Their number is limited by `max_secrets`.
pub fn pending_key_deletions(view: &View) -> Result<BTreeMap<ImageId, PendingKeyDeletion>, Error> {
    Ok(BTreeMap::from_iter(KEY_DELETIONS.by_image(view)?))
}

/// Removes the image's pending key deletion and its token, if there is one.
pub async fn remove_pending_deletion(services: &Services, image: ImageId) -> Result<(), Error> {
    let note = KEY_DELETIONS.note(image);
    if services.registry.has_note(note.key())? {
        note.remove(&services.registry).await?;
        services.key_manager.tokens.by_image.lock().remove(&image);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_deletion_record_without_newer_fields_is_parsed() {
        let pending: PendingKeyDeletion =
            serde_json::from_str(r#"{"secret":"a","since":1,"node":2}"#).unwrap();
        assert_eq!(
            (pending.right, pending.project),
            (DeletePermission::Unproven, None)
        );
    }
}
