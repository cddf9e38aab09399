//! Nova's view: one directory that shows each backing file in `images` under its own name.
//!
//! The mount runs as root in a directory of Nova's user. It must not show or change a file that this user has linked
//! there, so it follows no symbolic link, and shows only regular files whose mode lets everyone read them.

mod connection;
mod direct;
mod image;
mod lookup;
mod standby;
mod start;
#[cfg(test)]
mod tests;
mod timeouts;

use std::{
    collections::HashMap,
    fs::{self, File, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Arc, Weak},
    time::SystemTime,
};

use fuser::{FileHandle, FileType, INodeNo};
use parking_lot::Mutex;
use rustix::{fs::OFlags, io::Errno};
use tokio::runtime::Handle;

pub use self::start::{mount_nova_at, mount_nova_with_standby, run_standby};
use self::{
    image::LazyImage,
    lookup::RecentLookups,
    standby::{InheritedFile, Standby},
    timeouts::Timeouts,
};
use crate::mount::{
    acl::Acl,
    chunk_map::ChunkMap,
    layout::{ImageName, Layout},
    source::{Admission, Attributes, Listing, OpenImage as _, Source},
};

const READABLE_BY_ALL: u32 = 0o004;

/// A backing file with fewer 512-byte blocks than this has not been used, because the first use reserves its space.
const MIN_USED_BLOCKS: u64 = 64;

/// Returns true for a backing file into which the edge has fetched nothing.
fn is_backing_file_unused(metadata: &Metadata) -> bool {
    metadata.blocks() < MIN_USED_BLOCKS
}

