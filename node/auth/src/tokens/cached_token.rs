//! Checks again, without hashing the token or evaluating the policy, that a request would get the same context.

use std::sync::Arc;

use http::HeaderMap;

use super::{TokenValidator, ValidatedToken, cache::CacheKey, user_token};
use crate::Context;

/// The entry of the token cache that authenticated a request.
pub struct CachedToken {
    validator: TokenValidator,
    key: CacheKey,
    validated: Arc<ValidatedToken>,
}

impl TokenValidator {
    /// Returns the cache entry of the user's token, if `context` came from that entry alone.
    pub fn cached_token(&self, headers: &HeaderMap, context: &Arc<Context>) -> Option<CachedToken> {
        let key = self.cache_key(user_token(headers).ok()??, false);
        let validated = self.0.cached_token_validation(&key, false)??;
        let is_origin = validated
            .contexts
            .iter()
            .any(|own| Arc::ptr_eq(own, context));
        is_origin.then(|| CachedToken {
            validator: self.clone(),
            key,
            validated,
        })
    }
}

impl CachedToken {
    /// Returns true if the cache still has this entry, and neither the entry nor the token has expired.
    pub fn is_current(&self) -> bool {
        let cached = self
            .validator
            .0
            .cached_token_validation(&self.key, false)
            .flatten();
        cached.is_some_and(|cached| Arc::ptr_eq(&cached, &self.validated))
    }

    /// Counts a request that this entry has authenticated.
    pub fn count_hit(&self) {
        self.validator.0.metrics.auth_cache_hits.inc();
    }
}
