//! Changes to files and directories that survive a power cut. All functions block, and the umask applies to every mode.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
};

use rustix::fs::OFlags;
use tempfile::TempPath;

/// Atomically creates or replaces `path`, by way of the file `temporary`.
///
/// The caller names the temporary file, because a crash can leave it behind, and the caller has to recognize it then.
pub fn replace(path: &Path, temporary: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    write_temporary(temporary, mode, content)?.persist(path)?;
    sync_directory(directory_of(path))
}

/// Writes and syncs a file that is removed again unless the caller persists it. Overwrites a file that a crash has left
/// at `path`, but refuses a symbolic link, which could point anywhere.
pub fn write_temporary(path: &Path, mode: u32, content: &[u8]) -> io::Result<TempPath> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .custom_flags(OFlags::NOFOLLOW.bits() as i32)
        .open(path)?;
    let temporary = TempPath::try_from_path(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    Ok(temporary)
}

/// Renames a file whose content is already synced, and syncs its new directory. Replaces any file at `to`.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(directory_of(to))
}

/// Creates a directory if it is missing. Does not create its parents, because a missing parent suggests a disk that was
/// not mounted.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    create_directory_with(path, mode, sync_directory)
}

fn create_directory_with(
    path: &Path,
    mode: u32,
    mut sync: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    // The root of the file system always exists.
    if path.parent().is_none() {
        return Ok(());
    }
    let parent = directory_of(path);
    match DirBuilder::new().mode(mode).create(path) {
        Ok(()) => {
            sync(path)?;
            sync(parent)
        }
        // The directory exists, but its creator may have crashed before syncing the parent, so sync that now. If this
        // process may not read the parent, it did not create the directory, and no sync is needed.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {
            match sync(parent) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
                synced => synced,
            }
        }
        Err(error) => Err(error),
    }
}

/// Makes the entries of a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the directory that contains `path`, which is `.` for a bare file name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn mode_of(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn replace_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary) = (dir.path().join("file"), dir.path().join("file.new"));
        replace(&path, &temporary, 0o600, b"first").unwrap();
        assert_eq!(mode_of(&path), 0o600);

        fs::write(&temporary, "left by a crash").unwrap();
        replace(&path, &temporary, 0o600, b"second").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert!(!temporary.exists());

        replace(&dir.path().join("missing/file"), &temporary, 0o600, b"").unwrap_err();
        assert!(!temporary.exists());
    }

    #[test]
    fn replace_does_not_write_through_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, other] = ["file", "new", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "theirs").unwrap();
        symlink(&other, &temporary).unwrap();
        replace(&path, &temporary, 0o600, b"ours").unwrap_err();
        assert_eq!(fs::read(&other).unwrap(), b"theirs");
    }

    #[test]
    fn directory_creation_syncs_existing_parent() {
        let dir = tempfile::tempdir().unwrap();
        let (top, path) = (dir.path().to_owned(), dir.path().join("a"));
        let missing = create_directory(&path.join("b"), 0o700).unwrap_err();
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        assert!(!path.exists());
        let mut synced = Vec::new();
        create_directory_with(&path, 0o700, |directory| {
            synced.push(directory.to_owned());
            Ok(())
        })
        .unwrap();
        assert_eq!(synced, [path.clone(), top]);
        create_directory(&path, 0o700).unwrap();
        assert_eq!(mode_of(&path), 0o700);
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(create_directory(&dir.path().join("file"), 0o700).is_err());
        assert!(create_directory(&dir.path().join("file/below"), 0o700).is_err());
        create_directory(Path::new("/"), 0o700).unwrap();
    }
}
