//! Operations on whole RBD images: finding unfinished uploads and removing images. Everything here blocks.

use std::{ffi::CStr, io, sync::Arc};

use rustix::io::Errno;

use super::{
    ffi::{Image, Pool, SnapshotOp},
    location::SNAPSHOT,
};
use crate::{Attempt, remote::mark};

/// The RBD metadata key whose value, the [`mark`], records which upload created the image.
pub(super) const MARK_KEY: &CStr = c"glimpse.put";

/// Maps the `expected` errors to `Ok(None)`.
fn ignore_expected_errnos<T>(expected: &[Errno], result: io::Result<T>) -> io::Result<Option<T>> {
    let is_expected = |errno| expected.contains(&errno);
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(is_expected) => Ok(None),
        other => other.map(Some),
    }
}

/// Maps `ENOENT` to `Ok(None)`.
pub(super) fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    ignore_expected_errnos(&[Errno::NOENT], result)
}

/// Returns the [`mark`] that records which upload created the image. Returns `None` if there is none, if the image is
/// of RBD format 1, which has no metadata, or if the value is too long to be a mark.
pub(super) fn read_ownership_mark(image: &Image) -> io::Result<Option<String>> {
    let no_mark = [Errno::NOENT, Errno::OPNOTSUPP, Errno::RANGE];
    ignore_expected_errnos(&no_mark, image.metadata(MARK_KEY))
}

/// Returns the unfinished upload under `key`, if `owner` started it.
///
/// Also returns, with an empty ID, the remains of an image whose creation or removal was killed. Such remains cannot be
/// opened, but they use space or reserve the name.
pub(super) fn find_unfinished_upload(
    pool: &Arc<Pool>,
    owner: &str,
    key: &str,
) -> io::Result<Option<Attempt>> {
    let Some(image) = ignore_missing(pool.open_read_only(key, None))? else {
        let remains = ignore_missing(pool.require_image_name_exists(key))?.is_some()
            || pool.list_image_names()?.iter().any(|name| name == key);
        return Ok(remains.then(|| Attempt::new(key, "")));
    };
    if image.has_snapshot(SNAPSHOT)? {
        return Ok(None);
    }
    let is_own = match read_ownership_mark(&image)? {
        // An upload creates an empty image and then sets its mark. If an unmarked image is empty, assume that an upload
        // of this store was killed between the two steps.
        None => image.size()? == 0,
        mark => mark::ownership_mark_matches(mark.as_deref(), owner, key),
    };
    let id = image.id()?;
    Ok(is_own.then(|| Attempt::new(key, &id)))
}

/// Removes the image that an upload created, finished or not. Leaves a later image with the same name alone.
pub(super) fn remove_image_if_id_matches(pool: &Arc<Pool>, attempt: &Attempt) -> io::Result<()> {
    let id = || {
        let image = pool.open_read_only(&attempt.key, None);
        ignore_missing(image.and_then(|image| image.id()))
    };
    if id()?.is_some_and(|id| id == attempt.id) {
        // Recheck the image's ID before each step of the removal. While a step stalls, another node may remove the
        // image and create a new one with the same name.
        let is_same = || id().is_ok_and(|found| found.is_none_or(|id| id == attempt.id));
        let removed = remove_image_and_snapshot(pool, &attempt.key, SNAPSHOT, &is_same);
        ignore_expected_errnos(&[Errno::NOENT, Errno::CANCELED], removed)?;
    }
    Ok(())
}

/// Returns true if the snapshot that `image` was opened at has clones, all of format 1, which prevent its removal.
///
/// librbd lists clones without their format. If there are clones of both formats, only the attempt to unprotect the
/// snapshot reveals those of format 1.
pub(super) fn has_only_format_1_clones(image: &Image) -> io::Result<bool> {
    Ok(!image.has_format_2_clones()? && image.has_clones()?)
}

/// Removes an image and its snapshot `snapshot`, resuming an interrupted earlier removal. Fails with `EBUSY` while the
/// image has clones of format 1 or is being written. An image with clones of format 2 or with other snapshots is moved
/// to the trash, where they remain usable.
///
/// Calls `is_wanted` before each destructive step, and fails with `ECANCELED` if it returns false. A librbd call can
/// outlast the caller's timeout and its lease on the key, and by then the name may belong to a new image.
pub(super) fn remove_image_and_snapshot(
    pool: &Arc<Pool>,
    name: &str,
    snapshot: &str,
    is_wanted: &dyn Fn() -> bool,
) -> io::Result<()> {
    let check_wanted = || is_wanted().then_some(()).ok_or(Errno::CANCELED);
    pool.ensure_rbd_trash_object()?;
    if let Some(image) = ignore_missing(pool.open_writable(name))?
        && image.has_snapshot(snapshot)?
    {
        // Unprotecting would fail too, but the snapshot could not be cloned during the attempt.
        if has_only_format_1_clones(&pool.open_read_only(name, Some(snapshot))?)? {
            return Err(Errno::BUSY.into());
        }
        check_wanted()?;
        let unprotected = image.apply_snapshot_op(SnapshotOp::Unprotect, snapshot);
        // These errors mean that the snapshot is not protected or does not support protection.
        ignore_expected_errnos(&[Errno::INVAL, Errno::NOSYS], unprotected)?;
        check_wanted()?;
        image.apply_snapshot_op(SnapshotOp::Remove, snapshot)?;
    }
    check_wanted()?;
    // Even if this call stalls, it cannot remove a newer image of the same name: Ceph refuses to remove an image that
    // is open for an upload or has a snapshot.
    if ignore_expected_errnos(&[Errno::NOTEMPTY], pool.remove_image(name))?.is_none() {
        check_wanted()?;
        pool.move_to_trash(name)?;
    }
    Ok(())
}

/// Frees an image in the trash, unless it still has clones or is open.
pub(super) fn free_if_unused(pool: &Pool, id: &str) -> io::Result<()> {
    let in_use_or_gone = [Errno::NOTEMPTY, Errno::BUSY, Errno::NOENT];
    ignore_expected_errnos(&in_use_or_gone, pool.remove_from_trash(id)).map(drop)
}
