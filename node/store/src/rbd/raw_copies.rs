//! The RBD images that hold raw copies of qcow2 images, for Nova and Cinder to clone.
//!
//! Their names are not valid keys. No listing of the store shows them, so no release takes one for an orphan or for an
//! unfinished upload.

use std::sync::Arc;

use super::{client::Client, location::SNAPSHOT, write::RbdWrite};
use crate::{Result, Store, key::validate_key};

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
