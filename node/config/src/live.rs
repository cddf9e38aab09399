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

use glimpse_base::section::{Key, Section as _};

use crate::{AuthMode, Config, schema::KEYS};

/// The maximum number of configuration versions per process. A reload that changes nothing creates no version.
const MAX_VERSIONS: usize = 1024;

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
    fn reloadable_keys(&self) -> impl Iterator<Item = String> {
        let is_edge = self.edge.is_on();
        // An edge has a policy only if it verifies tokens itself.
        let has_policy = self.auth.mode == AuthMode::Keystone;
        let keys = KEYS.iter().filter(move |key| {
            if is_edge {
                key.edge_reloads && (has_policy || key.section != "auth")
            } else {
                key.node_reloads
            }
        });
        keys.map(Key::path)
    }

    /// Returns true if this node or edge applies a change of the key without a restart.
    pub fn can_reload(&self, key: &str) -> bool {
        self.reloadable_keys().any(|path| path == key)
    }

    /// Returns a copy of the current configuration with the reloadable keys taken from `new`.
    pub fn with_live_keys_of(&self, new: &Config) -> Config {
        let mut next = Config::clone(self);
        for path in self.reloadable_keys() {
            next.copy_key(new, &Vec::from_iter(path.split('.')));
        }
        next.api.temp_urls.keys.clone_from(&new.api.temp_urls.keys);
        next.overrides.clone_from(&new.overrides);
        next
    }

    /// Makes `next` the current configuration. Returns false if the limit on versions is reached. Must not be called
    /// concurrently.
    pub fn replace(&self, next: Config) -> bool {
        let count = self.count.load(Ordering::Acquire);
        let is_stored = self
            .later
            .get(count)
            .is_some_and(|slot| slot.set(Box::new(next)).is_ok());
        if is_stored {
            self.count.store(count + 1, Ordering::Release);
        }
        is_stored
    }
}

impl Deref for LiveConfig {
    type Target = Config;

    // Every request calls this many times, and this crate is optimized for size.
    #[inline]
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
    fn edge_reload_applies_only_edge_reloadable_config_keys() {
        let mut config = Config::default();
        config.edge.upstream = "http://127.0.0.1:1".to_owned();
        let live = LiveConfig::new(config.clone());
        config.edge.link.retry_timeout *= 2;
        config.edge.link.max_parallel += 1;
        config.limits.image_size_cap = Some(1);
        config.auth.enforce_new_defaults = false;
        let next = live.with_live_keys_of(&config);
        assert_eq!(
            crate::changed_keys(&live, &next),
            ["edge.link.retry_timeout"]
        );
    }

    #[test]
    fn config_reload_leaves_borrowed_old_config_unchanged() {
        let live = LiveConfig::new(Config::default());
        let before: &Config = &live;
        let mut new = Config::default();
        new.limits.image_size_cap = Some(7 << 20);
        new.node.name = "other".to_owned();
        assert!(live.replace(live.with_live_keys_of(&new)));
        assert_eq!(live.limits.image_size_cap, Some(7 << 20));
        assert_eq!(live.node.name, "node-1");
        assert_eq!(before.limits.image_size_cap, None);
        for _ in 2..MAX_VERSIONS {
            assert!(live.replace(Config::clone(&live)));
        }
        assert!(!live.replace(Config::default()));
        assert_eq!(live.limits.image_size_cap, Some(7 << 20));
    }
}
