//! The stores that hold image data, behind one trait: put a stream, get a range, stat, delete and list.
//!
//! Each driver has its own directory, with files named after the same jobs. All drivers share one conformance suite.

mod blocking_limiter;
pub mod buffer;
mod errors;
pub mod file;
pub mod http;
mod key;
pub mod layers;
pub mod projects;
pub mod rbd;
pub mod remote;
pub mod s3;
pub mod swift;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod upload;

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;

pub use errors::{Outage, Result, StoreError};

/// A stream of the bytes of a range, in order.
pub type Pieces = BoxStream<'static, Result<Bytes>>;

/// What a driver can do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The store accepts uploads.
    pub writable: bool,
    /// The store can read at an offset.
    pub random_access: bool,
    /// The store leaves holes for runs of zeros.
    pub thin: bool,
    /// All data is held by one network service that every node uses, so an outage affects all of the store's objects.
    pub one_server: bool,
    /// Other services can clone the store's objects ([`Store::has_clones`]).
    pub clones: bool,
    /// The overhead of a request exceeds the cost of transferring a MiB, so the store is best read in long ranges.
    pub long_ranges: bool,
}

impl Capabilities {
    /// Returns true if the data is on external servers, which others can also write to, and not in a node's directory.
    pub fn is_remote(self) -> bool {
        self.one_server || !self.writable
    }
}

/// How much a store can hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Capacity {
    /// The bytes that uploads can still use.
    pub free: u64,
    /// The store's size in bytes.
    pub total: u64,
    /// The bytes that the server really stores, if it says so and they can differ from the sizes of the objects. Nodes
    /// exchange only the capacities of file stores, which lack it.
    #[serde(skip)]
    pub stored: Option<u64>,
}

impl Capacity {
    /// Returns the sum of two capacities.
    pub fn plus(self, other: Self) -> Self {
        Self {
            free: self.free.saturating_add(other.free),
            total: self.total.saturating_add(other.total),
            stored: self
                .stored
                .zip(other.stored)
                .map(|(own, other)| own.saturating_add(other)),
        }
    }
}

/// Metadata of a stored object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stat {
    /// The object's size in bytes.
    pub size: u64,
    /// True if this store did not write the object: it predates the store's use of the directory, or other software
    /// created it.
    pub foreign: bool,
    /// A version tag, such as an ETag, that changes whenever the object's data does. It is set only if reading several
    /// ranges in parallel ([`Store::get_part`]) is faster than reading them in sequence.
    pub parts: Option<String>,
    /// What a file takes on its disk, which is less than its size if it has holes.
    pub disk_bytes: Option<u64>,
    /// When a file on this machine last changed (its `ctime`), in seconds and nanoseconds.
    pub changed_at: Option<(i64, i64)>,
}

/// One object that `Store::list` found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The key that the object was stored under. Empty for the driver's own temporary objects.
    pub key: String,
    /// The object's location URL.
    pub url: String,
    /// The object's size in bytes.
    pub size: u64,
}

/// An RBD image in its pool's trash. A deleted image stays there while clones need its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trashed {
    /// The ID of its entry in the trash.
    pub id: String,
    /// The name that the RBD image had.
    pub name: String,
    /// What it takes, without replicas. `None` until it has been measured.
    pub used_bytes: Option<u64>,
}

/// The object that a finished upload has durably stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The object's location URL.
    pub url: String,
    /// The object's size in bytes.
    pub size: u64,
}

/// A client-supplied location that a store has recognized as its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located {
    /// The URL to record, without the store's credentials.
    pub url: String,
    /// The object's name in the store's own bucket, container or pool, which for an uploaded object is its key. `None`
    /// if the object is stored elsewhere.
    pub name: Option<String>,
}

/// An unfinished upload that has left data on a server: S3 parts, Swift segments, or an RBD image without its snapshot.
/// The driver cannot tell whether the upload is still running. Only the caller that started it can.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    /// The key that the object was being uploaded to.
    pub key: String,
    /// An ID that distinguishes this upload from all others to the same key.
    pub id: String,
}

