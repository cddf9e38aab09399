//! The lock by which a restore tells the directory of a running node from a copy of it, which has the same marker.

use std::{
    fs::{File, TryLockError},
    path::Path,
};

use glimpse_base::disk_space::is_on_network_file_system;

/// Takes a shared lock on a local directory, for as long as the returned file is open. Blocks.
///
/// A network share is left alone: other machines would not see the lock, and it would keep a stale mount busy.
pub(super) fn lock(dir: &Path) -> Option<File> {
    if is_on_network_file_system(dir).ok()? {
        return None;
    }
    let file = File::open(dir).ok()?;
    file.try_lock_shared().ok()?;
    Some(file)
}

/// Returns true if a running node on this machine has a store in this local directory. Blocks.
pub fn is_in_use(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}
