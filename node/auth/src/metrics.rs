//! The metrics of token validation, of the policy and of configuration reloads.

use glimpse_base::metrics::{Counter, Family, Gauge, Histogram, OutcomeLabel, set_gauge};

use crate::{Auth, tokens::TokenValidator};

glimpse_base::metrics! {
    /// The metrics of authentication, authorization and reloads.
    pub struct AuthMetrics {
        auth_cache_hits: Counter = "auth_cache_hits_total",
            "Token lookups served from the token cache";
        auth_cache_misses: Counter = "auth_cache_misses_total",
            "Token lookups that missed the token cache, and either called Keystone or waited for a running \
             validation";
        auth_validations: Family<OutcomeLabel, Counter> = "auth_validations_total",
            "Token validations sent to Keystone, by outcome: valid, invalid or failed (timeout, unreachable or \
             unusable response)",
            zero: ["valid", "invalid", "failed"].map(|outcome| OutcomeLabel { outcome });
        auth_validation_duration: Histogram = "auth_validation_duration_seconds",
            "Duration of token validations sent to Keystone";
        auth_cached_tokens: Gauge = "auth_cached_tokens",
            "Valid tokens in the token cache";

        policy_reloads: Counter = "policy_reloads_total",
            "Policy reloads, after a file change or on request";
        policy_reload_failures: Counter = "policy_reload_failures_total",
            "Policy reloads that failed because the changed files are unusable";
        policy_stale: Gauge = "policy_stale",
            "1 if the current policy files are unusable and the previous rules still apply";
        policy_remote_failures: Counter = "policy_remote_failures_total",
            "Remote policy checks that were denied because the server failed or timed out";

        config_stale: Gauge = "config_stale",
            "1 if the last configuration reload was rejected and the previous settings still apply";
        config_pending_restart: Gauge = "config_pending_restart",
            "Changed settings from the last reload that need a restart to take effect";
    }
}

impl AuthMetrics {
    /// Reads the size of the token cache, for a scrape.
    pub fn observe(&self, auth: &Auth) {
        let tokens = auth.tokens().map_or(0, TokenValidator::cached_token_count);
        set_gauge(&self.auth_cached_tokens, tokens);
    }

    /// Counts a token validation with the given outcome.
    pub(crate) fn count_validation(&self, outcome: &'static str) {
        self.auth_validations
            .get_or_create(&OutcomeLabel { outcome })
            .inc();
    }
}
