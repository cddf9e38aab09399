//! Configuration keys that have been renamed. The old name still works, without a warning.
//!
//! Old names are replaced as soon as a table is read, so the rest of the crate sees only the new ones.

use serde::{Serialize, Serializer, ser::Error as _};
use serde_json::Value as Json;
use toml::{Table, Value};

use crate::Problem;

/// The section, the old name and the new name of each renamed key. The key's struct field also needs a matching
/// `#[serde(rename, alias)]`, for programs that deserialize a section themselves; a test checks that.
pub(crate) const RENAMED_KEYS: &[(&str, &str, &str)] = &[
    ("api.events", "patience", "timeout"),
    ("auth.keystone", "answer_size", "max_response_size"),
    ("key_manager", "answer_size", "max_response_size"),
    ("stores", "retry_pause", "retry_delay"),
    ("cache", "accounts", "max_image_stats"),
    ("cache", "accounts_interval", "stats_save_interval"),
    ("cache", "explained_downloads", "max_download_traces"),
    ("cache", "outage_pause", "max_outage_backoff"),
    ("cache", "holdings_interval", "inventory_interval"),
    ("cache", "unpooled_memory", "overflow_memory"),
    ("cache", "unpooled_wait", "overflow_timeout"),
    ("cache", "manifest_learns", "concurrent_manifest_builds"),
    ("cache", "manifest_rebuild_pause", "manifest_retry_delay"),
    ("edge", "answer_timeout", "response_timeout"),
    ("edge", "right_ttl", "authorization_ttl"),
    ("edge", "max_rights", "max_authorizations"),
    ("edge", "mismatch_pause", "mismatch_backoff"),
    ("edge.nbd_limits", "login_pause", "min_login_interval"),
    ("edge.link", "patience", "retry_timeout"),
    ("limits", "turn_timeout", "queue_timeout"),
    ("limits", "max_lateness", "max_scheduling_delay"),
    ("workers", "rest", "throttle_factor"),
    ("workers", "rest_under_load", "load_throttle_factor"),
    ("workers", "max_rest", "max_throttle_delay"),
    ("workers", "break_under_load", "cpu_throttle_factor"),
    ("workers", "max_break", "max_cpu_throttle_delay"),
    ("workers", "duty_lease", "singleton_lease"),
    ("workers", "absence", "node_down_timeout"),
    ("workers.cleaner", "max_unread", "max_idle"),
    ("workers.site_replicator", "at_once", "concurrency"),
    ("workers.store_auditor", "slice", "read_size"),
    ("workers.store_auditor", "second_look", "recheck_delay"),
    ("workers.store_auditor", "outage_patience", "outage_timeout"),
    ("workers.registry_auditor", "slice", "batch"),
    ("workers.registry_auditor", "second_look", "recheck_delay"),
    ("workers.registry_auditor", "max_hold", "max_view_age"),
    ("workers.updater", "slice", "read_size"),
    ("workers.updater", "patience", "timeout"),
    ("workers.replicator", "slice", "read_size"),
    ("workers.replicator", "patience", "timeout"),
    ("workers.purger", "delete_patience", "image_delete_timeout"),
    ("workers.purger", "secret_patience", "secret_retry_timeout"),
];

/// Records under which of its two names a renamed key was set.
pub(crate) struct Spelling {
    /// The key in dotted form, with its new name.
    pub(crate) key: String,
    /// The old name, without the section.
    pub(crate) old: &'static str,
    /// Whether the old name was used.
    pub(crate) is_old: bool,
}

/// Returns the dotted form of a key. The top level is the empty section.
pub(crate) fn dotted(section: &str, name: &str) -> String {
    match section {
        "" => name.to_owned(),
        _ => format!("{section}.{name}"),
    }
}

/// Returns the old and new names in a section. Indexes, as in `stores[0]`, are ignored.
fn renames_in(section: &str) -> Vec<(&'static str, &'static str)> {
    let section: String = section.split(['[', ']']).step_by(2).collect();
    let rows = RENAMED_KEYS.iter().filter(|row| row.0 == section);
    rows.map(|&(_, old, new)| (old, new)).collect()
}

/// Returns the new name if `name` is an old name in `section`, and `name` otherwise.
pub(crate) fn current_name<'a>(section: &str, name: &'a str) -> &'a str {
    let mut renames = renames_in(section).into_iter();
    match renames.find(|(old, _)| *old == name) {
        Some((_, new)) => new,
        None => name,
    }
}

/// Replaces the old names in `table`, which holds the keys of `section`, and in the tables below it. Returns the
/// renamed keys that are set, and adds a problem for each key that is set under both names.
pub(crate) fn normalize(
    table: &mut Table,
    section: &str,
    problems: &mut Vec<Problem>,
) -> Vec<Spelling> {
    let mut spellings = Vec::new();
    for (old, new) in renames_in(section) {
        let key = dotted(section, new);
        let is_old = table.contains_key(old);
        if let Some(value) = table.remove(old)
            && table.insert(new.to_owned(), value).is_some()
        {
            let message = format!("is also set under its old name, {old}; remove one of the two");
            problems.push(Problem::new(key, message));
        } else if table.contains_key(new) {
            spellings.push(Spelling { key, old, is_old });
        }
    }
    for (name, value) in table.iter_mut() {
        let below = dotted(section, name);
        if let Value::Table(inner) = value {
            spellings.extend(normalize(inner, &below, problems));
        } else if let Value::Array(items) = value {
            for (index, item) in items.iter_mut().enumerate() {
                if let Value::Table(inner) = item {
                    spellings.extend(normalize(inner, &format!("{below}[{index}]"), problems));
                }
            }
        }
    }
    spellings
}

/// Serializes a [`Config`](crate::Config), or an optional one, with each renamed key under both of its names. Use it
/// for JSON output, where scripts may still read the old names. The result cannot be loaded as a configuration.
pub fn serialize_with_old_names<T, S>(config: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize,
    S: Serializer,
{
    let mut json = serde_json::to_value(config).map_err(S::Error::custom)?;
    add_old_names(&mut json, "");
    json.serialize(serializer)
}

fn add_old_names(json: &mut Json, section: &str) {
    if let Json::Array(items) = json {
        for item in items {
            add_old_names(item, section);
        }
    } else if let Json::Object(fields) = json {
        for (name, field) in fields.iter_mut() {
            add_old_names(field, &dotted(section, name));
        }
        for (old, new) in renames_in(section) {
            if let Some(value) = fields.get(new).cloned() {
                fields.insert(old.to_owned(), value);
            }
        }
    }
}
