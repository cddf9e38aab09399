//! The end of an upload that will never finish: what it left goes, then its row.
//!
//! A live owner could still renew the lease, so first the upload is condemned: from then on the registry
//! neither renews nor finishes it. A crash between leaves the row, and the image is not free for a second
//! upload before all is done.

use std::sync::{Arc, Weak};

use glimpse_registry::{
    Error as RegistryError, Registry,
    image::{ImageId, Timestamp, UploadId, UploadRow},
};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use tokio::{sync::Mutex, time::Instant};

use crate::{app::App, data::objects};

/// An upload that will never finish.
pub struct Dead {
    /// To which image.
    pub image: ImageId,
    /// Which attempt.
    pub upload: UploadId,
    /// The end of its lease when it was found dead: one that was renewed since is not.
    pub lease_until: Timestamp,
    /// The store that was to have the data.
    pub store: String,
    /// Whether what lies there under the image's key is the upload's.
    pub has_object: bool,
}

impl Dead {
    /// As the registry has it.
    pub(crate) fn of(row: &UploadRow, has_object: bool) -> Self {
        Self {
            image: row.image_id,
            upload: row.upload.id,
            lease_until: row.upload.lease_until,
            store: row.upload.store.clone(),
            has_object,
        }
    }

    /// Quarantines a complete object under the image's key, since the registry may have lost the end of this upload or of an
    /// earlier one. An object that cannot be quarantined is no longer taken for the upload's, and stays.
    pub(crate) async fn quarantine(&mut self, app: &App) -> Result<(), StoreError> {
        if let Some(named) = app.place(&self.store).filter(|_| self.has_object) {
            self.has_object = app.quarantine(named, self.image).await?;
        }
        Ok(())
    }
}

/// It could not be done now; the upload stays until it can.
#[derive(Debug, thiserror::Error)]
pub enum Unresolved {
    /// The registry gave no answer.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The store, or staging, gave none.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Ends it; nothing happens where it lives after all, or has ended by itself. `true`: it was there to be ended.
/// After `until` it is another node's to do.
pub async fn resolve(app: &App, dead: &Dead, until: Option<Instant>) -> Result<bool, Unresolved> {
    // The slower one of two would remove what the next upload puts under the same key.
    let _one = lock_of(app, dead.image).lock_owned().await;
    end(&app.registry, dead, until, remove(app, dead)).await
}

/// One for each image, for as long as somebody has it: a store that hangs keeps no other upload waiting.
fn lock_of(app: &App, image: ImageId) -> Arc<Mutex<()>> {
    let mut locks = app.data.resolving.lock();
    locks.retain(|_, lock| lock.strong_count() > 0);
    let lock = locks
        .get(&image)
        .and_then(Weak::upgrade)
        .unwrap_or_default();
    locks.insert(image, Arc::downgrade(&lock));
    lock
}

async fn remove(app: &App, dead: &Dead) -> Result<(), StoreError> {
    let (id, store) = (dead.image, &dead.store);
    app.staging.parts.forget(id, dead.upload).await?;
    match app.place(store) {
        _ if !dead.has_object => {}
        // Its bytes are out of reach; the image need not wait for them.
        None => tracing::warn!(image.id = %id, store, "a dead upload went to a store that is gone"),
        Some(named) => {
            let removed = objects::remove_key_everywhere(named, &id.to_string()).await;
            let removed = removed.inspect_err(|error| {
                tracing::warn!(image.id = %id, store, %error, "a dead upload's data stays, and so does the upload");
            })?;
            let counters = &app.data.counters;
            counters.objects_reaped.add(u64::from(removed));
        }
    }
    Ok(())
}

/// The order of it. `remove` takes away what the upload left, but not after `until`: then this is another node's to do,
/// and what lies under the key may be the next upload's.
pub(crate) async fn end(
    registry: &Registry,
    dead: &Dead,
    until: Option<Instant>,
    remove: impl Future<Output = Result<(), StoreError>>,
) -> Result<bool, Unresolved> {
    let (id, upload) = (dead.image, dead.upload);
    if !is_planted("data is removed before its upload is condemned") {
        match registry.condemn_upload(id, upload, dead.lease_until).await {
            Ok(()) => {}
            Err(RegistryError::Rejected(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
    if until.is_some_and(|until| Instant::now() >= until) {
        return Ok(false);
    }
    match until {
        None => remove.await?,
        Some(until) => match tokio::time::timeout_at(until, remove).await {
            Ok(removed) => removed?,
            Err(_) => return Ok(false),
        },
    }
    match registry.abort_upload(id, upload).await {
        Ok(()) | Err(RegistryError::Rejected(_)) => Ok(true),
        Err(error) => Err(error.into()),
    }
}
