//! What there is besides to a store that keeps each object with the project that owns it, where users can get at it too.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;

use crate::{Result, Secret};

/// Such a store ([`crate::Store::projects`]).
#[async_trait]
pub trait Projects: Send + Sync {
    /// Tells it whose the keys are, once. Until then all are of its own project.
    fn attach(&self, owners: Arc<dyn Owners>);
    /// Has a user let the store into his project, also for when he is not there. Asks nobody where he has done so.
    async fn entrust(&self, user: &User<'_>) -> Result<()>;
    /// Lets these, and no others beside its project, read an object straight from the server.
    async fn share(&self, url: &str, readers: &Readers) -> Result<()>;
}

/// Who gives out the keys.
pub trait Owners: Send + Sync {
    /// The project of a key; `None`: it has none, or none any more.
    fn of(&self, key: &str) -> Result<Option<String>>;
    /// The projects that may have something in the store. Blocks.
    fn all(&self) -> Result<BTreeSet<String>>;
    /// Whether what lies under a key would be left over. Nothing else is listed: each object costs requests, and users can
    /// make as many as they like.
    fn is_vacant(&self, key: &str) -> Result<bool>;
}

/// The caller of a request.
#[derive(Debug)]
pub struct User<'a> {
    /// His id.
    pub id: &'a str,
    /// That of the project that he acts in.
    pub project: &'a str,
    /// His roles there, in lower case.
    pub roles: &'a [String],
    /// What proves it.
    pub token: Secret,
}

/// Who may read an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readers {
    /// Whoever can log in.
    All,
    /// The users of the projects with these ids.
    Projects(Vec<String>),
}
