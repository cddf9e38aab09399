//! Nova's view: one directory that shows each backing file in `images` as `NAME.img`, and `NAME` as a link to that.
//!
//! The entries in Nova's cache lead to the link. AppArmor judges only the final path, and its stock profile lets
//! libvirt's helper read a file outside the usual directories only if it has the suffix of a disk image.
//!
//! The mount runs as root in a directory of Nova's user. It must not show or change a file that this user has linked
//! there, so it follows no symbolic link, and shows only regular files that are that user's or that everyone may read.

mod connection;
mod direct;
mod handover;
mod image;
mod lookup;
mod restart;
mod standby;
mod start;
#[cfg(test)]
mod tests;
mod timeouts;

use std::{
    collections::HashMap,
    fs::{self, File, FileTimes, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    thread,
    time::{Duration, SystemTime},
};

use fuser::{FileHandle, FileType, INodeNo};
use parking_lot::Mutex;
use rustix::{fs::OFlags, io::Errno};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

pub(crate) use self::standby::Standby;
pub use self::start::{mount_nova, run_standby};
use self::{
    handover::InheritedFile, image::LazyImage, lookup::RecentLookups, restart::HANDOVER_ATTRIBUTE,
    timeouts::Timeouts,
};
use crate::mount::{
    acl::Acl,
    chunk_map::{self, ChunkMap, read_boot_id},
    guests::find_guests_on_dead_mounts,
    layout::{
        BOOT_ID_ATTRIBUTE, ImageName, LOST_GUESTS_ATTRIBUTE, Layout, STANDBY_ATTRIBUTE,
        VIEW_FILE_SUFFIX, set_times_unless_linked,
    },
    point::MountPoint,
    source::{Admission, Attributes, Listing, OpenImage as _, Source},
};

/// The pause between two searches for guests that have lost their mount. A search reads every process's descriptors.
const LOST_GUESTS_INTERVAL: Duration = Duration::from_secs(15);
/// An extended attribute has room for this many IDs of instances.
const MAX_LOST_GUESTS: usize = 1000;

const READABLE_BY_ALL: u32 = 0o004;

/// A backing file with fewer 512-byte blocks than this has not been used, because the first use reserves its space.
const MIN_USED_BLOCKS: u64 = 64;

/// Returns true for a backing file into which the edge has fetched nothing.
fn is_backing_file_unused(metadata: &Metadata) -> bool {
    metadata.blocks() < MIN_USED_BLOCKS
}

struct NovaView {
    instances_path: PathBuf,
    layout: Layout,
    point: MountPoint,
    /// The user and group that own the instances directory, and are shown as the owner of everything in the view.
    owner: (u32, u32),
    runtime: Handle,
    /// The open images. All open files of one image share one connection to the edge.
    open: Mutex<HashMap<BackingFile, Weak<LazyImage>>>,
    timeouts: Arc<Timeouts>,
    lookups: Arc<RecentLookups>,
    standby: Arc<Standby>,
    /// The value of `HANDOVER_ATTRIBUTE`.
    handover: String,
    /// The value of `LOST_GUESTS_ATTRIBUTE`.
    lost_guests: Mutex<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Node {
    Directory,
    /// Every valid name has a link, whether or not the image has a backing file.
    Link(ImageName),
    File(BackingFile),
}

/// Identifies a backing file. One that the edge has made again, as after a failed verification, is a different file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct BackingFile {
    name: ImageName,
    size: u64,
    inode: u64,
    created: Option<SystemTime>,
}

impl BackingFile {
    fn new(name: ImageName, metadata: &Metadata) -> Self {
        Self {
            name,
            size: metadata.len(),
            inode: metadata.ino(),
            created: metadata.created().ok(),
        }
    }

    fn matches(&self, metadata: &Metadata) -> bool {
        Self::new(self.name, metadata) == *self
    }
}

impl NovaView {
    /// `handover_socket` is the socket on which this process waits for the next mount, if it does.
    fn new(
        instances_path: &Path,
        point: MountPoint,
        handover_socket: Option<&str>,
    ) -> io::Result<Self> {
        let owner = fs::metadata(instances_path)?;
        Ok(Self {
            instances_path: instances_path.to_owned(),
            layout: Layout::new(instances_path),
            point,
            owner: (owner.uid(), owner.gid()),
            runtime: Handle::current(),
            open: Mutex::default(),
            timeouts: Arc::default(),
            lookups: Arc::default(),
            standby: Arc::default(),
            handover: [handover::VERSION, handover_socket.unwrap_or_default()].join(":"),
            lost_guests: Mutex::default(),
        })
    }

    /// Looks for guests whose mount has died with its standby, as long as the view is mounted. The edge cannot see
    /// their processes.
    fn watch_for_lost_guests(&self) {
        while self.point.is_mounted() {
            let guests = find_guests_on_dead_mounts(&self.instances_path, self.point.device);
            let guests = Vec::from_iter(guests.into_iter().take(MAX_LOST_GUESTS));
            *self.lost_guests.lock() = guests.join("\n");
            thread::sleep(LOST_GUESTS_INTERVAL);
        }
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.layout.open(path, OFlags::PATH)?.metadata()
    }

    /// Both cases occur: libvirt gives a complete file to QEMU's user, and Ubuntu's package of Nova takes the access
    /// of other users from all files at each upgrade.
    fn may_show(&self, metadata: &Metadata) -> bool {
        let is_novas = metadata.uid() == self.owner.0 && metadata.uid() != 0;
        metadata.is_file() && (is_novas || metadata.mode() & READABLE_BY_ALL != 0)
    }

    fn open_backing(&self, backing: &BackingFile) -> io::Result<File> {
        let file = self
            .layout
            .open(&self.layout.backing_file(backing.name), OFlags::RDONLY)?;
        let metadata = file.metadata()?;
        if backing.matches(&metadata) && self.may_show(&metadata) {
            Ok(file)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn touch(&self, backing: &BackingFile, time: SystemTime) -> io::Result<()> {
        let file = self.open_backing(backing)?;
        // A complete file has a second name, under which Nova touches it.
        set_times_unless_linked(&file, FileTimes::new().set_modified(time))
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
        if let Some(image) = self.open.lock().get(&backing).and_then(Weak::upgrade) {
            return Ok(image);
        }
        // This reads the disk, for which the opens of other images must not wait.
        let (file, map) = open_files()?;

        let mut open = self.open.lock();
        open.retain(|_, image| image.strong_count() > 0);
        if let Some(image) = open.get(&backing).and_then(Weak::upgrade) {
            return Ok(image);
        }
        let image = Arc::new(LazyImage::new(self, backing.name, file, map));
        open.insert(backing, Arc::downgrade(&image));
        Ok(image)
    }

    /// Continues with a file that a dead mount had open.
    fn adopt_inherited_file(&self, inherited: InheritedFile) -> io::Result<(Node, Arc<LazyImage>)> {
        let file = inherited.file;
        let backing = BackingFile::new(inherited.name, &file.metadata()?);
        let image = self.get_or_open(backing, || Ok((file, ChunkMap::load(inherited.map)?)))?;
        Ok((Node::File(backing), image))
    }

    fn find_file(&self, name: ImageName) -> io::Result<(BackingFile, Metadata)> {
        let metadata = self.metadata(&self.layout.backing_file(name))?;
        if !self.may_show(&metadata) {
            return Err(Errno::NOENT.into());
        }
        Ok((BackingFile::new(name, &metadata), metadata))
    }

    /// Returns true if the edge has begun to fill the image, whose lookup then needs no edge.
    fn is_used(&self, name: ImageName) -> bool {
        self.find_file(name)
            .is_ok_and(|(_, metadata)| !is_backing_file_unused(&metadata))
    }

    /// Returns the metadata of a node, unless its file has been removed or replaced.
    fn node_metadata(&self, node: Node) -> Option<Metadata> {
        match node {
            Node::Directory => self.metadata(&self.layout.images()).ok(),
            Node::Link(_) => None,
            Node::File(backing) => {
                let metadata = self.metadata(&self.layout.backing_file(backing.name)).ok();
                metadata.filter(|found| backing.matches(found))
            }
        }
    }

    fn build_attributes(&self, node: Node, metadata: Option<Metadata>) -> Attributes {
        let (kind, size) = match node {
            Node::Directory => (FileType::Directory, 0),
            Node::Link(name) => (FileType::Symlink, file_name(name).len() as u64),
            Node::File(backing) => (FileType::RegularFile, backing.size),
        };
        Attributes {
            kind,
            size,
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

fn file_name(name: ImageName) -> String {
    format!("{name}{VIEW_FILE_SUFFIX}")
}

/// Returns the image whose file in the view has this name.
fn image_of_file(file_name: &str) -> Option<ImageName> {
    file_name.strip_suffix(VIEW_FILE_SUFFIX)?.parse().ok()
}

impl Source for NovaView {
    type Node = Node;
    type Image = LazyImage;

    const ROOT: Node = Node::Directory;

    /// Allows the users who may enter the edge's directory, because the view can be mounted outside of it.
    fn allows_user(&self, user: u32) -> bool {
        user == 0
            || user == self.owner.0
            || Acl::read(self.layout.root()).is_ok_and(|acl| acl.admits(user))
    }

    fn admit(&self, name: &str, thread: u32) -> io::Result<Option<Admission>> {
        image_of_file(name).map_or(Ok(None), |name| self.ask_edge(name, thread))
    }

    fn lookup(&self, _: &Node, name: &str) -> io::Result<(Node, Attributes)> {
        if let Ok(name) = name.parse() {
            let link = Node::Link(name);
            return Ok((link, self.build_attributes(link, None)));
        }
        let (backing, metadata) = self.find_file(image_of_file(name).ok_or(Errno::NOENT)?)?;
        let file = Node::File(backing);
        Ok((file, self.build_attributes(file, Some(metadata))))
    }

    /// The kernel does not cache the result, so this sees every use of an image's entry.
    fn read_link(&self, node: &Node, user: u32) -> io::Result<String> {
        let Node::Link(name) = *node else {
            return Err(Errno::INVAL.into());
        };
        // libvirt runs as root. Nova's uses do not count, because it may look at its whole cache every minute.
        if user == 0 {
            // An image that has never been looked up has no map.
            let _ = chunk_map::record_link_use(&self.layout, name);
        }
        Ok(file_name(name))
    }

    fn attributes(&self, node: &Node) -> Attributes {
        self.build_attributes(*node, self.node_metadata(*node))
    }

    fn set_modified(&self, node: &Node, time: SystemTime) {
        if let Node::File(backing) = node
            && let Err(cause) = self.touch(backing, time)
        {
            tracing::debug!(image = %backing.name.id, %cause, "cannot set the time of the backing file");
        }
    }

    /// Nova touches an image that an instance uses, or that `openstack aggregate cache image` names. Both should be
    /// complete, and an open makes the edge fetch them.
    fn prefetch(&self, node: &Node) {
        if let Some(metadata) = self.node_metadata(*node)
            && is_backing_file_unused(&metadata)
            && let Ok(image) = self.open(node)
        {
            self.runtime.spawn(image.confirm());
        }
    }

    fn extended_attribute(&self, name: &str) -> Option<Vec<u8>> {
        match name {
            STANDBY_ATTRIBUTE => self.standby.is_running().then(Vec::new),
            BOOT_ID_ATTRIBUTE => read_boot_id().ok().map(Vec::from),
            HANDOVER_ATTRIBUTE => Some(self.handover.clone().into()),
            LOST_GUESTS_ATTRIBUTE => Some(self.lost_guests.lock().clone().into()),
            _ => None,
        }
    }

    fn record_open(&self, handle: FileHandle, inode: INodeNo, image: &Arc<LazyImage>) {
        self.standby.record_open_file(handle.0, inode.0, image);
    }

    fn record_close(&self, handle: FileHandle) {
        self.standby.record_closed_file(handle.0);
    }

    /// Leaves out the images whose lookup may fail, because that would fail a `find` in Nova's directory.
    fn list(&self, _: &Node) -> io::Result<Listing> {
        let entries = match fs::read_dir(self.layout.images()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let images = names.filter(|name| self.is_used(*name));
        Ok(Vec::from_iter(
            images.map(|name| (file_name(name), FileType::RegularFile)),
        ))
    }

    fn open(&self, node: &Node) -> io::Result<Arc<LazyImage>> {
        let Node::File(backing) = *node else {
            return Err(Errno::ISDIR.into());
        };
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
