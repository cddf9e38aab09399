//! The keys that sign continuation tokens and, through a derived key, the temporary URLs that nodes issue.
//!
//! Whoever knows such a key can sign any identity, and the registry that stores the keys is copied into backups. Each
//! key is therefore random, and signs only the tokens issued in one period of ten minutes. The next period's key is
//! created in advance, so that all nodes have the same one when that period begins.

use std::collections::BTreeMap;

use glimpse_data::records::table::CONTINUATION_KEYS;
use glimpse_registry::View;

use super::tickets::unix_seconds;
use crate::state::ApiState;

/// How long one key signs.
pub(crate) const PERIOD_SECONDS: u64 = 10 * 60;

/// The keys by the number of their period since 1970.
type Keys = BTreeMap<u64, [u8; 32]>;

/// Returns the key for tokens issued at `issued_at`, in Unix seconds.
pub(crate) fn continuation_key_at(view: &View, issued_at: u64) -> Option<[u8; 32]> {
    load_continuation_keys(view).remove(&(issued_at / PERIOD_SECONDS))
}

/// Creates the keys of this period and the next unless they exist, and deletes those that are no longer needed. Waits
/// for at most `api.events.timeout`.
pub(crate) async fn rotate_continuation_keys(app: &ApiState) {
    let (registry, edges) = (&app.registry, &app.edges);
    let period = unix_seconds() / PERIOD_SECONDS;
    if has_current_and_next_key(&load_continuation_keys(&registry.read_local()), period) {
        return;
    }
    let update = async {
        let _guard = edges.continuation_keys_lock.lock().await;
        let rotate = |stored: Option<&Keys>| {
            let keys = stored.cloned().unwrap_or_default();
            (!has_current_and_next_key(&keys, period)).then(|| rotate_keys_to_period(keys, period))
        };
        let note = CONTINUATION_KEYS.single();
        note.update(registry, rotate).await.map(drop)
    };
    let updated = tokio::time::timeout(edges.config.timeout, update).await;
    if !matches!(updated, Ok(Ok(()))) {
        tracing::debug!(?updated, "cannot rotate the keys for continuation tokens");
    }
}

fn load_continuation_keys(view: &View) -> Keys {
    let keys = CONTINUATION_KEYS.single().get(view).ok().flatten();
    keys.unwrap_or_default()
}

fn has_current_and_next_key(keys: &Keys, period: u64) -> bool {
    keys.contains_key(&period) && keys.contains_key(&(period + 1))
}

fn rotate_keys_to_period(mut keys: Keys, period: u64) -> Keys {
    keys.retain(|other, _| other.abs_diff(period) <= 1);
    for needed in [period, period + 1] {
        keys.entry(needed).or_insert_with(rand::random);
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_replaces_only_expired_keys() {
        let backup = rotate_keys_to_period(Keys::new(), 7);
        let next = rotate_keys_to_period(backup.clone(), 8);
        assert!(backup.iter().all(|(period, key)| next[period] == *key));
        let later = rotate_keys_to_period(next, 10);
        assert!(later.keys().eq(&[9, 10, 11]));
        assert!(
            later
                .values()
                .all(|key| backup.values().all(|old| old != key))
        );
    }
}
