//! The extra interface of multi-tenant stores, which keep each object in the project that owns it, where users can also
//! access it directly.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use glimpse_base::Secret;

use crate::Result;

/// The operations of a multi-tenant store, which keeps each image's data in the project that owns the image.
#[async_trait]
pub trait Projects: Send + Sync {
    /// Gives the store the means to look up which project owns a key. Call it once. Until then, all objects go to the
    /// project of the store's own user.
    fn attach(&self, owners: Arc<dyn Owners>);
    /// Creates a Keystone trust, with which the store can access the user's project even when the user has no request
    /// in progress. Makes no requests if the user has already granted one.
    async fn entrust(&self, user: &User<'_>) -> Result<()>;
    /// Sets who, besides the owning project, may read an object directly from the server, replacing any earlier
    /// readers.
    async fn share(&self, url: &str, readers: &Readers) -> Result<()>;
}

/// Maps keys to the projects that own them. Implemented by the component that assigns the keys.
pub trait Owners: Send + Sync {
    /// Returns the project that owns `key`, or `None` if it has no owner, or no longer has one.
    fn of(&self, key: &str) -> Result<Option<String>>;
    /// Returns the projects that may have objects in the store. Blocks.
    fn all(&self) -> Result<BTreeSet<String>>;
    /// Returns true if an object under `key` would be an orphan. The store lists only such objects, because examining
    /// each one costs requests and users can create any number of them.
    fn is_vacant(&self, key: &str) -> Result<bool>;
}

/// The user who made a request.
#[derive(Debug)]
pub struct User<'a> {
    /// The user's ID.
    pub id: &'a str,
    /// The ID of the project that the user is acting in.
    pub project: &'a str,
    /// The user's roles in the project that the user is acting in, in lower case.
    pub roles: &'a [String],
    /// The user's authentication token.
    pub token: Secret,
}

/// The users that may read an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readers {
    /// Every authenticated user.
    All,
    /// The users of the projects with these ids.
    Projects(Vec<String>),
}
