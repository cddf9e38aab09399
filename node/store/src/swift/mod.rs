//! The `swift` driver, which stores each object under its key in one account, on OpenStack Swift or Ceph's gateway.

mod account;
mod auth;
mod client;
mod delete;
mod list;
mod location;
mod read;
mod segments;
mod tenants;
#[cfg(test)]
mod tests;
mod trusts;
mod write;

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
pub use glimpse_config::sections::swift::Config;
use http::Method;
use reqwest::Response;

pub use self::tenants::TenantStore;
use self::{account::Account, client::Client, location::Object};
use crate::{
    Attempt, Capabilities, Capacity, Listed, Located, Pieces, Result, Stat, Store, Write, key,
    remote::{
        Settings,
        http_client::{self, Request},
        parts::{ObjectHead, Uploads},
        ttl_cache::TtlCache,
    },
};

const MARK_HEADER: &str = "x-object-meta-glimpse-put";

/// A store of objects in Swift containers. Cloning it gives another handle to the same store.
#[derive(Clone)]
pub struct SwiftStore {
    config: Arc<Config>,
    account: Account,
    uploads: Arc<Uploads>,
    layouts: Arc<TtlCache<read::CachedLayout>>,
}

impl SwiftStore {
    /// Creates the store without contacting the server. Fails if the CA certificates cannot be read. Blocks.
    pub fn open(config: Config, settings: Settings) -> Result<Self> {
        let config = Arc::new(config);
        let service_client = Arc::new(Client::new(Arc::clone(&config), &settings)?);
        Ok(Self {
            account: Account {
                service_client,
                project: None,
            },
            config,
            uploads: Uploads::new(settings),
            layouts: Arc::new(TtlCache::new(read::LAYOUT_TTL)),
        })
    }

    fn url(&self, key: &str) -> Result<String> {
        Ok(Object::from_key(&self.config, key::validate_key(key)?).url(&self.config))
    }

    /// Sends a HEAD request to the newest replica of an object. Deletions depend on the result, so it must not be
    /// stale.
    async fn head_newest_replica(&self, object: &Object) -> Result<Response> {
        let request = object.request(Method::HEAD).header("x-newest", "true");
        self.account.send(&request).await
    }
}

#[async_trait]
impl Store for SwiftStore {
    fn kind(&self) -> &'static str {
        "swift"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            one_server: true,
            long_ranges: true,
            ..Capabilities::default()
        }
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![self.url(key)?])
    }

    fn locate(&self, url: &str) -> Option<Located> {
        let object = Object::from_url(&self.config, url).ok()?;
        // Reject `swift+config` URLs from clients, because they use the node's own credentials (OSSA-2015-002).
        (!url.starts_with("swift+config")).then(|| Located {
            url: object.url(&self.config),
            name: Some(object.name),
        })
    }

    fn object_name(&self, url: &str) -> Option<String> {
        Some(Object::from_url(&self.config, url).ok()?.name)
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.uploads.put(self, key, self.url(key)?, size).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        self.read(url, range, Some(version)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let object = Object::from_url(&self.config, url)?;
        let head =
            ObjectHead::from_response(&self.head_newest_replica(&object).await?, MARK_HEADER)?;
        Ok(head.into_stat(&self.uploads.settings.owner, &object.name))
    }

    async fn find_place(&self) -> Result<()> {
        // Skip the check if uploads create containers, or if images are spread over several, none of which must exist
        // yet.
        if !self.config.create_container && self.config.multiple_containers_seed == 0 {
            let request = Request::new(Method::HEAD, [self.config.container.as_str()]);
            self.account.send(&request).await?;
        }
        Ok(())
    }

    async fn capacity(&self) -> Option<Capacity> {
        let request = Request::new(Method::HEAD, []);
        let response = self.account.send(&request).await.ok()?;
        let number = |name: &str| http_client::header(&response, name)?.parse::<u64>().ok();
        // Older versions of Swift have only the second header.
        let total =
            number("x-account-quota-bytes").or_else(|| number("x-account-meta-quota-bytes"))?;
        let free = total.saturating_sub(number("x-account-bytes-used")?);
        Some(Capacity {
            free,
            total,
            stored: None,
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let object = Object::from_url(&self.config, url)?;
        if self.config.multi_tenant {
            return self.remove_tenant_object(&object).await;
        }
        self.layouts.remove(&object.path());
        self.delete_with_segments(&object).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.list_images().await
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        self.list_unfinished_uploads(key).await
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        self.remove_unfinished_segments(attempt).await?;
        if self.config.multi_tenant {
            let object = Object::from_key(&self.config, &attempt.key);
            self.remove_or_unshare_container(&object).await?;
        }
        Ok(())
    }
}
