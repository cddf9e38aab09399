//! Gives the store access to a project's account while none of its users is making a request. Access comes from
//! Keystone trusts that those users granted to the store's user, or from that user's own permissions. Keystone is the
//! only record of the trusts, so all nodes see the same ones.
//!
//! A trust ends when the user who granted it leaves the project. The store therefore asks every user for one, and uses
//! any that works.

mod keystone;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use reqwest::Response;
use tokio::sync::{OnceCell, RwLock};

use self::keystone::TrustRecord;
use super::client::Client;
use crate::{
    Result, StoreError,
    projects::User,
    remote::{http_client::Request, ttl_cache::TtlCache},
};

/// How long the result of creating or listing trusts is reused before Keystone is asked again. Asking again is often
/// futile: a token from an application credential can never create a trust, and a project may never have one.
const KEYSTONE_RESULT_TTL: Duration = Duration::from_secs(10);

type ResultCache = TtlCache<OnceCell<Result<()>>>;

/// The known Keystone trusts, by project ID and then by the ID of the granting user. The store thus holds at most one
/// token per user and project, and drops it with the trust.
type TrustsByProject = BTreeMap<String, BTreeMap<String, Arc<Trust>>>;

pub(super) struct Trusts {
    service_client: Arc<Client>,
    known: Mutex<TrustsByProject>,
    /// When the trusts were last reloaded from Keystone, and the result. The lock is held during a reload.
    last_listing: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
    /// Recent attempts to create a trust, by user token.
    recent_creations: ResultCache,
    /// By project ID, the results of recently reloading the trusts because Swift denied access to the project's
    /// account.
    recent_relists: ResultCache,
    /// One lock per project, read-locked while a trust is being created. Requests that need the trust wait by taking
    /// the write lock.
    creation_locks: TtlCache<RwLock<()>>,
}

struct Trust {
    client: Client,
    known_since: Instant,
    /// Whether the last request with this trust was denied.
    was_denied: AtomicBool,
}

/// Returns the recent result for `name` if there is one, and otherwise runs `request` and caches its result.
async fn cached_or_run(
    cache: &ResultCache,
    name: &str,
    request: impl Future<Output = Result<()>>,
) -> Result<()> {
    let run = || async {
        let outcome = request.await;
        // Reinsert the result so that its TTL starts now. A slow Keystone could otherwise have used up the whole TTL.
        cache.remove(name);
        let _ = cache.get_or_default(name).set(outcome.clone());
        outcome
    };
    cache.get_or_default(name).get_or_init(run).await.clone()
}

impl Trusts {
    pub(super) fn new(service_client: Arc<Client>) -> Self {
        Self {
            service_client,
            known: Mutex::default(),
            last_listing: tokio::sync::Mutex::default(),
            recent_creations: TtlCache::new(KEYSTONE_RESULT_TTL),
            recent_relists: TtlCache::new(KEYSTONE_RESULT_TTL),
            creation_locks: TtlCache::new(Duration::MAX),
        }
    }

    /// Returns the projects that are known to have granted a trust.
    pub(super) fn projects(&self) -> Vec<String> {
        self.known.lock().keys().cloned().collect()
    }

    fn trusts_for_project(&self, project: &str) -> BTreeMap<String, Arc<Trust>> {
        self.known.lock().get(project).cloned().unwrap_or_default()
    }

    /// Reloads the trusts from Keystone. Callers that were already waiting when a reload started share its result.
    pub(super) async fn refresh(&self) -> Result<()> {
        let requested_at = Instant::now();
        let mut listed = self.last_listing.lock().await;
        match &*listed {
            _ if !self.service_client.config.use_trusts => Ok(()),
            Some((began, outcome)) if *began > requested_at => outcome.clone(),
            _ => {
                let began = Instant::now();
                let all = keystone::list_trusts(&self.service_client).await;
                let outcome = all.map(|all| self.replace_known_trusts(began, all));
                *listed = Some((began, outcome.clone()));
                outcome
            }
        }
    }

    /// Replaces the known trusts with `all`, which was requested from Keystone at `began`. Keeps trusts learned since.
    fn replace_known_trusts(&self, began: Instant, all: Vec<TrustRecord>) {
        let ids = BTreeSet::from_iter(all.iter().map(|record| Some(&record.id)));
        self.known.lock().retain(|_, trusts| {
            trusts.retain(|_, trust| {
                trust.known_since >= began || ids.contains(&trust.client.trust.as_ref())
            });
            !trusts.is_empty()
        });
        all.into_iter().for_each(|record| self.insert(record));
    }

