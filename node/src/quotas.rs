//! What an owner may have (image-api 2.3): as configured, or as the identity service says (unified
//! limits). The registry holds owners to it, one command after the other, so that no two requests slip
//! through together.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_registry::command::Bounds;

use crate::{
    auth::keystone::cache::Cache,
    config::Config,
    flights::Flights,
    keystone::{Error, Keystone, Limits},
};

/// Bytes of all images, MiB.
pub const SIZE_TOTAL: &str = "image_size_total";
/// Bytes of what is staged, MiB.
pub const STAGE_TOTAL: &str = "image_stage_total";
/// Images.
pub const COUNT_TOTAL: &str = "image_count_total";
/// Images that take data in.
pub const COUNT_UPLOADING: &str = "image_count_uploading";

const MIB: u64 = 1 << 20;

/// What one owner may have; `None`: as much as it likes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allowed {
    /// Bytes of its images.
    pub bytes: Option<u64>,
    /// What the registry counts.
    pub bounds: Bounds,
}

/// See the module.
#[derive(Debug)]
pub struct Quotas {
    unified: Option<Unified>,
}

/// `limits.unified`
#[derive(Debug)]
struct Unified {
    keystone: Arc<Keystone>,
    /// By the hash of the project.
    known: Arc<Cache<Arc<Limits>>>,
    flights: Flights<Result<Arc<Limits>, Error>>,
    keep: Duration,
}

impl Quotas {
    /// `keystone` is the client that reads the limits if `limits.unified` is on.
    pub fn new(config: &Config, keystone: Option<&Arc<Keystone>>) -> Self {
        let unified = keystone.filter(|_| config.limits.unified);
        Self {
            unified: unified.map(|keystone| Unified {
                keystone: Arc::clone(keystone),
                known: Arc::new(Cache::new(config.auth.keystone.cached_tokens)),
                flights: Flights::new(config.auth.keystone.queued_validations),
                keep: config.limits.unified_cache_time,
            }),
        }
    }

    /// What this owner may have; `bytes` is `limits.user_storage_quota`. Images without an owner count
    /// against nobody.
    pub async fn of(&self, owner: Option<&str>, bytes: Option<u64>) -> Result<Allowed, Error> {
        let Some(owner) = owner else {
            return Ok(Allowed::default());
        };
        let Some(limits) = self.limits(owner).await? else {
            return Ok(Allowed {
                bytes,
                ..Allowed::default()
            });
        };
        let of = |name| limit(&limits, name);
        let bytes = |name| of(name).map(|mib| mib.saturating_mul(MIB));
        Ok(Allowed {
            bytes: bytes(SIZE_TOTAL),
            bounds: Bounds {
                images: of(COUNT_TOTAL),
                transfers: of(COUNT_UPLOADING),
                staged: bytes(STAGE_TOTAL),
            },
        })
    }

    /// The unified limits of a project, where they are in use.
    pub async fn limits(&self, project: &str) -> Result<Option<Arc<Limits>>, Error> {
        let Some(unified) = &self.unified else {
            return Ok(None);
        };
        let key = *blake3::hash(project.as_bytes()).as_bytes();
        let remembered = || unified.known.get(&key, Instant::now());
        if let Some(known) = remembered() {
            return Ok(Some(known));
        }
        let (keystone, known) = (Arc::clone(&unified.keystone), Arc::clone(&unified.known));
        let (project, keep) = (project.to_owned(), unified.keep);
        let ask = || async move {
            // From the question on: what changes meanwhile may not be in the answer.
            let begun = Instant::now();
            let limits = Arc::new(keystone.limits(&project).await?);
            known.put(key, begun + keep, Arc::clone(&limits));
            Ok(limits)
        };
        let answer = unified
            .flights
            .answer(key, || remembered().map(Ok), ask)
            .await;
        Ok(Some(answer.unwrap_or_else(|none| Err(none.into()))?))
    }
}

/// A limit that is not registered is 0; a negative one is none.
fn limit(limits: &Limits, name: &str) -> Option<u64> {
    u64::try_from(limits.get(name).copied().unwrap_or(0)).ok()
}
