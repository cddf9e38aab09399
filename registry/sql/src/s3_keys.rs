//! Puts a store's keys into the rows of its S3 locations, because Glance up to 32 takes them from nowhere else.
//!
//! Glance 33 reads both forms and writes no keys. The schema is the same from 28 to 33, so only the rows show which
//! form a cloud's Glance needs. The keys are added to a row as it is written. Its record stays without them, and so
//! does everything that a node builds from the record.

use std::collections::BTreeSet;

use crate::{
    Config,
    connection::Connection,
    error::Result,
    migrate::{connect_existing_database, execute_atomically},
    value::cells,
};

/// Number of locations that are read at once.
const PAGE_LOCATIONS: usize = 2000;

/// Characters that Glance cannot parse in the keys of a location. A store with such keys works only with Glance 33,
/// and only without them in its locations.
const UNPARSABLE: [char; 6] = ['@', ':', '?', '#', '[', ']'];

/// The keys of the S3 stores, and whether locations get them.
#[derive(Clone, Default)]
pub struct S3Keys {
    /// Each store's `host/bucket/` and `access:secret`.
    buckets: Vec<(String, String)>,
    /// The operator's choice, which overrides what the rows show.
    choice: Option<bool>,
}

/// What a scan of the S3 locations found. The sets hold image IDs.
#[derive(Default)]
pub struct S3Locations {
    /// The keys that locations get. It has no buckets if they get none.
    keys: S3Keys,
    /// The locations that lack their keys. Unless the operator has chosen keys, these are only those that a node wrote.
    incomplete: Vec<LocationRow>,
    /// The images with a location that gets no keys, although Glance may need them.
    pub without_keys: BTreeSet<String>,
    /// The images with a location whose keys Glance uses, and that are no longer the store's.
    pub with_other_keys: BTreeSet<String>,
}

struct LocationRow {
    id: i64,
    image_id: String,
    /// The column's value, which may be encrypted.
    value: String,
    url: String,
}

fn split_s3_url(url: &str) -> Option<(&str, &str)> {
    url.split_once("://")
        .filter(|(scheme, _)| matches!(*scheme, "s3" | "s3+http" | "s3+https"))
}

/// Returns an S3 URL without its keys, or `None` if it is another URL or has none.
fn without_keys(url: &str) -> Option<String> {
    let (scheme, rest) = split_s3_url(url)?;
    let (_, place) = rest.rsplit_once('@')?;
    Some(format!("{scheme}://{place}"))
}

/// Returns whether a row with `row_url` stands for the record's location `url`.
pub(crate) fn is_row_of_location(row_url: &str, url: &str) -> bool {
    row_url == url || without_keys(row_url).is_some_and(|plain| plain == url)
}

