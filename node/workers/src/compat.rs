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
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Option<Self> {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Cleaner {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Importer {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl PolicyReader {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Prefetcher {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Purger {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Reaper {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>, config: ReaperConfig) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()), config)
    }
}

impl RegistryAuditor {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Sharer {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Option<Self> {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}

impl Updater {
    /// Calls [`Self::from_services`].
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()))
    }
}
