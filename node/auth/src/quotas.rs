//! Looks up an owner's quotas, from the configuration or from Keystone's unified limits.
//!
//! The registry enforces them as it applies commands one at a time, so concurrent requests cannot exceed a quota
//! together.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::concurrency::single_flight::SingleFlight;
use glimpse_config::Config;
use glimpse_model::image::Bounds;

use crate::{
    keystone::{Error, Keystone, Limits},
    tokens::cache::TtlCache,
};

/// The unified limit on the total size of a project's images, in MiB.
pub const SIZE_TOTAL: &str = "image_size_total";
/// The unified limit on the total size of a project's staged data, in MiB.
pub const STAGE_TOTAL: &str = "image_stage_total";
/// The unified limit on the number of a project's images.
pub const COUNT_TOTAL: &str = "image_count_total";
/// The unified limit on the number of a project's images that are receiving data.
pub const COUNT_UPLOADING: &str = "image_count_uploading";

const MIB: u64 = 1 << 20;

/// The quotas of one owner. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OwnerQuota {
    /// The limit on the total size of the owner's images, in bytes.
    pub bytes: Option<u64>,
    /// The limits on images, transfers and staged bytes, whose usage the registry tracks.
    pub bounds: Bounds,
}

/// Looks up the quotas of owners, and caches unified limits.
#[derive(Debug)]
pub struct Quotas {
    unified: Option<Arc<UnifiedLimits>>,
}

/// The Keystone client and cache used when `limits.unified` is on.
#[derive(Debug)]
struct UnifiedLimits {
    keystone: Arc<Keystone>,
    /// Cached limits, by the hash of the project ID.
    cache: TtlCache<Arc<Limits>>,
    flights: SingleFlight<Result<Arc<Limits>, Error>>,
    ttl: Duration,
}

impl Quotas {
    /// Creates the quota lookup. `keystone` is the client that reads the limits if `limits.unified` is on.
    pub fn new(config: &Config, keystone: Option<&Arc<Keystone>>) -> Self {
        let keystone = if config.limits.unified {
            keystone
        } else {
            None
        };
        let unified = keystone.map(|keystone| UnifiedLimits {
            keystone: Arc::clone(keystone),
            cache: TtlCache::new(config.auth.keystone.cached_tokens),
            flights: SingleFlight::new(config.auth.keystone.queued_validations),
            ttl: config.limits.unified_cache_time,
        });
        Self {
            unified: unified.map(Arc::new),
        }
    }

    /// Returns the client that reads unified limits, if they are on.
    pub fn keystone(&self) -> Option<&Arc<Keystone>> {
        Some(&self.unified.as_ref()?.keystone)
    }

    /// Returns the quotas of the project `owner`. The caller passes `limits.user_storage_quota` as `bytes`, which is
    /// the storage quota unless unified limits are on. Ownerless images have no quota.
    pub async fn for_owner(
        &self,
        owner: Option<&str>,
        bytes: Option<u64>,
    ) -> Result<OwnerQuota, Error> {
        let Some(owner) = owner else {
            return Ok(OwnerQuota::default());
        };
        let Some(limits) = self.limits(owner).await? else {
            return Ok(OwnerQuota {
                bytes,
                ..OwnerQuota::default()
            });
        };
        // A limit that is not registered in Keystone counts as 0, and a negative limit means unlimited.
        let limit = |name: &str| u64::try_from(limits.get(name).copied().unwrap_or(0)).ok();
        let bytes = |name| limit(name).map(|mib| mib.saturating_mul(MIB));
        Ok(OwnerQuota {
            bytes: bytes(SIZE_TOTAL),
            bounds: Bounds {
                images: limit(COUNT_TOTAL),
                transfers: limit(COUNT_UPLOADING),
                staged: bytes(STAGE_TOTAL),
            },
        })
    }

    /// Returns a project's unified limits, or `None` if unified limits are off.
    pub async fn limits(&self, project: &str) -> Result<Option<Arc<Limits>>, Error> {
        let Some(unified) = &self.unified else {
            return Ok(None);
        };
        let key = *blake3::hash(project.as_bytes()).as_bytes();
        let cached = || unified.cache.get(&key, Instant::now());
        if let Some(limits) = cached() {
            return Ok(Some(limits));
        }
        let state = Arc::clone(unified);
        let project = project.to_owned();
        let load = || async move {
            // The TTL starts when the request is sent, because the response may not reflect changes made in the
            // meantime.
            let expires_at = Instant::now() + state.ttl;
            let limits = Arc::new(state.keystone.limits(&project).await?);
            state.cache.put(key, expires_at, Arc::clone(&limits));
            Ok(limits)
        };
        let result = unified.flights.run(key, || cached().map(Ok), load).await?;
        result.map(Some)
    }
}