    fn insert(&self, record: TrustRecord) {
        let Some(project) = record.project_id else {
            return;
        };
        let mut known = self.known.lock();
        let trusts = known.entry(project).or_default();
        trusts.entry(record.trustor_user_id).or_insert_with(|| {
            Arc::new(Trust {
                client: self.service_client.with_trust(record.id),
                known_since: Instant::now(),
                was_denied: AtomicBool::new(false),
            })
        });
    }

    /// Creates a trust from `user`, unless one exists or the user lacks the required roles.
    pub(super) async fn ensure_trust(&self, user: &User<'_>) -> Result<()> {
        let config = &self.service_client.config;
        let has_role = |role: &String| user.roles.contains(&role.to_lowercase());
        let has_trust = || self.trusts_for_project(user.project).contains_key(user.id);
        if !config.use_trusts || !config.trust_roles.iter().all(has_role) || has_trust() {
            return Ok(());
        }
        let create = async {
            let lock = self.creation_locks.get_or_default(user.project);
            let _guard = lock.read().await;
            self.insert(keystone::find_or_create_trust(&self.service_client, user).await?);
            Ok(())
        };
        let token = user.token.reveal();
        cached_or_run(&self.recent_creations, token, create).await?;
        self.recent_creations.remove(token);
        Ok(())
    }
}

/// Access to the account of one project.
pub(super) struct Project {
    pub(super) trusts: Arc<Trusts>,
    pub(super) id: String,
    pub(super) url: String,
    /// Whether to reload the trusts from Keystone when Swift denies a request. A scan of all accounts turns this off,
    /// because it has just reloaded them.
    pub(super) relists_on_denial: bool,
}

impl Project {
    /// Sends a request to the account, using a trust or the store's own permissions, and returns the response if it is
    /// successful.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        // Do not follow symlinks: users can link to other accounts, which the server would read with the store's
        // permissions.
        let request = &request.clone().query("symlink", "get");
        if let Some(response) = self.send_with_trusts(request, false).await {
            return response;
        }
        let trusts = &self.trusts;
        let reason = match trusts.service_client.send(Some(&self.url), request).await {
            Err(StoreError::Denied(reason)) => reason,
            response => return response,
        };
        drop(trusts.creation_locks.get_or_default(&self.id).write().await);
        if let Some(response) = self.send_with_trusts(request, false).await {
            return response;
        }
        // Reload the trusts and try them all again: another node may have obtained one, or a user who granted one may
        // have rejoined the project.
        let listed = if self.relists_on_denial {
            cached_or_run(&trusts.recent_relists, &self.id, trusts.refresh()).await
        } else {
            Ok(())
        };
        for was_denied in [false, true] {
            if let Some(response) = self.send_with_trusts(request, was_denied).await {
                return response;
            }
        }
        listed?;
        Err(StoreError::Denied(format!(
            "{reason}, and no trust grants access to the project's account"
        )))
    }

    /// Tries the request with one of the project's trusts after another, and returns the first result that is not a
    /// denial. `was_denied` selects the trusts to try: those whose last request Swift denied, or all the others.
    async fn send_with_trusts(
        &self,
        request: &Request,
        was_denied: bool,
    ) -> Option<Result<Response>> {
        for trust in self.trusts.trusts_for_project(&self.id).into_values() {
            if trust.was_denied.load(Relaxed) == was_denied {
                let response = trust.client.send(Some(&self.url), request).await;
                let is_denied = matches!(response, Err(StoreError::Denied(_)));
                trust.was_denied.store(is_denied, Relaxed);
                if !is_denied {
                    return Some(response);
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::Settings;

    #[tokio::test]
    async fn slow_failure_is_cached_for_full_ttl() {
        let cache = ResultCache::new(Duration::MAX);
        let outlasting = async {
            cache.remove("a");
            Err(StoreError::Full)
        };
        assert!(cached_or_run(&cache, "a", outlasting).await.is_err());
        assert!(cached_or_run(&cache, "a", async { Ok(()) }).await.is_err());
        assert!(cached_or_run(&cache, "b", async { Ok(()) }).await.is_ok());
    }

    #[test]
    fn keystone_trust_reload_keeps_concurrently_created_trusts() {
        let own = Client::new(Arc::default(), &Settings::default()).unwrap();
        let trusts = Trusts::new(Arc::new(own));
        let mut record = TrustRecord::default();
        record.project_id = Some("p".to_owned());
        let before = Instant::now();
        trusts.insert(record);
        trusts.replace_known_trusts(before, Vec::new());
        assert_eq!(trusts.trusts_for_project("p").len(), 1);
        trusts.replace_known_trusts(Instant::now() + KEYSTONE_RESULT_TTL, Vec::new());
        assert!(trusts.known.lock().is_empty());
    }
}
