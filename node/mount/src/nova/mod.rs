//! Nova's view: one directory that shows each backing file in `images` under its own name.
//!
//! The mount runs as root in a directory of Nova's user. It must not show or change a file that this user has linked
//! there, so it follows no symbolic link, and shows only regular files that everyone may read anyway.

mod connection;
mod image;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    fs::{self, File, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt as _, fchown},
    path::Path,
    sync::{Arc, Weak},
    time::SystemTime,
};

use fuser::FileType;
use parking_lot::Mutex;
use rustix::{
    fs::{Mode, OFlags, mkdirat, openat},
    io::Errno,
};
use tokio::runtime::Handle;

use self::{connection::Connection, image::LazyImage};
use crate::{
    chunk_map::ChunkMap,
    layout::{self, ImageName, Layout},
    session::{Mount, MountOptions},
    source::{Attributes, Listing, Source},
};

const DIRECTORY_MODE: u32 = 0o755;
const READABLE_BY_ALL: u32 = 0o004;

/// Mounts the view below Nova's instances directory. The edge need not be running. Call it within a runtime.
pub fn mount_nova(instances_path: &Path) -> io::Result<Mount> {
    let instances = File::open(instances_path)?;
    let (owner, layout) = (instances.metadata()?, Layout::new(instances_path));
    let view = layout.view();
    if let Some(link) = [layout.root(), view.as_path()]
        .into_iter()
        .find(|path| path.is_symlink())
    {
        return Err(io::Error::other(format!(
            "{} is a symbolic link",
            link.display()
        )));
    }
    create_directory(&instances, layout::ROOT, &owner)?;
    create_directory(
        &layout.open(layout.root(), OFlags::PATH)?,
        layout::VIEW,
        &owner,
    )?;
    let options = MountOptions {
        allow_other: true,
        read_only: false,
    };
    Mount::new(NovaView::new(layout, &owner), &view, options)
}

/// Creates a directory unless it exists, and gives it the user and group of `owner` so that the edge can write to it.
fn create_directory(parent: &File, name: &str, owner: &Metadata) -> io::Result<()> {
    match mkdirat(parent, name, Mode::RWXU) {
        // A dead mount exists too.
        Err(Errno::EXIST | Errno::NOTCONN) => return Ok(()),
        created => created?,
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(openat(parent, name, flags, Mode::empty())?);
    directory.set_permissions(Permissions::from_mode(DIRECTORY_MODE))?;
    // Only root can give a directory away.
    let _ = fchown(&directory, Some(owner.uid()), Some(owner.gid()));
    Ok(())
}

struct NovaView {
    layout: Layout,
    /// The user and group that own the instances directory, and are shown as the owner of everything in the view.
    owner: (u32, u32),
    runtime: Handle,
    /// The open images. All open files of one image share one connection to the edge.
    open: Mutex<HashMap<BackingFile, Weak<LazyImage>>>,
}

/// Identifies a backing file. One that the edge has made again, as after a failed verification, is a different file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct BackingFile {
    name: ImageName,
    size: u64,
    inode: u64,
    created: Option<SystemTime>,
}

impl BackingFile {
    fn new(name: ImageName, metadata: &Metadata) -> Option<Self> {
        let is_shown = metadata.is_file() && metadata.mode() & READABLE_BY_ALL != 0;
        is_shown.then(|| Self {
            name,
            size: metadata.len(),
            inode: metadata.ino(),
            created: metadata.created().ok(),
        })
    }

    fn matches(&self, metadata: &Metadata) -> bool {
        Self::new(self.name, metadata) == Some(*self)
    }
}

impl NovaView {
    fn new(layout: Layout, owner: &Metadata) -> Self {
        Self {
            layout,
            owner: (owner.uid(), owner.gid()),
            runtime: Handle::current(),
            open: Mutex::default(),
        }
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.layout.open(path, OFlags::PATH)?.metadata()
    }

