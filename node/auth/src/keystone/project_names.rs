//! The names of projects, for the operator's reports. No access decision depends on them.
//!
//! Keystone lists the projects only for a privileged account, so the names in validated tokens are remembered too.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_keystone::pages;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use super::Keystone;
use crate::{Auth, quotas::Quotas};

const MAX_PROJECTS: usize = 20_000;

/// The longest ID or name, in bytes. Keystone allows 64 characters.
const MAX_TEXT_BYTES: usize = 256;

/// The shortest time between two listings, whether or not the first one succeeded.
const LISTING_INTERVAL: Duration = Duration::from_secs(60);

/// How long a report waits for a listing, which then continues in the background.
const MAX_WAIT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct ProjectList {
    projects: Vec<NamedProject>,
}

#[derive(Deserialize)]
struct NamedProject {
    id: String,
    name: String,
}

#[derive(Debug, Default)]
pub(super) struct ProjectNames {
    by_id: Mutex<Arc<BTreeMap<String, String>>>,
    /// When the last listing ended. It is locked during a listing.
    listed_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl ProjectNames {
    /// Remembers the project in Keystone's response to a validation.
    pub(super) fn add_from_token(&self, body: &Value) {
        if let Ok(project) = NamedProject::deserialize(&body["token"]["project"]) {
            self.add(project);
        }
    }

    fn add(&self, NamedProject { id, name }: NamedProject) {
        let mut shared = self.by_id.lock();
        if id.len().max(name.len()) > MAX_TEXT_BYTES || shared.get(&id) == Some(&name) {
            return;
        }
        let names = Arc::make_mut(&mut *shared);
        // Starting again is what removes deleted projects.
        if names.len() >= MAX_PROJECTS {
            names.clear();
        }
        names.insert(id, name);
    }
}

impl Auth {
    /// Returns the known names of projects by ID, or none without Keystone. Waits at most two seconds.
    pub async fn project_names(&self, quotas: &Quotas) -> Arc<BTreeMap<String, String>> {
        let Some(tokens) = self.tokens() else {
            return Arc::default();
        };
        let keystone = tokens.keystone();
        let refreshed = refresh(Arc::clone(keystone), quotas.keystone().cloned());
        let _ = timeout(MAX_WAIT, refreshed).await;
        keystone.project_names.by_id.lock().clone()
    }
}

/// Lists the projects if that is due. `limits` is the client that reads unified limits, if they are on.
async fn refresh(keystone: Arc<Keystone>, limits: Option<Arc<Keystone>>) {
    let listed_at = Arc::clone(&keystone.project_names.listed_at);
    let mut listed_at = listed_at.lock_owned().await;
    if listed_at.is_some_and(|time| time.elapsed() < LISTING_INTERVAL) {
        return;
    }

    let listing = glimpse_base::concurrency::spawn(async move {
        // An account that may read the limits of all projects may normally list the projects too.
        let (client, account) = match &limits {
            Some(limits) => (limits, &limits.system_token),
            None => (&keystone, &keystone.project_token),
        };
        match client
            .fetch_json::<ProjectList>(account, pages::PROJECTS)
            .await
        {
            Ok(list) => {
                for project in list.projects {
                    keystone.project_names.add(project);
                }
            }
            Err(cause) => tracing::debug!(%cause, "cannot list the projects for their names"),
        }
        *listed_at = Some(Instant::now());
    });
    drop(listing.await);
}
