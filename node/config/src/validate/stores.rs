//! Validates `[[stores]]`.

use std::{collections::BTreeSet, path::Path};

use crate::{
    Config, Problems, StoreCache, StoreConfig,
    problems::is_header_safe_http_url,
    sections::{rbd, s3, swift},
};

/// Validates the directories of a file store. `taken` collects the directories of all stores checked so far.
fn check_store_directories<'a>(
    store: &'a StoreConfig,
    key: &dyn Fn(&str) -> String,
    taken: &mut BTreeSet<&'a Path>,
    found: &mut Problems,
) {
    let several = !store.directories.is_empty();
    if several && !store.path.as_os_str().is_empty() {
        found.add(key("path"), "cannot be set together with directories");
    }
    let key = key(if several { "directories" } else { "path" });
    for (path, _) in store.weighted_directories() {
        if path.as_os_str().is_empty() {
            found.add(&key, "each directory needs a `path`");
        } else if !taken.insert(path) {
            found.add(&key, format!("{} is used twice", path.display()));
        }
    }
}

impl Config {
    pub(super) fn check_stores(&self, found: &mut Problems) {
        let mut names = BTreeSet::new();
        let mut paths = BTreeSet::new();
        let mut on_servers = BTreeSet::new();
        for (index, store) in self.stores.iter().enumerate() {
            let key = |name: &str| format!("stores[{index}].{name}");
            check_store_driver_settings(store, &key, found);
            if let Some(identity) = remote_storage_identity(store)
                && !on_servers.insert(identity)
            {
                let message = "points to the same storage as another store";
                found.add(key(&store.kind), message);
            }
            let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
            if store.name.is_empty() || !store.name.chars().all(plain) {
                let message = "must consist of letters, digits, '-', '_' or '.'";
                found.add(key("name"), message);
            }
            // Glance reserves this prefix for its internal stores.
            if store.name.starts_with("os_glance_") {
                found.add(key("name"), "must not begin with os_glance_");
            }
            if !names.insert(&store.name) {
                found.add(key("name"), format!("{:?} is used twice", store.name));
            }
            if store.kind != "file" && store.cache == StoreCache::Trust {
                let message = "\"trust\" is supported only for stores of type file";
                found.add(key("cache"), message);
            }
            if !(1..=300).contains(&store.temp_url_expiry.as_secs()) {
                found.add(key("temp_url_expiry"), "must be between 1s and 5m");
            }
            check_store_directories(store, &key, &mut paths, found);
        }
        if self.stores.is_empty() {
            found.add("stores", "must contain at least one store");
        } else if self.stores.iter().filter(|store| store.default).count() != 1 {
            found.add("stores", "exactly one store must have default = true");
        }
    }
}

/// The maximum part size for S3 and Swift, in bytes.
const MAX_PART_BYTES: u64 = 5 << 30;

/// Validates the settings that depend on the store's type.
fn check_store_driver_settings(
    store: &StoreConfig,
    key: &dyn Fn(&str) -> String,
    found: &mut Problems,
) {
    let mut refuse = |name: &str, message: &str| found.add(key(name), message);
    let (kind, part) = (store.kind.as_str(), store.part_bytes());
    match kind {
        "http" if store.default => refuse(
            "default",
            "a store of type http is read-only and cannot be the default",
        ),
        "rbd" if !part.is_power_of_two() || !rbd::OBJECT_SIZES.contains(&part) => {
            refuse("part_size", "must be a power of two from 4KiB to 32MiB");
        }
        "s3" if part < s3::LEAST_PART => refuse("part_size", "must be at least 5MiB"),
        "s3" | "swift" if part > MAX_PART_BYTES => refuse("part_size", "must be at most 5GiB"),
        "file" | "http" | "rbd" | "s3" | "swift" => {}
        other => refuse(
            "type",
            &format!("{other:?} is not a store type; use file, http, rbd, s3 or swift"),
        ),
    }

    for (table, is_set, problems) in [
        (
            "rbd",
            store.rbd != rbd::Config::default(),
            store.rbd.problems(),
        ),
        ("s3", store.s3 != s3::Config::default(), store.s3.problems()),
        (
            "swift",
            store.swift != swift::Config::default(),
            store.swift.problems(),
        ),
    ] {
        if table == kind {
            for (name, message) in problems {
                refuse(&format!("{table}.{name}"), message);
            }
        } else if is_set {
            refuse(
                table,
                &format!(
                    "cannot be set for a store of type {kind:?}; remove this store's [stores.{table}]"
                ),
            );
        }
    }

    let proxy = store.proxy.reveal();
    if !proxy.is_empty() {
        if !matches!(kind, "s3" | "swift") {
            refuse("proxy", "is supported only for stores of type s3 and swift");
        } else if !is_header_safe_http_url(proxy) || reqwest::Url::parse(proxy).is_err() {
            let message = "must be a URL such as \"http://proxy.example.org:3128\"";
            refuse("proxy", message);
        }
    }

    let ca_file = store.https_ca_certificates_file.as_deref();
    found.add_if_file_unreadable(&key("https_ca_certificates_file"), ca_file);
}

/// Returns the names that identify where a remote store keeps its objects. They must differ between stores, or one
/// object would be counted as two copies.
fn remote_storage_identity(store: &StoreConfig) -> Option<Vec<&str>> {
    let (kind, rbd, s3, swift) = (&store.kind, &store.rbd, &store.s3, &store.swift);
    let names = match kind.as_str() {
        "rbd" => vec![kind, &rbd.ceph_conf, &rbd.pool],
        "s3" => vec![kind, &s3.endpoint, &s3.bucket],
        "swift" if swift.multi_tenant => {
            vec![
                kind,
                &swift.auth_url,
                &swift.region,
                &swift.service_type,
                &swift.endpoint,
                &swift.container,
            ]
        }
        "swift" => vec![kind, &swift.reference, &swift.container],
        _ => return None,
    };
    let names = names.into_iter().map(|name| name.trim_end_matches('/'));
    Some(names.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_acl_is_refused_outside_swift() {
        let mut config = Config::default();
        config.stores[0].swift.public_acl = true;

        let problems = config.problems();
        let problem = problems
            .iter()
            .find(|problem| problem.key == "stores[0].swift");
        let message = &problem.unwrap().message;
        assert!(message.ends_with("remove this store's [stores.swift]"));
    }

    #[test]
    fn only_a_file_store_can_skip_verification() {
        for (kind, is_refused) in [("file", false), ("swift", true)] {
            let store = StoreConfig {
                kind: kind.to_owned(),
                cache: StoreCache::Trust,
                ..StoreConfig::default()
            };
            let config = Config {
                stores: vec![store],
                ..Config::default()
            };

            let problems = config.problems();
            let is_reported = problems
                .iter()
                .any(|problem| problem.key == "stores[0].cache");
            assert_eq!(is_reported, is_refused, "{kind}");
        }
    }
}
