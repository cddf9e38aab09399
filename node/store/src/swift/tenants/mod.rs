//! The `swift` driver in `multi_tenant` mode. Each image has its own container in the account of the project that owns
//! it, at `swift+http(s)://<account>/<container>_<id>/<id>`. This module finds the account, and a [`SwiftStore`] for
//! that account does the rest.
//!
//! A location only identifies a project and a key. The accounts' base URL always comes from the store's own login.

mod acl;
mod confined;
mod list;
mod trusts;

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_config::sections::swift::{Config, is_project_id};

use super::{SwiftStore, location::Object, trusts::Trusts};
use crate::{
    Attempt, Capabilities, Listed, Located, Pieces, Result, Stat, Store, StoreError, Write,
    key::{self, is_valid_object_key},
    projects::{Owners, Projects, Readers, User},
    remote::Settings,
};

/// Prefix of the placeholder URL that [`Store::urls`] returns before the first login. A real URL needs Swift's
/// address, which the login provides. No image ever gets a placeholder as its location.
const PLACEHOLDER_URL_PREFIX: &str = "swift+key:";

/// A Swift store that keeps each object in its owner's account.
pub struct TenantStore {
    /// The store for the service user's own account. It is cloned for each project, so that all share connections and
    /// caches.
    base_store: SwiftStore,
    trusts: Arc<Trusts>,
    account_urls: OnceLock<AccountUrls>,
    owners: OnceLock<Arc<dyn Owners>>,
}

/// What is needed to build the URL of any project's Swift account. It comes from the store's own login.
struct AccountUrls {
    /// URL prefix of all accounts. Appending a project ID gives that project's account.
    prefix: String,
    /// The project of the store's user, which holds the objects that have no owner.
    service_project: String,
}

impl AccountUrls {
    fn url(&self, config: &Config, project: &str, key: &str) -> String {
        let path = Object::from_key(config, key).path();
        format!("swift+{}{project}{path}", self.prefix)
    }

    /// Extracts the project and the key from a location.
    fn parse<'a>(&self, config: &Config, url: &'a str) -> Option<(&'a str, &'a str)> {
        let path = url.strip_prefix("swift+")?.strip_prefix(&self.prefix)?;
        let (project, key) = (path.split_once('/')?.0, path.rsplit_once('/')?.1);
        let is_valid = is_project_id(project)
            && is_valid_object_key(key)
            && self.url(config, project, key) == url;
        is_valid.then_some((project, key))
    }
}

impl TenantStore {
    /// Creates the store without contacting the server, like [`SwiftStore::open`].
    pub fn open(config: Config, settings: Settings) -> Result<Self> {
        let base_store = SwiftStore::open(config, settings)?;
        Ok(Self {
            trusts: Arc::new(Trusts::new(Arc::clone(&base_store.account.service_client))),
            base_store,
            account_urls: OnceLock::new(),
            owners: OnceLock::new(),
        })
    }

    async fn account_urls(&self) -> Result<&AccountUrls> {
        if let Some(urls) = self.account_urls.get() {
            return Ok(urls);
        }
        let login = self
            .base_store
            .account
            .service_client
            .get_or_renew_login()
            .await?;
        let login = &login.details;
        let accounts = login.account.strip_suffix(&login.project).ok_or_else(|| {
            StoreError::unavailable("its account URL does not end with its project ID")
        })?;
        Ok(self.account_urls.get_or_init(|| AccountUrls {
            prefix: accounts.to_owned(),
            service_project: login.project.clone(),
        }))
    }

    fn owning_project(&self, urls: &AccountUrls, key: &str) -> Result<String> {
        let key = key::validate_key(key)?;
        let owner = self.owners.get().map_or(Ok(None), |all| all.of(key))?;
        let owner = owner.filter(|owner| is_project_id(owner));
        Ok(owner.unwrap_or_else(|| urls.service_project.clone()))
    }

    async fn store_for_project(&self, project: &str) -> Result<SwiftStore> {
        self.store_for_account(project, true).await
    }

    async fn store_for_key(&self, key: &str) -> Result<SwiftStore> {
        self.store_for_project(&self.owning_project(self.account_urls().await?, key)?)
            .await
    }

