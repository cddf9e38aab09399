//! Deprecated constructors that keep code written for release 8c8fe7e compiling. Each takes the node's whole `App`, and
//! gets the `Services` from it through `AsRef`.

use std::sync::Arc;

use glimpse_config::ReaperConfig;
use glimpse_data::services::Services;

use crate::{
    cache_auditor::CacheAuditor, cleaner::Cleaner, importer::Importer, policy::PolicyReader,
    prefetcher::Prefetcher, purger::Purger, reaper::Reaper, registry_auditor::RegistryAuditor,
    sharer::Sharer, updater::Updater,
};

impl CacheAuditor {
    /// Creates the cache auditor worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Option<Self> {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Cleaner {
    /// Creates the cleaner worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Importer {
    /// Creates the importer worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl PolicyReader {
    /// Creates the policy reader worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Prefetcher {
    /// Creates the prefetcher worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Purger {
    /// Creates the purger worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Reaper {
    /// Creates the reaper worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>, config: ReaperConfig) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()), config)
    }
}

impl RegistryAuditor {
    /// Creates the registry auditor worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Sharer {
    /// Creates the sharer worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Option<Self> {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Updater {
    /// Creates the updater worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}
