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

macro_rules! deprecated_constructors {
    ($($worker:ident -> $result:ty,)*) => {$(
        impl $worker {
            /// Creates the worker, using the services of `app`.
            #[deprecated = "use `from_services`"]
            pub fn new(app: Arc<impl AsRef<Arc<Services>>>) -> $result {
                Self::from_services(Arc::clone((*app).as_ref()))
            }
        }
    )*};
}

deprecated_constructors! {
    CacheAuditor -> Option<Self>,
    Cleaner -> Self,
    Importer -> Self,
    PolicyReader -> Self,
    Prefetcher -> Self,
    Purger -> Self,
    RegistryAuditor -> Self,
    Sharer -> Option<Self>,
    Updater -> Self,
}

impl Reaper {
    /// Creates the reaper worker, using the services of `app`.
    #[deprecated = "use `from_services`"]
    pub fn new(app: Arc<impl AsRef<Arc<Services>>>, config: ReaperConfig) -> Self {
        Self::from_services(Arc::clone((*app).as_ref()), config)
    }
}