    fn open_backing(&self, backing: &BackingFile) -> io::Result<File> {
        let file = self
            .layout
            .open(&self.layout.backing_file(backing.name), OFlags::RDONLY)?;
        match backing.matches(&file.metadata()?) {
            true => Ok(file),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn touch(&self, backing: &BackingFile, time: SystemTime) -> io::Result<()> {
        let file = self.open_backing(backing)?;
        // A file with a second name is either complete, and then touched under that name, or not the edge's.
        match file.metadata()?.nlink() {
            1 => file.set_modified(time),
            _ => Ok(()),
        }
    }

    fn open_image(&self, backing: &BackingFile) -> io::Result<LazyImage> {
        // The map comes first, because its lock keeps the edge from removing the files.
        let map = ChunkMap::open_shared(&self.layout, backing.name)?;
        let file = self.open_backing(backing)?;
        if map.size() != backing.size {
            return Err(io::Error::other(
                "the backing file and its chunk map differ in size",
            ));
        }
        let connection = Connection::start(&self.runtime, self.layout.clone(), backing.name);
        Ok(LazyImage::new(backing.name.id, file, map, connection))
    }
}

impl Source for NovaView {
    /// A backing file, or `None` for the directory.
    type Node = Option<BackingFile>;
    type Image = LazyImage;

    const ROOT: Self::Node = None;

    fn lookup(&self, _: &Self::Node, name: &str) -> io::Result<Self::Node> {
        let name = name.parse().map_err(|_| Errno::NOENT)?;
        let metadata = self.metadata(&self.layout.backing_file(name))?;
        Ok(Some(BackingFile::new(name, &metadata).ok_or(Errno::NOENT)?))
    }

    fn attributes(&self, node: &Self::Node) -> io::Result<Attributes> {
        let (kind, size, metadata) = match node {
            None => (
                FileType::Directory,
                0,
                self.metadata(&self.layout.images()).ok(),
            ),
            Some(backing) => {
                let metadata = self.metadata(&self.layout.backing_file(backing.name)).ok();
                (
                    FileType::RegularFile,
                    backing.size,
                    metadata.filter(|found| backing.matches(found)),
                )
            }
        };
        Ok(Attributes {
            kind,
            size,
            // Nova adds up the blocks to find the size of its cache. tar would take a file without blocks for one hole.
            blocks: metadata.as_ref().map_or(0, Metadata::blocks).max(1),
            modified: metadata
                .and_then(|found| found.modified().ok())
                .unwrap_or(SystemTime::UNIX_EPOCH),
            uid: self.owner.0,
            gid: self.owner.1,
        })
    }

    fn set_modified(&self, node: &Self::Node, time: SystemTime) {
        if let Some(backing) = node
            && let Err(cause) = self.touch(backing, time)
        {
            tracing::debug!(image = %backing.name.id, %cause, "cannot set the time of the backing file");
        }
    }

    fn list(&self, _: &Self::Node) -> io::Result<Listing> {
        let entries = match fs::read_dir(self.layout.images()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let images = names.filter(|name| self.lookup(&None, name).is_ok());
        Ok(images.map(|name| (name, FileType::RegularFile)).collect())
    }

    fn open(&self, node: &Self::Node) -> io::Result<Arc<LazyImage>> {
        let backing = node.ok_or(Errno::ISDIR)?;
        let mut open = self.open.lock();
        open.retain(|_, image| image.strong_count() > 0);
        if let Some(image) = open.get(&backing).and_then(Weak::upgrade) {
            return Ok(image);
        }
        let image = match self.open_image(&backing) {
            Ok(image) => Arc::new(image),
            // With this error the kernel resolves the path again, and finds the file that has replaced Nova's link.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Errno::STALE.into());
            }
            Err(cause) => {
                tracing::warn!(image = %backing.name.id, %cause, "cannot open the image");
                return Err(cause);
            }
        };
        open.insert(backing, Arc::downgrade(&image));
        Ok(image)
    }
}
