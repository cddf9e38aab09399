//! The internal records that mark an unfinished restore, of the whole cluster or of one image.
//!
//! A restored cluster has the credentials and the pending work of the original, which may still be running. It
//! therefore changes nothing outside itself until an operator confirms that it replaces the original.

use glimpse_base::{ImageId, Timestamp};
use glimpse_replication::Fault;
use redb::{ReadableTable as _, WriteTransaction};

use crate::{
    Registry, checkpoint,
    encoding::{decode_table_value, encode_table_value, fault},
    lost_changes::LAST_LOSS,
    tables::{META, note_key},
};

/// The key of the record that exists from a restore until its confirmation. It lists the IDs of the clusters that this
/// one is to replace, separated by spaces. There are several if the backup came from an unconfirmed cluster.
pub const UNCONFIRMED: &str = "unconfirmed-restore";

/// The key of a record that a restore writes together with [`UNCONFIRMED`]. A backup may show an image to projects that
/// have since lost access to it, so only admins are served while both exist. A cluster that an earlier release has
/// restored lacks this record, and keeps serving its users after an upgrade.
pub const ADMINS_ONLY: &str = "restore-admins-only";

/// The reason that is given for a change that waits for the confirmation.
pub const UNCONFIRMED_REASON: &str = "this cluster was restored from a backup, and deletes no data, changes no remote \
    store, site or key and sends no notification yet. If it replaces the original cluster, run \
    `glimpse restore --confirm`";

/// Returns true if the cluster was restored and is not confirmed, according to this node's local state. A read error
/// counts as unconfirmed.
pub fn is_unconfirmed(registry: &Registry) -> bool {
    !matches!(registry.has_note(UNCONFIRMED), Ok(false))
}

/// Returns true if the cluster serves only admins, according to this node's local state.
pub fn serves_only_admins(registry: &Registry) -> crate::Result<bool> {
    Ok(registry.has_note(ADMINS_ONLY)? && registry.has_note(UNCONFIRMED)?)
}

/// Returns the key of the record that exists while an image is being restored from a backup. Meanwhile, no client may
/// take the image's ID or give it data.
pub fn image_key(id: ImageId) -> String {
    format!("restoring/{id}")
}

/// Replaces the [`UNCONFIRMED`] record with what `edit` makes of it, and sets or removes [`ADMINS_ONLY`] with it.
/// Records `now` as the time of the [last loss](LAST_LOSS).
pub(crate) fn mark_restored(
    transaction: &WriteTransaction,
    now: Timestamp,
    edit: &mut dyn FnMut(Option<String>) -> Option<String>,
) -> Result<(), Fault> {
    const WHAT: &str = "marking a restored registry";
    let key = note_key(UNCONFIRMED);
    let mut table = checkpoint::open_table_for_write(transaction, META, WHAT)?;
    let before: Option<String> = match table.get(key.as_slice()).map_err(fault(WHAT))? {
        Some(value) => Some(decode_table_value(WHAT, value.value())?),
        None => None,
    };
    let time = encode_table_value(&now.0.to_string())?;
    table
        .insert(note_key(LAST_LOSS).as_slice(), time.as_slice())
        .map_err(fault(WHAT))?;

    let after = edit(before);
    for key in [key, note_key(ADMINS_ONLY)] {
        if let Some(after) = &after {
            let value = encode_table_value(after)?;
            table
                .insert(key.as_slice(), value.as_slice())
                .map_err(fault(WHAT))?;
        } else {
            table.remove(key.as_slice()).map_err(fault(WHAT))?;
        }
    }
    Ok(())
}
