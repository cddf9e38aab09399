//! Commits and removes the store objects of uploads, addressed by key.
//!
//! A key is an image ID, and an image has at most one object per store, so the key identifies whatever an upload may
//! have left behind.

use std::sync::Arc;

use glimpse_cache::{CHUNK_SIZE, Manifest};
use glimpse_model::image::ManifestRef;
use glimpse_registry::command::UploadedData;
use glimpse_store::{Stat, Store, StoreError, Stored, Write};

use crate::{
    pipeline::{Received, TransferError},
    plane::DataPlane,
    stores::named::NamedStore,
};

/// A failure to commit uploaded data.
pub struct CommitFailure {
    /// The cause of the failure.
    pub broken: TransferError,
    /// What the failure may have left in the store.
    pub left: CommitLeftover,
}

/// What a failed commit leaves in the store.
pub enum CommitLeftover {
    /// Nothing that this upload wrote.
    Nothing,
    /// An object may or may not exist under the key.
    Perhaps,
    /// The object at this URL.
    Object(String),
}

/// Makes the object and its manifest durable, concurrently. Afterwards the object is visible in its store.
///
/// It is no failure if the node's own disk refuses the manifest, which any node can compute again from the object.
pub async fn finish(
    plane: &DataPlane,
    store: &NamedStore,
    writer: Box<dyn Write>,
    received: Received,
) -> Result<(UploadedData, Manifest), CommitFailure> {
    let Received {
        size,
        verdict,
        digests,
    } = received;
    let manifests = Arc::clone(&plane.manifests);
    let manifest = digests.manifest;
    let keep = glimpse_base::concurrency::spawn_blocking(move || {
        let name = manifests.put(&manifest).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot save the manifest of an upload");
            manifest.encode().0
        });
        (name, manifest)
    });
    let (stored, kept) = tokio::join!(writer.finish(), keep);
    let kept =
        kept.map_err(|error| TransferError::Fault(format!("cannot save the manifest: {error}")));

    let Stored { url, size: written } = stored.map_err(|error| CommitFailure {
        // `Exists` means that this upload did not write the object. After any other error, it may have done so anyway.
        left: if matches!(error, StoreError::Exists) {
            CommitLeftover::Nothing
        } else {
            CommitLeftover::Perhaps
        },
        broken: error.into(),
    })?;
    let failure = |broken| CommitFailure {
        broken,
        left: CommitLeftover::Object(url.clone()),
    };
    let (name, manifest) = kept.map_err(failure)?;
    if written != size {
        let text = format!("the store wrote {written} of {size} bytes");
        return Err(failure(TransferError::Fault(text)));
    }

    let data = UploadedData {
        size,
        // Empty data has a null virtual size, as in Glance.
        virtual_size: verdict.virtual_size.filter(|bytes| *bytes > 0),
        checksum: digests.md5,
        os_hash_algo: plane.config.api.hashing_algorithm.as_str().to_owned(),
        os_hash_value: digests.hash,
        manifest: ManifestRef {
            name: name.0,
            length: size,
            chunk_size: CHUNK_SIZE,
        },
        location: store.location(url),
    };
    Ok((data, manifest))
}

/// Removes whatever this node wrote under `key` and returns whether an object existed. Nothing else may write or delete
/// the key concurrently. Objects that predate the store's setup, and entries that are not objects, were not written by
/// an upload and are kept.
pub async fn remove_key(named: &NamedStore, key: &str) -> Result<bool, StoreError> {
    let store = named.own().as_ref();
    // Fail fast if the store is known to be down.
    named.health.check()?;
    match glimpse_store::discard_attempts(store, key).await {
        // Do not fail: unfinished multipart uploads do not block a later upload, and the store's credentials may never
        // be allowed to list them.
        Err(error @ StoreError::Denied(_)) => {
            tracing::warn!(
                store = named.name,
                key,
                %error,
                "cannot remove the parts of unfinished uploads; they may remain in the store"
            );
        }
        discarded => discarded?,
    }
    let mut removed = false;
    for url in store.urls(key)? {
        match remove_uploaded(named, &url).await {
            // Do not fail: the project's Swift account may never become accessible. If it does, the orphan scan removes
            // the object.
            Err(error @ StoreError::Denied(_)) if store.projects().is_some() => {
                tracing::warn!(
                    store = named.name,
                    key,
                    %error,
                    "cannot remove an upload's object; it may remain in the store"
                );
            }
            outcome => removed |= outcome?,
        }
    }
    Ok(removed)
}

/// Removes the object at `url` if an upload wrote it, and returns whether it was removed.
pub async fn remove_uploaded(named: &NamedStore, url: &str) -> Result<bool, StoreError> {
    let store = named.own().as_ref();
    named.health.check()?;
    match store.stat(url).await {
        Ok(Stat { foreign: false, .. }) => return remove(store, url).await,
        Ok(Stat { foreign: true, .. }) | Err(StoreError::BadLocation) => tracing::error!(
            store = named.name,
            url,
            "an object that no upload wrote blocks uploads to this image ID; it is left in place"
        ),
        Err(StoreError::NotFound) => {}
        Err(error) => return Err(error),
    }
    Ok(false)
}

/// Runs [`remove_key`] on every reachable node. An object on an unreachable node becomes an orphan there.
pub async fn remove_key_everywhere(named: &NamedStore, key: &str) -> Result<bool, StoreError> {
    let removed = remove_key(named, key).await?;
    if let Some(all) = &named.elsewhere {
        all.remove_key(key).await;
    }
    Ok(removed)
}

/// Deletes an object and returns whether it existed.
pub async fn remove(store: &dyn Store, url: &str) -> Result<bool, StoreError> {
    match store.delete(url).await {
        Ok(()) => Ok(true),
        Err(StoreError::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}