struct NovaView {
    layout: Layout,
    /// The user and group that own the instances directory, and are shown as the owner of everything in the view.
    owner: (u32, u32),
    runtime: Handle,
    /// The open images. All open files of one image share one connection to the edge.
    open: Mutex<HashMap<BackingFile, Weak<LazyImage>>>,
    timeouts: Arc<Timeouts>,
    lookups: Arc<RecentLookups>,
    standby: Arc<Standby>,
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
            timeouts: Arc::default(),
            lookups: Arc::default(),
            standby: Arc::default(),
        }
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.layout.open(path, OFlags::PATH)?.metadata()
    }

    fn open_backing(&self, backing: &BackingFile) -> io::Result<File> {
        let file = self
            .layout
            .open(&self.layout.backing_file(backing.name), OFlags::RDONLY)?;
        if backing.matches(&file.metadata()?) {
            Ok(file)
        } else {
            Err(io::ErrorKind::NotFound.into())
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

    fn open_backing_file_and_map(&self, backing: &BackingFile) -> io::Result<(File, ChunkMap)> {
        // The map comes first, because its lock keeps the edge from removing the files.
        let map = ChunkMap::open_shared(&self.layout, backing.name)?;
        let file = self.open_backing(backing)?;
        if map.size() != backing.size {
            return Err(io::Error::other(
                "the backing file and its chunk map differ in size",
            ));
        }
        Ok((file, map))
    }

    /// Returns the image if it is open. Otherwise opens it with `open_files`, and connects it to the edge.
    fn get_or_open(
        &self,
        backing: BackingFile,
        open_files: impl FnOnce() -> io::Result<(File, ChunkMap)>,
    ) -> io::Result<Arc<LazyImage>> {
        let mut open = self.open.lock();
        open.retain(|_, image| image.strong_count() > 0);
        if let Some(image) = open.get(&backing).and_then(Weak::upgrade) {
            return Ok(image);
        }
        let (file, map) = open_files()?;
        let image = Arc::new(LazyImage::new(self, backing.name, file, map));
        open.insert(backing, Arc::downgrade(&image));
        Ok(image)
    }

    /// Continues with a file that a dead mount had open.
    fn adopt_inherited_file(
        &self,
        inherited: InheritedFile,
    ) -> io::Result<(BackingFile, Arc<LazyImage>)> {
        let file = inherited.file;
        let backing = BackingFile::new(inherited.name, &file.metadata()?).ok_or(Errno::ACCESS)?;
        let image = self.get_or_open(backing, || Ok((file, ChunkMap::load(inherited.map)?)))?;
        Ok((backing, image))
    }

    fn find_file(&self, name: &str) -> io::Result<(BackingFile, Metadata)> {
        let name = name.parse().map_err(|_| Errno::NOENT)?;
        let metadata = self.metadata(&self.layout.backing_file(name))?;
        let backing = BackingFile::new(name, &metadata).ok_or(Errno::NOENT)?;
        Ok((backing, metadata))
    }

    /// Returns the metadata of a node, unless its file has been removed or replaced.
    fn node_metadata(&self, node: Option<BackingFile>) -> Option<Metadata> {
        let Some(backing) = node else {
            return self.metadata(&self.layout.images()).ok();
        };
        let metadata = self.metadata(&self.layout.backing_file(backing.name)).ok();
        metadata.filter(|found| backing.matches(found))
    }

    fn build_attributes(
        &self,
        node: Option<BackingFile>,
        metadata: Option<Metadata>,
    ) -> Attributes {
        Attributes {
            kind: node.map_or(FileType::Directory, |_| FileType::RegularFile),
            size: node.map_or(0, |backing| backing.size),
            // Nova adds up the blocks to find the size of its cache. tar would take a file without blocks for one hole.
            blocks: metadata.as_ref().map_or(0, Metadata::blocks).max(1),
            modified: metadata
                .and_then(|found| found.modified().ok())
                .unwrap_or(SystemTime::UNIX_EPOCH),
            uid: self.owner.0,
            gid: self.owner.1,
        }
    }
}

impl Source for NovaView {
    /// A backing file, or `None` for the directory.
    type Node = Option<BackingFile>;
    type Image = LazyImage;

    const ROOT: Self::Node = None;

    /// Allows the users who may enter the edge's directory, because the view can be mounted outside of it.
    fn allows_user(&self, user: u32) -> bool {
        user == 0
            || user == self.owner.0
            || Acl::read(self.layout.root()).is_ok_and(|acl| acl.admits(user))
    }

    fn admit(&self, name: &str, thread: u32) -> io::Result<Option<Admission>> {
        self.ask_edge(name, thread)
    }

    /// Hides an unused image while the edge cannot fill it. Nova then finds no cached file, and downloads the image.
    fn lookup(&self, _: &Self::Node, name: &str) -> io::Result<(Self::Node, Attributes)> {
        let (backing, metadata) = self.find_file(name)?;
        if is_backing_file_unused(&metadata) && !connection::is_edge_listening(&self.layout) {
            return Err(Errno::NOENT.into());
        }
        let node = Some(backing);
        Ok((node, self.build_attributes(node, Some(metadata))))
    }

    fn attributes(&self, node: &Self::Node) -> Attributes {
        self.build_attributes(*node, self.node_metadata(*node))
    }

    fn set_modified(&self, node: &Self::Node, time: SystemTime) {
        if let Some(backing) = node
            && let Err(cause) = self.touch(backing, time)
        {
            tracing::debug!(image = %backing.name.id, %cause, "cannot set the time of the backing file");
        }
    }

    /// Nova touches an image that an instance uses, or that `openstack aggregate cache image` names. Both should be
    /// complete, and an open makes the edge fetch them.
    fn prefetch(&self, node: &Self::Node) {
        if let Some(metadata) = self.node_metadata(*node)
            && is_backing_file_unused(&metadata)
            && let Ok(image) = self.open(node)
        {
            self.runtime.spawn(image.confirm());
        }
    }

    fn has_standby(&self) -> bool {
        self.standby.is_running()
    }

    fn record_open(&self, handle: FileHandle, inode: INodeNo, image: &Arc<LazyImage>) {
        self.standby.record_open_file(handle.0, inode.0, image);
    }

    fn record_close(&self, handle: FileHandle) {
        self.standby.record_closed_file(handle.0);
    }

    fn list(&self, _: &Self::Node) -> io::Result<Listing> {
        let entries = match fs::read_dir(self.layout.images()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let images = names.filter(|name| self.find_file(name).is_ok());
        Ok(images.map(|name| (name, FileType::RegularFile)).collect())
    }

    fn open(&self, node: &Self::Node) -> io::Result<Arc<LazyImage>> {
        let backing = node.ok_or(Errno::ISDIR)?;
        self.lookups.record_open(backing.name);
        let opened = self.get_or_open(backing, || self.open_backing_file_and_map(&backing));
        opened.map_err(|cause| {
            if cause.kind() == io::ErrorKind::NotFound {
                // With this error the kernel resolves the path again, and finds the file that has replaced Nova's link.
                return Errno::STALE.into();
            }
            tracing::warn!(image = %backing.name.id, %cause, "cannot open the image");
            cause
        })
    }
}
