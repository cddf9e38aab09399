//! Nova's image cache, the directory `_base`: the names of its entries, Nova's lock for each, and every change that the
//! edge makes there. All functions block on disk I/O, and none follows a link into the view.
//!
//! The edge keeps each file that it makes in a directory of its own, and gives Nova a hard link or a symbolic link to
//! it. That is the durable record of what the edge made: an entry is the edge's only if it is a link into the view, or
//! has the inode of one of those files. The inode cannot be reused while the edge keeps its file.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use glimpse_base::ImageId;
use glimpse_config::NovaConfig;
use parking_lot::{Mutex, MutexGuard};
use rustix::{
    fs::{FlockOperation, OFlags, fcntl_lock},
    io::Errno,
    process::geteuid,
};
use sha1::{Digest as _, Sha1};

use super::starts::may_be_starting;
use crate::{
    confinement::{self, selinux},
    mount::layout::{ImageName, Layout, link_target, linked_image},
};

/// How long the edge waits for one of Nova's locks. Nova holds it for a whole download, so the edge tries again later.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The mode of image files, as Nova makes them. Their directories keep other users out; see [`super::access`].
const FILE_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

/// Returns the name of an image's entry: the SHA-1 of its ID.
pub(super) fn nova_cache_file_name(id: ImageId) -> String {
    hex::encode(Sha1::digest(id.to_string().as_bytes()))
}

/// What Nova's image cache has for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Absent,
    /// A symbolic link into the view.
    Link(ImageName),
    /// Anything else, with its inode number.
    File(u64),
}

/// Nova's image cache.
pub(super) struct BaseDirectory {
    pub(super) instances: PathBuf,
    pub(super) path: PathBuf,
    pub(super) locks: PathBuf,
    layout: Layout,
    /// Held together with any of Nova's locks, because POSIX locks do not exclude the threads of one process.
    locking: Mutex<()>,
}

impl BaseDirectory {
    pub(super) fn new(instances: &Path, config: &NovaConfig) -> Self {
        Self {
            instances: instances.to_owned(),
            path: instances.join(&config.base_directory),
            locks: instances.join("locks"),
            layout: Layout::new(instances),
            locking: Mutex::new(()),
        }
    }

    /// Returns the directory of the seeded files.
    pub(super) fn seeds_directory(&self) -> PathBuf {
        self.layout.root().join("seeds")
    }

    pub(super) fn has_left(&self) -> bool {
        self.layout.leave_marker().exists()
    }

    /// Locks the edge's directory for as long as the result lives, or returns `None` if an edge has locked it.
    pub(super) fn try_lock_for_edge(&self) -> io::Result<Option<File>> {
        let path = self.layout.root().join("edge.lock");
        let file = File::options().append(true).create(true).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(cause)) => Err(cause),
        }
    }

    /// Creates the directories that are missing in the instances directory, which itself must exist.
    pub(super) fn create_directories(&self) -> io::Result<()> {
        self.require_nova_user()
            .map_err(|cause| add_path_to_error(&self.instances, &cause))?;
        let root = self.layout.root().to_owned();
        let images = self.layout.images();
        let seeds = self.seeds_directory();
        for path in [&self.path, &self.locks, &root, &images, &seeds] {
            let created = match fs::create_dir(path) {
                Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                created => created.and_then(|()| {
                    fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))
                }),
            };
            created.map_err(|cause| add_path_to_error(path, &cause))?;
        }
        let base = fs::symlink_metadata(&self.path)?;
        if !base.is_dir() || base.dev() != fs::metadata(root)?.dev() {
            let problem = "must be a directory on the file system of the instances directory";
            return Err(io::Error::other(format!(
                "{} {problem}",
                self.path.display()
            )));
        }
        Ok(())
    }

    /// Fails unless the edge runs as Nova's user. Nova could not open the lock files of another user. Root would also
    /// follow any link that Nova's user puts into these directories, and so write to files that this user cannot.
    fn require_nova_user(&self) -> io::Result<()> {
        let user = geteuid();
        let instances = fs::metadata(&self.instances)?;
        let owner = instances.uid();
        if user.as_raw() != owner {
            let problem = format!("it belongs to user {owner}, and the edge runs as another user");
            return Err(io::Error::other(problem));
        }
        if user.is_root() && instances.mode() & 0o022 != 0 {
            return Err(io::Error::other(
                "other users may write to it, and the edge runs as root",
            ));
        }
        Ok(())
    }

    /// Returns the entry of an image. Nova may change it at any time unless its lock is held.
    pub(super) fn entry(&self, id: ImageId) -> io::Result<Entry> {
        let path = self.path.join(nova_cache_file_name(id));
        let Some(metadata) = not_found_as_none(fs::symlink_metadata(&path))? else {
            return Ok(Entry::Absent);
        };
        let target = metadata
            .is_symlink()
            .then(|| fs::read_link(&path).ok())
            .flatten();
        let name = target.as_deref().and_then(linked_image);
        Ok(name.map_or(Entry::File(metadata.ino()), Entry::Link))
    }

    /// Takes Nova's lock for an image's entry, as oslo.concurrency does. Fails with `WouldBlock` after a short wait.
    pub(super) fn lock_image_entry(&self, id: ImageId) -> io::Result<LockedEntry<'_>> {
        let name = nova_cache_file_name(id);
        let path = self.locks.join(format!("nova-{name}"));
        let began = Instant::now();
        loop {
            let guard = self.locking.lock();
            if let Some(file) = Self::try_lock(&path)? {
                return Ok(LockedEntry {
                    base: self,
                    id,
                    path: self.path.join(name),
                    _file: file,
                    _guard: guard,
                });
            }
            drop(guard);
            if began.elapsed() >= LOCK_TIMEOUT {
                return Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    "Nova holds its lock for the image",
                ));
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
    }

    fn try_lock(path: &Path) -> io::Result<Option<File>> {
        let mut options = OpenOptions::new();
        options
            .write(true)
            .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32);
        let file = match options.clone().create_new(true).open(path) {
            Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists => options.open(path)?,
            created => created.and_then(|file| set_nova_file_mode(&file).map(|()| file))?,
        };
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => return Ok(None),
            locked => locked?,
        }
        // Nova removes a lock file together with its entry, and the lock of a removed file excludes nobody.
        let is_current = file.metadata()?.nlink() > 0;
        Ok(is_current.then_some(file))
    }

    /// Replaces the link to a lazy image with its backing file, which must be complete, verified and synced. Changes
    /// nothing if the entry is not that link. Fails with `WouldBlock` if that could fail the start of a guest.
    pub(super) fn replace_symlink_with_backing_file(&self, name: ImageName) -> io::Result<()> {
        let locked = self.lock_image_entry(name.id)?;
        if locked.entry()? != Entry::Link(name) {
            return Ok(());
        }
        if confinement::is_active() && may_be_starting(&self.instances, name)? {
            let cause = "a guest may be starting";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, cause));
        }

        // `glimpse edge leave` may be replacing another image's link.
        let new = self.layout.root().join(format!("{}.new", name.id));
        not_found_as_none(fs::remove_file(&new))?;
        fs::hard_link(self.layout.backing_file(name), &new)?;
        fs::rename(&new, &locked.path)?;
        locked.sync_parent_directory()
    }
}

