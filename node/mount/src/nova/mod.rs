//! Nova's view: one directory that shows each backing file in `images` under its own name.

mod connection;
mod image;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{MetadataExt, lchown},
    path::Path,
    sync::{Arc, Weak},
    time::SystemTime,
};

use fuser::FileType;
use parking_lot::Mutex;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use tokio::runtime::Handle;

use self::{connection::Connection, image::LazyImage};
use crate::{
    chunk_map::ChunkMap,
    layout::{ImageName, Layout},
    session::{Mount, MountOptions},
    source::{Attributes, Listing, Source},
};

/// Mounts the view below Nova's instances directory. The edge need not be running. Call it within a runtime.
pub fn mount_nova(instances_path: &Path) -> io::Result<Mount> {
    let owner = fs::metadata(instances_path)?;
    let layout = Layout::new(instances_path);
    let view = layout.view();
    for directory in [layout.root(), view.as_path()] {
        match fs::create_dir(directory) {
            // The edge must be able to write here, although root made the directory. Other users cannot give it away.
            Ok(()) => drop(lchown(directory, Some(owner.uid()), Some(owner.gid()))),
            // Nova's user could otherwise direct the mount to any directory.
            Err(_) if directory.is_symlink() => {
                return Err(io::Error::other(format!(
                    "{} is a symbolic link",
                    directory.display()
                )));
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::AlreadyExists | io::ErrorKind::NotConnected
                ) => {}
            Err(error) => return Err(error),
        }
    }
    let options = MountOptions {
        allow_other: true,
        read_only: false,
    };
    Mount::new(NovaView::new(layout, &owner), &view, options)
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
        metadata.is_file().then(|| Self {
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

    fn open_backing(&self, backing: &BackingFile) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::open(
            self.layout.backing_file(backing.name),
            flags,
            Mode::empty(),
        )?);
        match backing.matches(&file.metadata()?) {
            true => Ok(file),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn open_image(&self, backing: &BackingFile) -> io::Result<LazyImage> {
        // The map comes first, because its lock keeps the edge from removing the files.
        let map = ChunkMap::open_shared(&self.layout.chunk_map(backing.name))?;
        let file = self.open_backing(backing)?;
        if map.size() != backing.size {
            return Err(io::Error::other(
                "the backing file and its chunk map differ in size",
            ));
        }
        let connection = Connection::start(&self.runtime, self.layout.socket(), backing.name);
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
        let metadata = fs::symlink_metadata(self.layout.backing_file(name))?;
        Ok(Some(BackingFile::new(name, &metadata).ok_or(Errno::NOENT)?))
    }

    fn attributes(&self, node: &Self::Node) -> io::Result<Attributes> {
        let (kind, size, metadata) = match node {
            None => (
                FileType::Directory,
                0,
                fs::metadata(self.layout.images()).ok(),
            ),
            Some(backing) => {
                let metadata = fs::symlink_metadata(self.layout.backing_file(backing.name)).ok();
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
            && let Err(cause) = self
                .open_backing(backing)
                .and_then(|file| file.set_modified(time))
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
        let images = names.filter(|name| name.parse::<ImageName>().is_ok());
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