    /// Returns the store for the account that a location refers to, and the URL to use with that store.
    async fn store_for_url(&self, url: &str) -> Result<(SwiftStore, String)> {
        if let Some(key) = url.strip_prefix(PLACEHOLDER_URL_PREFIX) {
            let store = self.store_for_key(key).await?;
            return store.url(key).map(|url| (store, url));
        }
        if !url.starts_with("swift+http") {
            return Err(StoreError::BadLocation);
        }
        let urls = self.account_urls().await?;
        let parsed = urls.parse(&self.base_store.config, url);
        let (project, _) = parsed.ok_or(StoreError::BadLocation)?;
        Ok((self.store_for_project(project).await?, url.to_owned()))
    }
}

#[async_trait]
impl Store for TenantStore {
    fn kind(&self) -> &'static str {
        self.base_store.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.base_store.capabilities()
    }

    fn projects(&self) -> Option<&dyn Projects> {
        Some(self)
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        let config = &self.base_store.config;
        Ok(vec![match self.account_urls.get() {
            Some(urls) => urls.url(config, &self.owning_project(urls, key)?, key),
            None => format!("{PLACEHOLDER_URL_PREFIX}{}", key::validate_key(key)?),
        }])
    }

    fn locate(&self, url: &str) -> Option<Located> {
        let urls = self.account_urls.get()?;
        let (_, key) = urls.parse(&self.base_store.config, url)?;
        let url = url.to_owned();
        let name = Some(key.to_owned());
        Some(Located { url, name })
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.store_for_key(key).await?.put(key, size).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        let (store, url) = self.store_for_url(url).await?;
        store.get(&url, range).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        let (store, url) = self.store_for_url(url).await?;
        store.get_part(&url, range, version).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let (store, url) = self.store_for_url(url).await?;
        store.stat(&url).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let (store, url) = self.store_for_url(url).await?;
        store.delete(&url).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let mut all = Vec::new();
        for (project, key) in self.unused_containers().await? {
            let entry = self.listing_entry(&project, key).await;
            all.extend(self.skip_account_on_error(&project, entry)?);
        }
        Ok(stream::iter(all).map(Ok).boxed())
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        if let Some(key) = key {
            let project = self.owning_project(self.account_urls().await?, key)?;
            return self.unfinished_uploads(&project, key).await;
        }
        let mut all = Vec::new();
        for (project, key) in self.unused_containers().await? {
            let attempts = self.unfinished_uploads(&project, &key).await;
            all.extend(self.skip_account_on_error(&project, attempts)?);
        }
        Ok(all)
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let (project, id) = attempt.id.split_once('/').ok_or(StoreError::BadLocation)?;
        let store = self.store_for_project(project).await?;
        store.discard(&Attempt::new(&attempt.key, id)).await
    }
}

#[async_trait]
impl Projects for TenantStore {
    fn attach(&self, owners: Arc<dyn Owners>) {
        self.owners.get_or_init(|| owners);
    }

    async fn entrust(&self, user: &User<'_>) -> Result<()> {
        self.trusts.ensure_trust(user).await
    }

    async fn share(&self, url: &str, readers: &Readers) -> Result<()> {
        let (store, url) = self.store_for_url(url).await?;
        let container = Object::from_url(&store.config, &url)?.container;
        let request = acl::build_acl_request(&store.config, &container, readers);
        store.account.send(&request).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_location_must_name_image_container() {
        let accounts = "https://swift/v1/AUTH_".to_owned();
        let own = String::new();
        let urls = AccountUrls {
            prefix: accounts,
            service_project: own,
        };
        let config = Config {
            multi_tenant: true,
            ..Config::default()
        };
        let good = "swift+https://swift/v1/AUTH_p/glance_id/id";
        assert_eq!(urls.parse(&config, good), Some(("p", "id")));
        for (right, wrong) in [
            ("https", "http"),
            ("//swift", "//evil"),
            ("//swift", "//swift@evil"),
            ("_p", "_"),
            ("_p", "_p?"),
            ("_p", "_p/../AUTH_q"),
            ("glance_id", "private"),
            ("glance_id", "glance_other"),
            ("id", "id?a"),
        ] {
            let url = good.replace(right, wrong);
            assert_eq!(urls.parse(&config, &url), None, "{url}");
        }
    }
}
