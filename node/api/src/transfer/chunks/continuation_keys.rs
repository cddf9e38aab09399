//! The keys that sign continuation tokens.
//!
//! Whoever knows such a key can sign any identity, and the registry that stores the keys is copied into backups. Each
//! key is therefore random, and signs only the tokens issued in one period of ten minutes. The next period's key is
//! created in advance, so that all nodes have the same one when that period begins.

use std::collections::BTreeMap;

use glimpse_registry::{Registry, View};

use super::{edges::EdgeApiState, tickets::unix_seconds};

const KEYS_NOTE: &str = "continuation/keys";

const PERIOD_SECONDS: u64 = 10 * 60;

/// The keys by the number of their period since 1970.
type Keys = BTreeMap<u64, [u8; 32]>;

/// Returns the key for tokens issued at `issued_at`, in Unix seconds.
pub(super) fn key_at(view: &View, issued_at: u64) -> Option<[u8; 32]> {
    load(view).remove(&(issued_at / PERIOD_SECONDS))
}

/// Creates the keys of this period and the next unless they exist, and deletes those that are no longer needed. Waits
/// for at most `api.events.timeout`.
pub(crate) async fn rotate(registry: &Registry, edges: &EdgeApiState) {
    let period = unix_seconds() / PERIOD_SECONDS;
    if is_complete(&load(&registry.read_local()), period) {
        return;
    }
    let update = async {
        let _guard = edges.continuation_keys_lock.lock().await;
        let keys = load(&registry.read().await?);
        if is_complete(&keys, period) {
            return Ok(());
        }
        // If two nodes write at once, the second overwrites the new keys of the first. That can invalidate a token only
        // if this period had no key yet, and the edge then requests another with the caller's auth token.
        let note = serde_json::json!(rotated(keys, period)).to_string();
        registry.put_note(KEYS_NOTE, Some(note)).await
    };
    let updated = tokio::time::timeout(edges.config.patience, update).await;
    if !matches!(updated, Ok(Ok(()))) {
        tracing::debug!(?updated, "cannot rotate the keys for continuation tokens");
    }
}

fn load(view: &View) -> Keys {
    let note = view.note(KEYS_NOTE).ok().flatten();
    let keys = note.and_then(|note| serde_json::from_slice(note.as_bytes()).ok());
    keys.unwrap_or_default()
}

fn is_complete(keys: &Keys, period: u64) -> bool {
    keys.contains_key(&period) && keys.contains_key(&(period + 1))
}

fn rotated(mut keys: Keys, period: u64) -> Keys {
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
    fn rotation_keeps_the_keys_in_use_and_replaces_older_ones() {
        let backup = rotated(Keys::new(), 7);
        let next = rotated(backup.clone(), 8);
        assert!(backup.iter().all(|(period, key)| next[period] == *key));
        let later = rotated(next, 10);
        assert!(later.keys().eq(&[9, 10, 11]));
        assert!(
            later
                .values()
                .all(|key| backup.values().all(|old| old != key))
        );
    }
}
