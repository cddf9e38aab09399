//! The `LOCK` file, which gives one process exclusive access to a data directory.

use std::{
    fs::File,
    io::{self, Seek as _, Write as _},
    path::Path,
};

use rustix::fs::FlockOperation;

use super::{
    error::{DataDirError, path_error},
    files::private_file_write_options,
};

/// Takes the lock without waiting, and writes this process's ID to the file. Closing the file releases the lock.
pub(super) fn lock(root: &Path) -> Result<File, DataDirError> {
    let path = root.join("LOCK");
    let opened = private_file_write_options()
        .read(true)
        .truncate(false)
        .open(&path);
    let mut file = opened.map_err(path_error(&path))?;
    if !file.metadata().map_err(path_error(&path))?.is_file() {
        return Err(path_error(&path)(io::Error::other("not a regular file")));
    }
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let text = io::read_to_string(&file).unwrap_or_default();
            return Err(DataDirError::Locked {
                dir: root.to_owned(),
                pid: text.trim().parse().ok(),
            });
        }
        Err(cause) => return Err(path_error(&path)(cause.into())),
    }
    file.set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| writeln!(file, "{}", std::process::id()))
        .map_err(path_error(&path))?;
    Ok(file)
}