/// Returns whether a node wrote a location's `meta_data`. Glance puts a space after each colon.
fn is_written_by_node(metadata: &str) -> bool {
    metadata.contains(r#""store":""#)
}

/// Returns the text that replaces `old` as the `meta_data` of the row with `url`. An S3 row of Glance's keeps Glance's
/// spacing, so that it still shows whether Glance needs keys.
pub(crate) fn updated_metadata(url: &str, old: &str, new: String) -> String {
    if split_s3_url(url).is_some() && !is_written_by_node(old) {
        new.replace(r#""store":""#, r#""store": ""#)
    } else {
        new
    }
}

impl S3Keys {
    /// Creates a value without stores. Locations get keys if `choice` says so, or else if Glance's own rows show
    /// that it needs them.
    pub fn new(choice: Option<bool>) -> Self {
        Self {
            buckets: Vec::new(),
            choice,
        }
    }

    /// Adds a store, unless it has no keys that a location can hold.
    pub fn add_store(&mut self, endpoint: &str, bucket: &str, access_key: &str, secret_key: &str) {
        let is_usable = [access_key, secret_key]
            .iter()
            .all(|key| !key.is_empty() && !key.contains(UNPARSABLE));
        if is_usable {
            let host = endpoint
                .split_once("://")
                .map_or(endpoint, |(_, host)| host);
            let place = format!("{}/{bucket}/", host.trim_end_matches('/'));
            self.buckets
                .push((place, format!("{access_key}:{secret_key}")));
        }
    }

    /// Returns `url` with its store's keys, or `None` if it has keys or is in none of the stores.
    pub(crate) fn add_to(&self, url: &str) -> Option<String> {
        if url.contains('@') {
            return None;
        }
        let (scheme, rest) = split_s3_url(url)?;
        let mut buckets = self.buckets.iter();
        let (_, keys) = buckets.find(|(place, _)| rest.starts_with(place.as_str()))?;
        Some(format!("{scheme}://{keys}@{rest}"))
    }

    /// Reads all S3 locations, and decides whether they get keys. Changes nothing.
    pub async fn scan(&self, config: &Config) -> Result<S3Locations> {
        let mut db = connect_existing_database(config).await?;
        let found = self.scan_rows(&mut db).await;
        db.close().await;
        found
    }

    async fn scan_rows(&self, db: &mut Connection) -> Result<S3Locations> {
        // A condition on the URL would miss encrypted rows, and let one query run through the whole table.
        let sql = format!(
            "SELECT id, image_id, value, meta_data, status, deleted FROM image_locations \
             WHERE id > ? ORDER BY id LIMIT {PAGE_LOCATIONS}"
        );

        // Glance's newest row decides, because the cloud may have upgraded Glance. A node's row shows nothing: release
        // 0.1.2 never wrote keys, and 0.2.0 also wrote them without a sign that Glance needs them.
        let mut needs_keys = None;
        let mut has_keys_in_use = false;
        let mut with_other_keys = BTreeSet::new();
        let mut candidates = Vec::new();
        let mut last_id = i64::MIN;
        loop {
            let rows = db.query(&sql, &cells![last_id]).await?;
            let is_last_page = rows.len() < PAGE_LOCATIONS;
            for mut row in rows {
                last_id = row.number();
                let (image_id, value) = (row.text_or_empty(), row.text_or_empty());
                let (metadata, status) = (row.text_or_empty(), row.text_or_empty());
                let is_in_use = status == "pending_delete" || (status == "active" && !row.flag());
                let decrypted = db.cipher().and_then(|cipher| cipher.decrypt_url(&value));
                let url = decrypted.unwrap_or_else(|| value.clone());
                if split_s3_url(&url).is_none() {
                    continue;
                }

                let is_own = is_written_by_node(&metadata);
                let plain = without_keys(&url);
                if !is_own {
                    needs_keys = Some(plain.is_some());
                }

                if let Some(plain) = plain {
                    has_keys_in_use |= is_in_use;
                    if is_in_use && self.add_to(&plain).is_some_and(|current| current != url) {
                        with_other_keys.insert(image_id);
                    }
                    continue;
                }

                if is_in_use && (is_own || self.choice == Some(true)) {
                    candidates.push(LocationRow {
                        id: last_id,
                        image_id,
                        value,
                        url,
                    });
                }
            }
            if is_last_page {
                break;
            }
        }

        let mut found = S3Locations::default();
        let wanted = self.choice.or(needs_keys);
        if wanted == Some(true) {
            found.keys = self.clone();
            found.with_other_keys = with_other_keys;
        }
        // One row without keys among rows with them may be a manual edit.
        let is_known_unneeded =
            wanted == Some(false) && (self.choice.is_some() || !has_keys_in_use);
        for row in candidates {
            if found.keys.add_to(&row.url).is_some() {
                found.incomplete.push(row);
            } else if !is_known_unneeded {
                found.without_keys.insert(row.image_id);
            }
        }
        Ok(found)
    }

    /// Prepares the database for a node that starts, and returns the keys that its locations get.
    pub(crate) async fn prepare(&self, config: &Config) -> Result<Self> {
        if self.buckets.is_empty() || self.choice == Some(false) {
            return Ok(Self::default());
        }
        let found = self.scan(config).await?;

        // A node must also start on a database that is read-only or closed.
        let mut db = Connection::new(&config.target, config);
        if let Err(cause) = found.add_missing_keys(&mut db, config).await {
            tracing::warn!(%cause, "cannot add the keys that Glance needs to earlier S3 locations");
        }
        db.close().await;
        Ok(found.keys)
    }
}

impl S3Locations {
    /// Returns the images with a location that lacks its keys, and gets them when a node starts or Glimpse is removed.
    pub fn incomplete_images(&self) -> BTreeSet<String> {
        let rows = self.incomplete.iter();
        rows.map(|row| row.image_id.clone()).collect()
    }

    /// Adds the keys to the locations that lack them. From then on, `db` also adds them to new locations.
    pub(crate) async fn add_missing_keys(
        &self,
        db: &mut Connection,
        config: &Config,
    ) -> Result<()> {
        db.s3_keys = self.keys.clone();

        // Glance or another node may have changed a row since the scan.
        let sql = "UPDATE image_locations SET value = ? WHERE id = ? AND value = ?";
        for rows in self.incomplete.chunks(config.page) {
            let mut statements = Vec::new();
            for row in rows {
                let value = db.location_column_value(&row.url);
                statements.push((sql, cells![value, row.id, row.value.as_str()]));
            }
            execute_atomically(db, config, &statements).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updated_row_of_a_node_is_not_taken_for_glances() {
        let new = r#"{"a":"b","store":"s3"}"#.to_owned();
        let updated = updated_metadata("s3://a:b@host/bucket/a", r#"{"store":"s3"}"#, new);
        assert!(is_written_by_node(&updated));
    }

    #[test]
    fn only_locations_in_a_stores_bucket_get_its_keys() {
        let mut keys = S3Keys::default();
        keys.add_store("https://s3.example:8443/", "images", "access", "se/cr+et");
        keys.add_store("http://s3.example", "odd", "access", "se#cret");
        keys.add_store("http://s3.example", "role", "", "");

        let url = "s3+https://s3.example:8443/images/a";
        let row = keys.add_to(url).unwrap();
        assert_eq!(row, "s3+https://access:se/cr+et@s3.example:8443/images/a");
        assert!(is_row_of_location(&row, url) && is_row_of_location(&row, &row));
        assert!(!is_row_of_location("http://user@host/a", "http://host/a"));
        for other in [
            row.as_str(),
            "s3+https://s3.example:8443/images-2/a",
            "s3+https://s3.example:8443.other.example/images/a",
            "https://s3.example:8443/images/a",
            "s3+https://s3.example:8443/images/a@other.example/images/a",
            "s3://s3.example/odd/a",
            "s3://s3.example/role/a",
        ] {
            assert_eq!(keys.add_to(other), None, "{other}");
        }
    }
}
