//! The RBD images that hold raw copies of qcow2 images, for Nova and Cinder to clone.
//!
//! Their names are not valid keys. The listing of the store's objects leaves them out, so no release takes one for an
//! orphan or for an unfinished upload.

use std::sync::Arc;

use super::{client::Client, images, location::SNAPSHOT, write::RbdWrite};
use crate::{Result, Store, errors::NotFoundExt as _, key::validate_key, remote::mark};

/// How the name of every raw copy starts.
pub const RAW_COPY_PREFIX: &str = "glimpse_raw.";

/// Returns the URL of the raw copy with this key. Returns `None` until the store has connected.
pub fn raw_copy_url(store: &dyn Store, key: &str) -> Option<String> {
    let url = store.urls(key).ok()?.pop()?;
    let pool = url.strip_suffix(&format!("/{key}/{SNAPSHOT}"))?;
    Some(format!("{pool}/{RAW_COPY_PREFIX}{key}/{SNAPSHOT}"))
}

pub(super) async fn begin(client: &Arc<Client>, key: &str, size: u64) -> Result<RbdWrite> {
    let name = format!("{RAW_COPY_PREFIX}{}", validate_key(key)?);
    let write = RbdWrite::begin(Arc::clone(client), name, Some(size)).await?;
    Ok(write.thin())
}

pub(super) async fn list_keys(client: &Arc<Client>) -> Result<Vec<String>> {
    let session = client.get_or_connect().await?;
    let names = session.run_blocking(|pool| pool.list_image_names()).await?;
    let keys = names
        .iter()
        .filter_map(|name| name.strip_prefix(RAW_COPY_PREFIX));
    Ok(keys.map(str::to_owned).collect())
}

pub(super) async fn find_writer(client: &Arc<Client>, key: &str) -> Result<Option<String>> {
    let name = format!("{RAW_COPY_PREFIX}{}", validate_key(key)?);
    let session = client.get_or_connect().await?;
    let writer = session.run_blocking(move |pool| {
        let found = images::read_ownership_mark(&pool.open_read_only(&name, None)?)?;
        Ok(found.and_then(|found| mark::ownership_mark_cluster(&found, &name)))
    });
    Ok(writer.await.optional()?.flatten())
}
