//! Counts the images whose only copies are in Glance's Cinder or VMware stores, which nodes cannot read. Deployment
//! tools enable the Cinder store even where it is never used, so only the locations show whether anything is lost.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_registry::View;
use serde_json::Value;

use crate::{
    Config, Finding,
    cipher::is_garbled_location,
    connection::Connection,
    error::{Error, Result},
    migrate::connect_existing_database,
    value::cells,
};

/// Number of images that are read at once.
const PAGE_IMAGES: usize = 1000;

/// Maximum number of images that a message names.
const MAX_NAMED_IMAGES: usize = 10;

/// The images that have copies only in unsupported stores, by Glance's name for the store type.
#[derive(Debug, Default)]
pub struct UnsupportedStores(BTreeMap<&'static str, AffectedImages>);

#[derive(Debug, Default)]
struct AffectedImages {
    count: u64,
    first_ids: Vec<String>,
}

impl AffectedImages {
    fn describe(&self) -> String {
        let subject = match self.count {
            1 => "1 image has its".to_owned(),
            count => format!("{count} images have their"),
        };
        format!(
            "{subject} only copy in a store of this type, which nodes cannot read: have Glance copy each with \
             `glance image-import ID --import-method copy-image --stores STORE` (docs/migrate.md), starting with {}",
            self.first_ids.join(", ")
        )
    }
}

fn unsupported_store_type(url: &str) -> Option<&'static str> {
    match url.split_once("://")?.0 {
        "cinder" => Some("cinder"),
        "vsphere" => Some("vmware"),
        _ => None,
    }
}

impl UnsupportedStores {
    /// The store types whose images are counted.
    pub const TYPES: [&str; 2] = ["cinder", "vmware"];

    /// Counts the images in a registry's records. Blocks.
    pub fn from_records(view: &View) -> Result<Self> {
        let mut found = Self::default();
        for page in view.pages(PAGE_IMAGES) {
            for image in page?.iter().filter(|image| !image.is_deleted()) {
                let urls = image.locations.iter().map(|location| location.url.as_str());
                found.count_image_if_unreadable(&image.id, urls);
            }
        }
        Ok(found)
    }

    /// Counts the images in Glance's tables. The database needs no migration, and is not changed.
    pub async fn from_database(config: &Config) -> Result<Self> {
        Self::from_database_with(config, &mut |_, _| {}).await
    }

    /// Like [`Self::from_database`], and also passes the URL and the store name of every active location to `visit`.
    pub async fn from_database_with(
        config: &Config,
        visit: &mut (dyn FnMut(&str, &str) + Send),
    ) -> Result<Self> {
        let mut db = connect_existing_database(config).await?;
        let found = Self::count_from_location_rows(&mut db, visit).await;
        db.close().await;
        found
    }

    async fn count_from_location_rows(
        db: &mut Connection,
        visit: &mut (dyn FnMut(&str, &str) + Send),
    ) -> Result<Self> {
        let sql = format!(
            "SELECT i.id, l.value, l.meta_data \
             FROM (SELECT id, deleted FROM images WHERE id > ? AND {} ORDER BY id LIMIT {PAGE_IMAGES}) i \
             LEFT JOIN image_locations l \
             ON l.image_id = i.id AND NOT i.deleted AND NOT l.deleted AND l.status = 'active' ORDER BY i.id",
            db.non_blob_id_condition()
        );

        let mut found = Self::default();
        let mut last_id = String::new();
        loop {
            let after = last_id.clone();
            let mut urls: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for mut row in db.query(&sql, &cells![after.as_str()]).await? {
                last_id = row.text_or_empty();
                let Some(value) = row.text().filter(|value| !is_garbled_location(value)) else {
                    continue;
                };
                let url = db
                    .cipher()
                    .and_then(|cipher| cipher.decrypt_url(&value))
                    .unwrap_or(value);
                if !url.contains("://") {
                    return Err(Error::Schema(format!(
                        "a location of image {last_id} is not a URL; it may be encrypted with another key"
                    )));
                }

                let metadata: Value = row.text_or_empty().parse().unwrap_or_default();
                visit(
                    &url,
                    metadata
                        .get("store")
                        .and_then(Value::as_str)
                        .unwrap_or_default(),
                );
                urls.entry(last_id.clone()).or_default().push(url);
            }

            if last_id == after {
                return Ok(found);
            }
            for (id, urls) in &urls {
                found.count_image_if_unreadable(id, urls.iter().map(String::as_str));
            }
        }
    }

    fn count_image_if_unreadable<'a>(
        &mut self,
        id: &impl ToString,
        urls: impl Iterator<Item = &'a str>,
    ) {
        // One location in a supported store makes this `None`.
        let kinds: Option<BTreeSet<_>> = urls.map(unsupported_store_type).collect();
        for kind in kinds.unwrap_or_default() {
            let images = self.0.entry(kind).or_default();
            images.count += 1;
            if images.first_ids.len() < MAX_NAMED_IMAGES {
                images.first_ids.push(id.to_string());
            }
        }
    }

    /// Says how many images depend on stores of the type `kind`, and how to move them. Returns `None` if none does.
    pub fn describe(&self, kind: &str) -> Option<String> {
        self.0.get(kind).map(AffectedImages::describe)
    }

    /// Returns a finding for each store type that images depend on.
    pub fn findings(&self) -> Vec<Finding> {
        self.0
            .iter()
            .map(|(kind, images)| Finding::new(format!("store type {kind}"), images.describe()))
            .collect()
    }
}
