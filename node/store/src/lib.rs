//! The repositories that hold image data, behind one trait: put a stream, get a range, stat,
//! delete, list. One folder per driver with the same file names in each, one conformance suite.

pub mod buffer;
mod calls;
mod errors;
pub mod file;
pub mod http;
mod key;
pub mod layers;
pub mod projects;
pub mod rbd;
pub mod remote;
pub mod s3;
mod secret;
pub mod swift;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;

pub use errors::{Result, StoreError};
pub use secret::Secret;

/// The bytes of a range, in their order.
pub type Pieces = BoxStream<'static, Result<Bytes>>;

/// What a driver can do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Takes uploads.
    pub writable: bool,
    /// Reads at an offset.
    pub random_access: bool,
    /// Leaves holes for runs of zeros.
    pub thin: bool,
    /// All of it lies with one service on the network, which is the same for every node, and can be away as a whole.
    pub one_server: bool,
    /// Others can make clones of its objects ([`Store::has_clones`]).
    pub clones: bool,
    /// A request costs it more than a MiB does: it is best read in long ranges.
    pub long_ranges: bool,
}

impl Capabilities {
    /// Whether it lies on servers, where others may put data too, and not in directories of the nodes.
    pub fn is_remote(self) -> bool {
        self.one_server || !self.writable
    }
}

/// What is known of a stored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stat {
    /// Bytes.
    pub size: u64,
    /// It was there before the store took the place: nothing that the store was given to put.
    pub foreign: bool,
    /// Several parts of it come sooner at once than one after the other ([`Store::get_part`]). This names its data: it
    /// changes whenever that does.
    pub parts: Option<String>,
}

/// One object of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The key it was put under; empty for the driver's own temporary objects.
    pub key: String,
    /// Its location URL.
    pub url: String,
    /// Bytes.
    pub size: u64,
}

/// What a finished write left in the store; durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The location URL (image-api 7.3).
    pub url: String,
    /// Bytes.
    pub size: u64,
}

/// A location that somebody has named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located {
    /// As it is to be kept: without credentials of the store.
    pub url: String,
    /// Of the object among the store's own, which is the key of what was put; `None`: it lies with others.
    pub name: Option<String>,
}

/// What a server holds of a put that has not ended: parts, segments, an image without its snapshot. Whether it still goes
/// on is known only to who gives out the keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    /// Under which the object was to be.
    pub key: String,
    /// Tells it from every other put under that key.
    pub id: String,
}

/// A repository of image data.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// The driver: `file`, `swift`, ...
    fn kind(&self) -> &'static str;
    /// What it can do.
    fn capabilities(&self) -> Capabilities;
    /// What more it can and needs, if it keeps each object with the project that owns it.
    fn projects(&self) -> Option<&dyn projects::Projects> {
        None
    }
    /// What an operator must mend before the store can be used; until then calls are
    /// `Unavailable`. The text is not for users: it may hold paths. Blocks as long as the disk does.
    fn problem(&self) -> Option<String> {
        None
    }
    /// The location URLs that an object put under `key` can have, whether there is one or not: one for
    /// most drivers. `BadLocation` for what is no key.
    fn urls(&self, key: &str) -> Result<Vec<String>>;
    /// What a URL stands for, if it is a location of this store in a form that a client may name. Asks nobody.
    fn locate(&self, _url: &str) -> Option<Located> {
        None
    }
    /// Starts writing an object under `key` (an image id). `size` is the declared size, if known.
    /// Nothing is visible under the key before [`Write::finish`]. A key has one writer at a time, which the caller
    /// sees to: where it is taken there is `Exists`, here or at the end, but not every server tells which of two that
    /// end at the same moment was first.
    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>>;
    /// Streams `range` of the object; errors in the stream when the object is shorter.
    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces>;
    /// The same of the data that [`Stat::parts`] names alone; `Damaged` if there is other data by now. For stores that
    /// name it.
    async fn get_part(&self, _url: &str, _range: Range<u64>, _data: &str) -> Result<Pieces> {
        Err(StoreError::Unsupported("it does not name its data"))
    }
    /// What is known of the object.
    async fn stat(&self, url: &str) -> Result<Stat>;
    /// `NotFound` where its bucket or container is missing and no put would make it: that an object is missing looks the
    /// same either way.
    async fn find_place(&self) -> Result<()> {
        Ok(())
    }
    /// Whether others depend on the object, so that [`Store::delete`] would be `InUse`.
    async fn has_clones(&self, _url: &str) -> Result<bool> {
        Ok(false)
    }
    /// Makes the object at `url` available under `key` too, without copying its bytes. `Unsupported` if the driver or its
    /// file system cannot do that.
    async fn link(&self, _url: &str, _key: &str) -> Result<()> {
        Err(StoreError::Unsupported("it has no links"))
    }
    /// Removes the object; a missing one is `NotFound`.
    async fn delete(&self, url: &str) -> Result<()>;
    /// Everything in the store, temporary objects included but for [`Store::attempts`]: for auditor and reaper.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>>;
    /// Removes what an unfinished [`Store::put`] of an earlier process left behind, where the driver itself can tell that
    /// its writer is gone.
    async fn remove_unfinished(&self) -> Result<u64> {
        Ok(0)
    }
    /// Where it cannot: the puts that have not ended, under one key or all.
    async fn attempts(&self, _key: Option<&str>) -> Result<Vec<Attempt>> {
        Ok(Vec::new())
    }
    /// Removes what there is of one whose writer is gone; nothing where it has become an object.
    async fn discard(&self, _attempt: &Attempt) -> Result<()> {
        Ok(())
    }
}

/// Removes what unfinished puts left under a key that nobody else writes meanwhile.
pub async fn discard_attempts(store: &dyn Store, key: &str) -> Result<()> {
    for attempt in store.attempts(Some(key)).await? {
        store.discard(&attempt).await?;
    }
    Ok(())
}

/// An object being written. Dropping it without `finish` removes what was written.
#[async_trait]
pub trait Write: Send {
    /// Appends. Data at an aligned address whose length is a multiple of
    /// [`buffer::DIRECT_ALIGNMENT`] may be written from where it lies.
    async fn write(&mut self, data: Bytes) -> Result<()>;
    /// Makes the object durable and visible. After an error other than `Exists`, or when this is
    /// dropped, the object may be visible all the same, whole, or become so: whoever holds the key
    /// removes it.
    async fn finish(self: Box<Self>) -> Result<Stored>;
    /// Removes what was written.
    async fn abort(self: Box<Self>) -> Result<()>;
}
