//! The configuration of a running node, part of which can be changed by a reload.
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

use crate::{Config, renamed};

/// The maximum number of configuration versions per process. A reload that changes nothing creates no version.
const MAX_VERSIONS: usize = 1024;

/// A function that copies one key from the second configuration into the first.
type CopyKey = fn(&mut Config, &Config);

/// The keys that a reload can change, each with a function that copies its value between configurations. List a key
/// here only if the node reads it on every request, or if `glimpse_node::reload` passes the new value to its users.
const RELOADABLE_KEYS: &[(&str, CopyKey)] = {
    macro_rules! keys {
        ($($key:literal $($field:ident).+;)*) => {
            &[$(($key, |to, from| to.$($field).+.clone_from(&from.$($field).+))),*]
        };
    }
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

/// Whether a change of the key takes effect without a restart. A renamed key may be given by either name.
pub fn is_live(key: &str) -> bool {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    let key = renamed::dotted(section, renamed::current_name(section, name));
    RELOADABLE_KEYS.iter().any(|(live, _)| *live == key)
}

/// A configuration that can be replaced while other threads read it.
pub struct LiveConfig {
    first: Config,
    later: Box<[OnceLock<Config>]>,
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

    /// Returns a copy of the current configuration with the reloadable keys taken from `new`.
    pub fn with_live_keys_of(&self, new: &Config) -> Config {
        let mut next = Config::clone(self);
        for (_, take) in RELOADABLE_KEYS {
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
            .is_some_and(|place| place.set(next).is_ok());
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
            .unwrap_or(&self.first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_live_key_is_one_of_the_configuration() {
        let known = super::super::schema::default_table();
        for (key, _) in RELOADABLE_KEYS {
            let (section, name) = key.split_once('.').unwrap();
            assert!(known[section].get(name).is_some(), "{key}");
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
