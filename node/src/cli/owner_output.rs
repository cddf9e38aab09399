//! Lets root save a file wherever it chooses, although the content is made with only the access of the data directory's
//! owner.
//!
//! That user writes the file if it can, so that no file of root appears in its directories. Otherwise it writes a
//! temporary file, which root copies. The user must not be able to choose where that copy goes.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::AsRawFd as _,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::Path,
    thread,
};

use glimpse_base::whole_file::{self, IfExists};
use glimpse_cli::output::CommandError;
use rustix::{
    fs::{Access, CWD, Mode, OFlags, access, openat, readlinkat},
    io::Errno,
    process::geteuid,
};

use super::service_user;

/// The size of the main thread's stack, which a new thread does not get by default.
const STACK_BYTES: usize = 8 << 20;

/// The number of symbolic links that one path may lead through, as in Linux.
const MAX_LINKS: usize = 40;

/// A finished file that its author could not put at its destination.
struct Undelivered {
    file: File,
    author: u32,
}

/// Creates the private file `path`. `write` runs as the owner of `data_dir`, and gets the path that it is to create.
pub(super) fn write_as_data_owner<T: Send>(
    data_dir: &Path,
    path: &Path,
    write: impl FnOnce(&Path) -> Result<T, CommandError> + Send,
) -> Result<T, CommandError> {
    // Only the new thread gives up root's access.
    let (result, undelivered) = thread::scope(|scope| {
        let owner = thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, move || switch_and_write(data_dir, path, write))
            .map_err(|cause| CommandError::Failed(format!("cannot start a thread: {cause}")))?;
        owner
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;

    if let Some(undelivered) = undelivered {
        deliver(undelivered, path).map_err(|cause| format!("{}: {cause}", path.display()))?;
    }
    Ok(result)
}

fn switch_and_write<T>(
    data_dir: &Path,
    path: &Path,
    write: impl FnOnce(&Path) -> Result<T, CommandError>,
) -> Result<(T, Option<Undelivered>), CommandError> {
    let has_switched = service_user::switch_to_data_owner(data_dir);
    let allowed = access(directory_of(path), Access::WRITE_OK | Access::EXEC_OK);
    if !has_switched || allowed != Err(Errno::ACCESS) {
        return Ok((write(path)?, None));
    }

    // Root's TMPDIR may be private.
    let scratch = tempfile::tempdir()
        .or_else(|_| tempfile::tempdir_in("/tmp"))
        .map_err(|cause| format!("cannot create a temporary directory: {cause}"))?;
    let temporary = scratch.path().join("output");
    let result = write(&temporary)?;
    // Open the file in this thread, so that its name cannot lead root to another one.
    let file =
        File::open(&temporary).map_err(|cause| format!("{}: {cause}", temporary.display()))?;
    let author = geteuid().as_raw();
    Ok((result, Some(Undelivered { file, author })))
}

/// Copies the file to `path` with root's access.
fn deliver(mut undelivered: Undelivered, path: &Path) -> io::Result<()> {
    let name = path.file_name().ok_or(Errno::ISDIR)?;
    let mut links = 0;
    let start = File::from(openat(CWD, ".", OFlags::PATH, Mode::empty())?);
    let directory = open_directory(start, directory_of(path), undelivered.author, &mut links)?;
    if directory.metadata()?.uid() == undelivered.author {
        return Err(io::Error::other(
            "the directory belongs to the service's user, who cannot write there",
        ));
    }

    // This path names the directory that was checked, even if it is renamed meanwhile.
    let pinned = Path::new("/proc/self/fd")
        .join(directory.as_raw_fd().to_string())
        .join(name);
    whole_file::write(&pinned, whole_file::PRIVATE, IfExists::Fail, |copy| {
        io::copy(&mut undelivered.file, copy).map(drop)
    })
}

/// Opens `path` relative to `directory`, and fails at a symbolic link that the user `untrusted` has made. `links` counts
/// the links that were followed.
fn open_directory(
    mut directory: File,
    path: &Path,
    untrusted: u32,
    links: &mut usize,
) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    for component in path {
        let next = File::from(openat(&directory, component, flags, Mode::empty())?);
        let metadata = next.metadata()?;
        if !metadata.is_symlink() {
            directory = next;
            continue;
        }

        if metadata.uid() == untrusted {
            return Err(io::Error::other(
                "the path leads through a symbolic link of the service's user, which root does not follow",
            ));
        }
        *links += 1;
        if *links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        let target = readlinkat(&next, "", Vec::new())?;
        let target = Path::new(OsStr::from_bytes(target.as_bytes()));
        directory = open_directory(directory, target, untrusted, links)?;
    }
    Ok(directory)
}

fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}
