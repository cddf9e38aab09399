//! Writes the files that commands create for the user, so that each appears whole or not at all.
//!
//! The content is written under another name, and [`publish`] gives it its final name. A process that is killed can
//! leave a file `unfinished-*.part` behind, but never a partial file under the final name. All functions block.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tempfile::NamedTempFile;

use crate::durable::{directory_of, sync_directory};

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file whose permissions the umask decides.
pub const ORDINARY: u32 = 0o666;

/// What to do if a file already has the final name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    /// Keep that file, and fail with [`ErrorKind::AlreadyExists`].
    Fail,
    /// Replace that file.
    Replace,
}

/// A file that does not have its final name yet. Dropping it removes it.
#[derive(Debug)]
pub struct PendingFile {
    temporary: NamedTempFile,
    path: PathBuf,
    if_exists: IfExists,
}

impl PendingFile {
    /// Creates an empty file that will become `path`. The umask applies to `mode`.
    pub fn create(path: &Path, mode: u32, if_exists: IfExists) -> io::Result<Self> {
        // `publish` checks again. This check only saves the work of writing the content.
        if if_exists == IfExists::Fail {
            ensure_absent(path)?;
        }
        let temporary = tempfile::Builder::new()
            .prefix("unfinished-")
            .suffix(".part")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(directory_of(path))?;
        Ok(Self {
            temporary,
            path: path.to_owned(),
            if_exists,
        })
    }

    /// Returns the file to write to.
    pub fn file(&mut self) -> &mut File {
        self.temporary.as_file_mut()
    }

    /// Returns the path at which the content can be verified before it is published.
    pub fn temporary_path(&self) -> &Path {
        self.temporary.path()
    }

    /// Gives the file its final name.
    pub fn finish(mut self) -> io::Result<()> {
        let file = self.temporary.as_file();
        publish(file, self.temporary.path(), &self.path, self.if_exists)?;
        self.temporary.disable_cleanup(true);
        Ok(())
    }
}

/// Creates `path` with the content that `fill` writes, and returns the result of `fill`.
pub fn write<T>(
    path: &Path,
    mode: u32,
    if_exists: IfExists,
    fill: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    let mut pending = PendingFile::create(path, mode, if_exists)?;
    let result = fill(pending.file())?;
    pending.finish()?;
    Ok(result)
}

/// Moves a file to `to`, which must not exist and may be on another file system. The original is removed only when the
/// copy is durable.
pub fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut original = File::open(from)?;
    match publish(&original, from, to, IfExists::Fail) {
        Err(cause) if cause.kind() == ErrorKind::CrossesDevices => {}
        moved => return moved,
    }
    let mode = original.metadata()?.permissions().mode() & 0o777;
    write(to, mode, IfExists::Fail, |copy| {
        io::copy(&mut original, copy)
    })?;
    fs::remove_file(from)
}

/// Syncs the complete `file`, renames it from `from` to `to`, and syncs the directory.
pub fn publish(file: &File, from: &Path, to: &Path, if_exists: IfExists) -> io::Result<()> {
    file.sync_all()?;
    match if_exists {
        IfExists::Fail => rename_without_replacing(from, to)?,
        IfExists::Replace => fs::rename(from, to)?,
    }

    // A user may be allowed to write to a directory but not to open it, and some file systems cannot sync one.
    let cannot_sync = [
        ErrorKind::PermissionDenied,
        ErrorKind::InvalidInput,
        ErrorKind::Unsupported,
    ];
    match sync_directory(directory_of(to)) {
        Err(cause) if cannot_sync.contains(&cause.kind()) => Ok(()),
        synced => synced,
    }
}

/// Uses the safest method that the file system supports: NFS lacks the flag, and many FUSE file systems also lack hard
/// links. Any other failure repeats in the last method, which reports it.
fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    if renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).is_ok() {
        return Ok(());
    }
    if fs::hard_link(from, to).is_ok() {
        return fs::remove_file(from);
    }
    ensure_absent(to)?;
    fs::rename(from, to)
}

fn ensure_absent(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(_) => Err(rustix::io::Errno::EXIST.into()),
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(cause),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn count_files(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn failed_write_keeps_the_old_file_and_leaves_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old").unwrap();

        let failed = write::<()>(&path, PRIVATE, IfExists::Replace, |file| {
            file.write_all(b"half")?;
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(count_files(directory.path()), 1);

        write(&path, PRIVATE, IfExists::Replace, |file| {
            file.write_all(b"new")
        })
        .unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(
            path.metadata().unwrap().permissions().mode() & 0o777,
            PRIVATE
        );
    }

    #[test]
    fn file_created_during_the_write_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let failed = write(&path, PRIVATE, IfExists::Fail, |file| {
            file.write_all(b"ours")?;
            assert!(!path.exists());
            fs::write(&path, "theirs")
        });
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"theirs");
        assert_eq!(count_files(directory.path()), 1);
    }

    #[test]
    fn move_keeps_the_original_until_it_succeeds() {
        let source = tempfile::tempdir().unwrap();
        let from = source.path().join("file");
        // `/dev/shm` is a file system of its own on nearly every machine.
        let elsewhere = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        for target in [tempfile::tempdir().unwrap(), elsewhere.unwrap()] {
            let to = target.path().join("file");
            fs::write(&from, "ours").unwrap();
            fs::write(&to, "theirs").unwrap();
            assert_eq!(
                move_file(&from, &to).unwrap_err().kind(),
                ErrorKind::AlreadyExists
            );
            assert_eq!(fs::read(&to).unwrap(), b"theirs");

            fs::remove_file(&to).unwrap();
            move_file(&from, &to).unwrap();
            assert_eq!(fs::read(&to).unwrap(), b"ours");
            assert_eq!(count_files(source.path()), 0);
            assert_eq!(count_files(target.path()), 1);
        }
    }
}