impl Attempt {
    fn new(key: &str, id: &str) -> Self {
        Self {
            key: key.to_owned(),
            id: id.to_owned(),
        }
    }
}

/// A repository of image data.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the driver's name, such as `file` or `swift`.
    fn kind(&self) -> &'static str;
    /// Returns what the store can do.
    fn capabilities(&self) -> Capabilities;
    /// Returns the multi-tenant interface, if the store keeps each object in the project that owns it.
    fn projects(&self) -> Option<&dyn projects::Projects> {
        None
    }
    /// Describes a problem that an operator must fix before the store can be used. Until then, calls fail with
    /// `Unavailable`. The text may contain paths, so do not show it to users. May block on the disk.
    fn problem(&self) -> Option<String> {
        None
    }
    /// Returns the location URLs that an object stored under `key` could have, whether or not it exists. Most drivers
    /// return one. Fails with `BadLocation` if the key is invalid.
    fn urls(&self, key: &str) -> Result<Vec<String>>;
    /// Parses `url` if it is a location of this store in a form that clients may supply. Makes no requests.
    fn locate(&self, _url: &str) -> Option<Located> {
        None
    }
    /// Returns the name of the object that a location in an image's record refers to, or `None` if the URL is not in
    /// this store. Unlike [`Store::locate`], it accepts forms that clients may not supply. Makes no requests.
    fn object_name(&self, url: &str) -> Option<String> {
        self.locate(url)?.name
    }
    /// Starts writing an object under `key` (an image ID). `size` is the declared size, if known. Nothing is visible
    /// under the key before [`Write::finish`].
    ///
    /// The caller must ensure that a key has one writer at a time. An existing key fails with `Exists`, either here or
    /// at the end, but not every server can detect the conflict when two uploads finish at the same moment.
    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>>;
    /// Starts writing the raw copy of a qcow2 image, which is thin and absent from [`Store::list`]. A key must never
    /// be used twice. Only `rbd` supports this ([`rbd::raw_copy_url`]).
    async fn put_raw_copy(&self, _key: &str, _size: u64) -> Result<Box<dyn Write>> {
        Err(StoreError::Unsupported("raw copies"))
    }
    /// Returns how many bytes raw copies may still take, or `None` if the server does not say. Has no timeout.
    async fn room_for_raw_copies(&self) -> Option<u64> {
        None
    }
    /// Lists the keys of all raw copies, finished or not.
    async fn raw_copy_keys(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
    /// Returns the ID of the cluster whose node wrote a raw copy, or `None` if the copy is gone or does not say.
    async fn raw_copy_writer(&self, _key: &str) -> Result<Option<String>> {
        Ok(None)
    }
    /// Streams `range` of the object. The stream yields an error if the object is too short.
    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces>;
    /// Streams a range of the object, provided that it still has the version tag from [`Stat::parts`]. Fails with
    /// `Damaged` if the data has changed. Only stores that report a tag support this.
    async fn get_part(&self, _url: &str, _range: Range<u64>, _data: &str) -> Result<Pieces> {
        Err(StoreError::Unsupported(
            "reading a specific version of an object",
        ))
    }
    /// Returns the parts of `range` that may hold data. The rest reads as zeros. The parts can overlap, and are in no
    /// order. `version` is the tag from [`Stat::parts`], as for [`Store::get_part`].
    async fn allocated_ranges(
        &self,
        _url: &str,
        range: Range<u64>,
        _version: &str,
    ) -> Result<Vec<Range<u64>>> {
        Ok(Vec::from([range]))
    }
    /// Returns the object's metadata.
    async fn stat(&self, url: &str) -> Result<Stat>;
    /// Checks that the store's bucket or container exists, and fails with `NotFound` if it is missing and an upload
    /// would not create it. `stat` cannot tell a missing bucket from a missing object.
    async fn find_place(&self) -> Result<()> {
        Ok(())
    }
    /// Asks the store's server for its capacity. Returns `None` if it states none or fails. Has no timeout.
    async fn capacity(&self) -> Option<Capacity> {
        None
    }
    /// Returns true if clones depend on the object.
    async fn has_clones(&self, _url: &str) -> Result<bool> {
        Ok(false)
    }
    /// Returns true if the object is known to have clones that make [`Store::delete`] fail with `InUse`.
    async fn clones_prevent_deletion(&self, url: &str) -> Result<bool> {
        self.has_clones(url).await
    }
    /// Returns the names by which an operator finds the object's clones.
    async fn clone_names(&self, _url: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
    /// Measures what the object takes on the server, without replicas. Only `rbd` supports this.
    async fn used_bytes(&self, _url: &str) -> Result<u64> {
        Err(StoreError::Unsupported("measuring an object"))
    }
    /// Lists the objects in the server's trash whose names contain `name_part`.
    async fn trash(&self, _name_part: &str) -> Result<Vec<Trashed>> {
        Ok(Vec::new())
    }
    /// Works like [`Store::clone_names`], for the object with this [`Trashed::id`].
    async fn clone_names_in_trash(&self, _id: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
    /// Makes the object at `url` available under `key` too, without copying its bytes. `Unsupported` if the driver or
    /// its file system cannot do that.
    async fn link(&self, _url: &str, _key: &str) -> Result<()> {
        Err(StoreError::Unsupported("linking objects"))
    }
    /// Returns the path that the object has if it exists, or `None` if the store does not keep it in a file.
    async fn file_path(&self, _url: &str) -> Option<PathBuf> {
        None
    }
    /// Removes the object. Fails with `NotFound` if it does not exist.
    async fn delete(&self, url: &str) -> Result<()>;
    /// Lists everything in the store, for the auditor and the reaper. This includes temporary objects, except those
    /// that [`Store::attempts`] reports.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>>;
    /// Removes the leftovers of an unfinished [`Store::put`] by an earlier process, if the driver itself can tell that
    /// the writer is gone. Returns how many were removed.
    async fn remove_unfinished(&self) -> Result<u64> {
        Ok(0)
    }
    /// Lists the unfinished uploads to one key, or to all keys. Drivers implement this if they cannot tell whether an
    /// upload is still running, so that the caller can decide which ones to `discard`.
    async fn attempts(&self, _key: Option<&str>) -> Result<Vec<Attempt>> {
        Ok(Vec::new())
    }
    /// Removes the leftovers of an upload whose writer is gone. Does nothing if the upload has completed.
    async fn discard(&self, _attempt: &Attempt) -> Result<()> {
        Ok(())
    }
}

/// Removes the leftovers of all unfinished uploads to `key`. No other writer may use the key during the call.
pub async fn discard_attempts(store: &dyn Store, key: &str) -> Result<()> {
    for attempt in store.attempts(Some(key)).await? {
        store.discard(&attempt).await?;
    }
    Ok(())
}

/// An object being written. Dropping it without `finish` removes what was written.
#[async_trait]
pub trait Write: Send {
    /// Offers a local file with exactly the data that will be written. A store that can link to it then writes nothing.
    /// Call this before the first write, and never change the file afterwards. It may be removed after `finish`.
    async fn offer_file(&mut self, _source: &Path) -> Result<()> {
        Ok(())
    }
    /// Appends data. If its address and length are multiples of [`buffer::DIRECT_ALIGNMENT`], it may be written without
    /// copying.
    async fn write(&mut self, data: Bytes) -> Result<()>;
    /// Appends `bytes` zeros without writing them. Only the writer of a raw copy needs to support this.
    async fn skip(&mut self, _bytes: u64) -> Result<()> {
        Err(StoreError::Unsupported("skipping zeros"))
    }
    /// Makes the object durable and visible.
    ///
    /// After an error other than `Exists`, or if this future is dropped, the complete object may still be or become
    /// visible. The key's owner must then remove it.
    async fn finish(self: Box<Self>) -> Result<Stored>;
    /// Removes what was written.
    async fn abort(self: Box<Self>) -> Result<()>;
}
