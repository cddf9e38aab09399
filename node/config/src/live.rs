//! The configuration of a running node or edge, part of which can be changed by a reload.
//!
//! Every access sees the current version. Old versions are kept until the node exits, so readers can hold plain
//! references without locks, reference counts or reload notifications.

use std::{
    ops::Deref,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::{AuthMode, Config, renamed};

/// The maximum number of configuration versions per process. A reload that changes nothing creates no version.
const MAX_VERSIONS: usize = 1024;

/// A function that copies one key from the second configuration into the first.
type CopyKey = fn(&mut Config, &Config);

/// Pairs each key with a function that copies its value between configurations.
macro_rules! keys {
    ($($key:literal $($field:ident).+;)*) => {
        &[$(($key, |to, from| to.$($field).+.clone_from(&from.$($field).+))),*]
    };
}

/// The keys that a reload can change on a node. List a key here only if the node reads it on every request, or if the
/// reload passes the new value to its users.
const RELOADABLE_KEYS: &[(&str, CopyKey)] = {
    keys! {
        "api.public_endpoint" api.public_endpoint;
        "api.enable_proxy_headers_parsing" api.enable_proxy_headers_parsing;
        "api.healthcheck_disable_file" api.healthcheck_disable_file;
        "api.gzip" api.gzip;
        "api.name_match" api.name_match;
        "api.show_image_direct_url" api.show_image_direct_url;
        "api.show_multiple_locations" api.show_multiple_locations;
        "auth.policy_file" auth.policy_file;
        "auth.policy_dirs" auth.policy_dirs;
        "auth.enforce_new_defaults" auth.enforce_new_defaults;
        "auth.property_protection_file" auth.property_protection_file;
        "auth.property_protection_rule_format" auth.property_protection_rule_format;
        "limits.image_size_cap" limits.image_size_cap;
        "limits.image_member_quota" limits.image_member_quota;
        "limits.image_property_quota" limits.image_property_quota;
        "limits.image_property_size" limits.image_property_bytes;
        "limits.image_properties_size" limits.image_properties_bytes;
        "limits.image_tag_quota" limits.image_tag_quota;
        "limits.user_storage_quota" limits.user_storage_quota;
        "limits.create_rate" limits.create_rate;
        "limits.create_burst" limits.create_burst;
        "limits.api_limit_max" limits.api_limit_max;
        "limits.limit_param_default" limits.limit_param_default;
        "limits.page_size" limits.page_bytes;
        "limits.max_request_id_length" limits.max_request_id_length;
        "limits.json_body" limits.json_body_bytes;
        "limits.json_timeout" limits.json_timeout;
        "limits.queue_timeout" limits.turn_timeout;
        "limits.max_staleness" limits.max_staleness;
        "limits.max_scheduling_delay" limits.max_lateness;
        "limits.upload_idle_timeout" limits.upload_idle_timeout;
        "limits.upload_min_rate" limits.upload_min_rate;
        "limits.upload_drain_size" limits.upload_drain_size;
        "limits.upload_drain_timeout" limits.upload_drain_timeout;
        "limits.reserve_step" limits.reserve_step;
        "limits.resumable_uploads" limits.resumable_uploads;
        "limits.resumable_max_age" limits.resumable_max_age;
        "limits.resumable_min_append" limits.resumable_min_append;
        "limits.resumable_max_append" limits.resumable_max_append;
        "log.level" log.level;
        "log.access" log.access;
    }
};

/// The keys that a reload can change on an edge, under the same rule as [`RELOADABLE_KEYS`].
const EDGE_RELOADABLE_KEYS: &[(&str, CopyKey)] = keys! {
    "api.public_endpoint" api.public_endpoint;
    "api.name_match" api.name_match;
    "auth.policy_file" auth.policy_file;
    "auth.policy_dirs" auth.policy_dirs;
    "auth.enforce_new_defaults" auth.enforce_new_defaults;
    "edge.allowed_redirects" edge.allowed_redirects;
    "edge.authorization_ttl" edge.right_ttl;
    "edge.offline_grace" edge.offline_grace;
    "edge.unverified" edge.unverified;
    "edge.mismatch_backoff" edge.mismatch_pause;
    "edge.link.rate" edge.link.rate;
    "edge.link.rate_window" edge.link.rate_window;
    "edge.link.prefetch_window" edge.link.prefetch_window;
    "edge.link.target_delay" edge.link.target_delay;
    "edge.link.retry_timeout" edge.link.patience;
    "edge.site.peers" edge.site.peers;
    "edge.boot_sets.window" edge.boot_sets.window;
    "edge.boot_sets.max_boots" edge.boot_sets.max_boots;
    "limits.page_size" limits.page_bytes;
    "limits.json_body" limits.json_body_bytes;
    "limits.max_request_id_length" limits.max_request_id_length;
    "limits.max_scheduling_delay" limits.max_lateness;
    "limits.upload_drain_size" limits.upload_drain_size;
    "limits.upload_drain_timeout" limits.upload_drain_timeout;
    "log.level" log.level;
    "log.access" log.access;
};

/// Whether a change of the key takes effect without a restart: on an edge for the keys of `[edge]`, and on a node for
/// all others. A renamed key may be given by either name.
pub fn is_live(key: &str) -> bool {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    let key = renamed::dotted(section, renamed::current_name(section, name));
    let keys = match key.starts_with("edge.") {
        true => EDGE_RELOADABLE_KEYS,
        false => RELOADABLE_KEYS,
    };
    keys.iter().any(|(live, _)| *live == key)
}

/// A configuration that can be replaced while other threads read it.
pub struct LiveConfig {
    first: Config,
    later: Box<[OnceLock<Box<Config>>]>,
    /// The number of filled slots in `later`.
    count: AtomicUsize,
}

impl LiveConfig {
    /// Wraps the configuration that was read at startup.
    pub fn new(config: Config) -> Self {
        Self {
            first: config,
            later: (1..MAX_VERSIONS).map(|_| OnceLock::new()).collect(),
            count: AtomicUsize::new(0),
        }
    }

    /// Returns a number that changes whenever the configuration is replaced.
    pub fn version(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the keys that this node or edge can reload.
    fn reloadable_keys(&self) -> Vec<(&'static str, CopyKey)> {
        if !self.edge.is_on() {
            return RELOADABLE_KEYS.to_vec();
        }
        // An edge has a policy only if it verifies tokens itself.
        let has_policy = self.auth.mode == AuthMode::Keystone;
        let mut keys = EDGE_RELOADABLE_KEYS.to_vec();
        keys.retain(|(key, _)| has_policy || !key.starts_with("auth."));
        keys
    }

    /// Returns true if this node or edge applies a change of the key, given by its current name, without a restart.
    pub fn can_reload(&self, key: &str) -> bool {
        self.reloadable_keys().iter().any(|(live, _)| *live == key)
    }

    /// Returns a copy of the current configuration with the reloadable keys taken from `new`.
    pub fn with_live_keys_of(&self, new: &Config) -> Config {
        let mut next = Config::clone(self);
        for (_, take) in self.reloadable_keys() {
            take(&mut next, new);
        }
        next.overrides.clone_from(&new.overrides);
        next
    }

    /// Makes `next` the current configuration. Returns false if the limit on versions is reached. Must not be called
    /// concurrently.
    pub fn replace(&self, next: Config) -> bool {
        let count = self.count.load(Ordering::Acquire);
        let placed = self
            .later
            .get(count)
            .is_some_and(|place| place.set(Box::new(next)).is_ok());
        if placed {
            self.count.store(count + 1, Ordering::Release);
        }
        placed
    }
}

impl Deref for LiveConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        let last = self.count.load(Ordering::Acquire).checked_sub(1);
        last.and_then(|last| self.later.get(last)?.get())
            .map_or(&self.first, |config| &**config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_live_key_is_one_of_the_configuration() {
        let known = super::super::schema::default_table();
        for (key, _) in RELOADABLE_KEYS.iter().chain(EDGE_RELOADABLE_KEYS) {
            let (section, name) = key.split_once('.').unwrap();
            let mut parts = name.split('.');
            let found = parts.try_fold(&known[section], |table, part| table.get(part));
            assert!(found.is_some(), "{key}");
        }
    }

    #[test]
    fn references_from_before_stay_as_they_were_and_new_ones_see_the_change() {
        let live = LiveConfig::new(Config::default());
        let before: &Config = &live;
        let mut new = Config::default();
        new.limits.image_size_cap = 7 << 20;
        new.node.name = "other".to_owned();
        assert!(live.replace(live.with_live_keys_of(&new)));
        assert_eq!(live.limits.image_size_cap, 7 << 20);
        assert_eq!(live.node.name, "node-1");
        assert_eq!(before.limits.image_size_cap, 1 << 40);
        for _ in 2..MAX_VERSIONS {
            assert!(live.replace(Config::clone(&live)));
        }
        assert!(!live.replace(Config::default()));
        assert_eq!(live.limits.image_size_cap, 7 << 20);
    }
}
