//! What is done with an image as a whole. Everything here blocks.

use std::{ffi::CStr, io, sync::Arc};

use rustix::io::Errno;

use super::{
    ffi::{Image, Pool, Snapshot},
    location::SNAPSHOT,
};
use crate::{Attempt, remote::mark};

/// The key of an image's metadata that has its [`mark`].
pub(super) const MARK: &CStr = c"glimpse.put";

/// `None` for these errors.
fn but_for<T>(expected: &[Errno], result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error)
            if Errno::from_io_error(&error).is_some_and(|errno| expected.contains(&errno)) =>
        {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// `None` for what is not there.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    but_for(&[Errno::NOENT], result)
}

/// Its [`mark`]. Images of the first format have no metadata, and what is too long is none.
pub(super) fn mark_of(image: &Image) -> io::Result<Option<String>> {
    but_for(
        &[Errno::NOENT, Errno::OPNOTSUPP, Errno::RANGE],
        image.metadata(MARK),
    )
}

/// The image under a key if this owner has begun it and not finished it; or, without an id, the remains of one
/// whose maker or remover was killed: they cannot be opened, but take room or keep the name.
pub(super) fn attempt(pool: &Arc<Pool>, owner: &str, key: &str) -> io::Result<Option<Attempt>> {
    let Some(image) = found(pool.view(key, None))? else {
        let (key, id) = (key.to_owned(), String::new());
        let remains = found(pool.find_name(&key))?.is_some() || pool.names()?.contains(&key);
        return Ok(remains.then_some(Attempt { key, id }));
    };
    if image.has_snapshot(SNAPSHOT)? {
        return Ok(None);
    }
    let is_ours = match mark_of(&image)? {
        // An image is made empty and then marked: who is killed in between leaves one that holds nothing.
        None => image.size()? == 0,
        mark => mark::is_of(mark.as_deref(), owner, key),
    };
    let (key, id) = (key.to_owned(), image.id()?);
    Ok(is_ours.then_some(Attempt { key, id }))
}

/// Removes the image of an attempt, finished or not, but none that has its name since.
pub(super) fn take_back(pool: &Arc<Pool>, attempt: &Attempt) -> io::Result<()> {
    let id = || found(pool.view(&attempt.key, None).and_then(|image| image.id()));
    if id()?.is_some_and(|id| id == attempt.id) {
        // A step may stall while another node removes the image and puts a new one under its name.
        let is_same = || !matches!(id(), Ok(Some(id)) if id != attempt.id);
        let removed = remove(pool, &attempt.key, SNAPSHOT, &is_same);
        but_for(&[Errno::NOENT, Errno::CANCELED], removed)?;
    }
    Ok(())
}

/// Removes an image and that snapshot of it, from wherever an earlier try ended. `EBUSY` while it has clones or is being
/// written. One with other snapshots goes to the trash, where they stay of use (image-api 7.3).
///
/// A call of librbd cannot be interrupted, so `is_wanted` is asked before each step that destroys something. Once the caller
/// has given up, its lease may be over and the name may belong to a new image.
pub(super) fn remove(
    pool: &Arc<Pool>,
    name: &str,
    snapshot: &str,
    is_wanted: &dyn Fn() -> bool,
) -> io::Result<()> {
    let go_on = || is_wanted().then_some(()).ok_or(Errno::CANCELED);
    pool.make_trash()?;
    if let Some(image) = found(pool.edit(name))?
        && image.has_snapshot(snapshot)?
    {
        // Protection heeds only clones of the first format.
        if pool.view(name, Some(snapshot))?.has_clones()? {
            return Err(Errno::BUSY.into());
        }
        go_on()?;
        // It is not protected, or cannot be.
        but_for(
            &[Errno::INVAL, Errno::NOSYS],
            image.snapshot(Snapshot::Unprotect, snapshot),
        )?;
        go_on()?;
        image.snapshot(Snapshot::Remove, snapshot)?;
    }
    go_on()?;
    // If this call stalls and then meets a new image, Ceph refuses it: that image is open or has its snapshot.
    if but_for(&[Errno::NOTEMPTY], pool.remove(name))?.is_none() {
        go_on()?;
        pool.move_to_trash(name)?;
    }
    Ok(())
}