/// An image's entry while the edge holds Nova's lock for it. Hold it only briefly: it excludes all other entries too.
pub(super) struct LockedEntry<'a> {
    base: &'a BaseDirectory,
    id: ImageId,
    path: PathBuf,
    /// Closing the file releases Nova's lock, which must happen before another thread may open it.
    _file: File,
    _guard: MutexGuard<'a, ()>,
}

impl LockedEntry<'_> {
    pub(super) fn entry(&self) -> io::Result<Entry> {
        self.base.entry(self.id)
    }

    /// Makes the entry a hard link to `file`, which must be complete, verified and synced. Fails if the entry exists.
    pub(super) fn install_hard_link(&self, file: &Path) -> io::Result<()> {
        fs::hard_link(file, &self.path)?;
        self.sync_parent_directory()
    }

    /// Makes the entry a link into the view. Fails if the entry exists.
    pub(super) fn install_symlink(&self, name: ImageName) -> io::Result<()> {
        if self.base.has_left() {
            let cause = "`glimpse edge leave` has ended all offers";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, cause));
        }
        create_link(name, &self.path)?;
        self.sync_parent_directory()
    }

    /// Removes the entry, which the caller has checked to be the edge's.
    pub(super) fn remove(&self) -> io::Result<()> {
        not_found_as_none(fs::remove_file(&self.path))?;
        self.sync_parent_directory()
    }

    fn sync_parent_directory(&self) -> io::Result<()> {
        File::open(&self.base.path)?.sync_all()
    }
}

/// Creates a link into the view that QEMU may follow. Fails if `path` exists.
pub(super) fn create_link(name: ImageName, path: &Path) -> io::Result<()> {
    symlink(link_target(name), path)?;
    selinux::label_link(path).inspect_err(|_| drop(fs::remove_file(path)))
}

fn add_path_to_error(path: &Path, cause: &io::Error) -> io::Error {
    io::Error::new(cause.kind(), format!("{}: {cause}", path.display()))
}

/// Returns the disk space that a file takes, which for a sparse file is less than its length.
pub(super) fn disk_usage(metadata: &Metadata) -> u64 {
    metadata.blocks().saturating_mul(512)
}

/// Turns the error for a missing file into `None`.
pub(super) fn not_found_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Gives a file that the edge has created the mode that Nova would have given it, whatever the umask.
pub(super) fn set_nova_file_mode(file: &File) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(FILE_MODE))
}

/// Reads the start of a file, up to `max_bytes`.
pub(super) fn read_file_start(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    File::open(path)?.take(max_bytes).read_to_end(&mut start)?;
    Ok(start)
}
