//! What the file system needs from a source of images. Plain methods run on the FUSE threads, and may block on the
//! local disk but never on the edge or a server. Futures run on the async runtime, and may wait without limit.

use std::{hash::Hash, io, ops::Range, pin::Pin, sync::Arc, time::SystemTime};

use bytes::Bytes;
use fuser::{FileHandle, FileType, INodeNo};
use glimpse_base::ImageId;

/// The names and types of the entries of a directory.
pub(crate) type Listing = Vec<(String, FileType)>;

/// A wait that must succeed before a name is looked up.
pub(crate) type Admission = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// The attributes of a file or directory that depend on its source.
pub(crate) struct Attributes {
    pub(crate) kind: FileType,
    pub(crate) size: u64,
    /// The number of 512-byte blocks in use.
    pub(crate) blocks: u64,
    pub(crate) modified: SystemTime,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// A tree of directories and images.
pub(crate) trait Source: Send + Sync + 'static {
    /// Identifies a directory or an image. Equal nodes share an inode and its page cache, so they must have equal data.
    type Node: Clone + Eq + Hash + Send + Sync + 'static;
    type Image: OpenImage;

    const ROOT: Self::Node;

    /// Returns true if a user may look up, list and open the images.
    fn allows_user(&self, _user: u32) -> bool {
        true
    }

    /// Returns what a thread's lookup must wait for, if anything.
    fn admit(&self, _name: &str, _thread: u32) -> io::Result<Option<Admission>> {
        Ok(None)
    }

    fn lookup(&self, parent: &Self::Node, name: &str) -> io::Result<(Self::Node, Attributes)>;

    /// Returns a node's attributes. This also works after the image was removed, because it may still be open.
    fn attributes(&self, node: &Self::Node) -> Attributes;

    /// Stores a node's modification time, if the source can.
    fn set_modified(&self, _node: &Self::Node, _time: SystemTime) {}

    /// Starts fetching an image that a program has touched.
    fn prefetch(&self, _node: &Self::Node) {}

    /// Returns the target of a symbolic link that a user follows.
    fn read_link(&self, _node: &Self::Node, _user: u32) -> io::Result<String> {
        Err(rustix::io::Errno::INVAL.into())
    }

    /// Returns an extended attribute. All nodes have the same.
    fn extended_attribute(&self, _name: &str) -> Option<Vec<u8>> {
        None
    }

    /// Tells the standby of an open file, before the kernel gets its handle.
    fn record_open(&self, _handle: FileHandle, _inode: INodeNo, _image: &Arc<Self::Image>) {}

    fn record_close(&self, _handle: FileHandle) {}

    fn list(&self, directory: &Self::Node) -> io::Result<Listing>;

    fn open(&self, node: &Self::Node) -> io::Result<Arc<Self::Image>>;
}

/// An open image. All ranges are within the image and not empty.
pub(crate) trait OpenImage: Send + Sync + 'static {
    fn id(&self) -> ImageId;

    fn size(&self) -> u64;

    /// Waits until it is known whether the image can be read.
    fn confirm(self: Arc<Self>) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns the bytes of `range` from the image's own buffer, if it reads ahead there. Errors are left to `try_read`.
    fn try_read_ahead(&self, _range: &Range<u64>) -> Option<Bytes> {
        None
    }

    /// Fills `buffer` with the bytes of `range` and returns true, or returns false if that needs another process.
    fn try_read(&self, range: &Range<u64>, buffer: &mut [u8]) -> io::Result<bool>;

    /// Waits for the bytes of `range`.
    fn read(self: Arc<Self>, range: Range<u64>)
    -> impl Future<Output = io::Result<Vec<u8>>> + Send;

    /// Returns the first chunk at or after `from` that is known to be all zeros, or with `zero` false, that is not.
    fn find_chunk(&self, from: u32, zero: bool) -> io::Result<Option<u32>>;
}
