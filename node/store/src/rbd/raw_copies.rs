//! The RBD images that hold raw copies of qcow2 images, for Nova and Cinder to clone.
//!
//! Their names are not valid keys. No listing of the store shows them, so no release takes one for an orphan or for an
//! unfinished upload.

use std::{io, sync::Arc};

use super::{client::Client, ffi::Pool, location::SNAPSHOT, write::RbdWrite};
use crate::{Result, Store, StoreError, key::validate_key};

/// How the name of every raw copy starts.
pub const RAW_COPY_PREFIX: &str = "glimpse_raw.";

/// Ceph's number for Mimic, the first release whose clients can open clones of format 2.
const MIMIC: i8 = 13;

/// Returns the URL of the raw copy with this key. Returns `None` until the store has connected.
pub fn raw_copy_url(store: &dyn Store, key: &str) -> Option<String> {
    let url = store.urls(key).ok()?.pop()?;
    let pool = url.strip_suffix(&format!("/{key}/{SNAPSHOT}"))?;
    Some(format!("{pool}/{RAW_COPY_PREFIX}{key}/{SNAPSHOT}"))
}

pub(super) async fn begin(client: &Arc<Client>, key: &str, size: u64) -> Result<RbdWrite> {
    let name = format!("{RAW_COPY_PREFIX}{}", validate_key(key)?);
    let session = client.get_or_connect().await?;
    if !session
        .run_blocking(|pool| makes_format_2_clones(pool))
        .await?
    {
        return Err(StoreError::Unsupported(
            "raw copies need clones of format 2; run `ceph osd set-require-min-compat-client mimic`",
        ));
    }

    let write = RbdWrite::begin(Arc::clone(client), name, Some(size)).await?;
    Ok(write.thin())
}

/// Returns true if a client with this node's Ceph settings makes clones of format 2. Blocks.
fn makes_format_2_clones(pool: &Pool) -> io::Result<bool> {
    let format = pool.config_option(c"rbd_default_clone_format")?;
    Ok(format == "2" || format == "auto" && pool.oldest_allowed_client_release()? >= MIMIC)
}
