//! The list of images, and the file names under which they appear.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use glimpse_base::{ImageId, text::terminal::escape_inline, timestamp};
use glimpse_client::{Client, ListVersion, PAGE_SIZE, Record};

/// Limit on the images in the catalog. The server lists the newest first.
const MAX_IMAGES: usize = 10_000;
const MAX_NAME_BYTES: usize = 255;
/// The filters for images that the default list omits. They get no entry in `by-name`, where a hidden image would clash
/// with its successor, and any stranger's community image could take a name.
const UNNAMED_FILTERS: [&str; 3] = [
    "&os_hidden=true",
    "&visibility=community",
    "&visibility=community&os_hidden=true",
];

/// The attributes that identify an image's data. The ID alone does not, because a purged image's ID can be used again.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct ImageVersion {
    pub(super) id: ImageId,
    pub(super) size: u64,
    pub(super) created: SystemTime,
    hashes: [Option<String>; 2],
}

impl ImageVersion {
    /// Returns `None` if the record has no size that a file can have.
    pub(super) fn from_record(record: &Record) -> Option<Self> {
        let micros = record.text("created_at").and_then(timestamp::parse);
        let micros = micros.and_then(|micros| u64::try_from(micros).ok());
        Some(Self {
            id: record.id,
            size: record.size().filter(|size| i64::try_from(*size).is_ok())?,
            created: SystemTime::UNIX_EPOCH + Duration::from_micros(micros.unwrap_or(0)),
            hashes: ["checksum", "os_hash_value"].map(|key| record.text(key).map(str::to_owned)),
        })
    }

    /// Returns true if `later` describes the same data. A server may add hashes after an image has become active.
    pub(super) fn is_same_data(&self, later: &Self) -> bool {
        let mut hashes = self.hashes.iter().zip(&later.hashes);
        (self.size, self.created) == (later.size, later.created)
            && hashes.all(|(own, its)| own.is_none() || own == its)
    }
}

/// The entries of the two directories.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) by_id: BTreeMap<String, Arc<ImageVersion>>,
    pub(super) by_name: BTreeMap<String, Arc<ImageVersion>>,
}

impl Catalog {
    pub(super) async fn fetch(client: &Client) -> io::Result<(Self, ListVersion)> {
        let mut version = ListVersion::default();
        let named = list_active_images(client, "", MAX_IMAGES, &mut version).await?;
        let mut catalog = Self::from_named_records(&named);
        for filter in UNNAMED_FILTERS {
            let limit = MAX_IMAGES.saturating_sub(catalog.by_id.len());
            if limit == 0 {
                break;
            }
            for record in list_active_images(client, filter, limit, &mut version).await? {
                catalog.add(&record);
            }
        }
        Ok((catalog, version))
    }

    fn from_named_records(records: &[Record]) -> Self {
        let mut catalog = Self::default();
        let mut named = HashMap::<String, Vec<_>>::new();
        for record in records {
            if let Some((image, name)) = catalog.add(record).zip(record.text("name")) {
                named
                    .entry(escape_inline(name).replace('/', "_"))
                    .or_default()
                    .push(image);
            }
        }
        for (name, images) in named {
            let is_unique = images.len() == 1;
            let entries = images
                .into_iter()
                .map(|image| (unique_file_name(&name, image.id, is_unique), image));
            catalog.by_name.extend(entries);
        }
        catalog
    }

    fn add(&mut self, record: &Record) -> Option<Arc<ImageVersion>> {
        if record.status() != "active" {
            return None;
        }
        let image = Arc::new(ImageVersion::from_record(record)?);
        self.by_id.insert(image.id.to_string(), Arc::clone(&image));
        Some(image)
    }
}

async fn list_active_images(
    client: &Client,
    filter: &str,
    limit: usize,
    version: &mut ListVersion,
) -> io::Result<Vec<Record>> {
    let path = format!("/v2/images?status=active&limit={PAGE_SIZE}{filter}");
    let images = client.list_images_with_version(&path, limit, version).await;
    Ok(images
        .map_err(|error| io::Error::other(error.cause()))?
        .into_iter()
        .filter_map(|image| Record::new(image).ok())
        .collect())
}

/// Returns the entry in `by-name` for an escaped name: the name itself if possible, and otherwise `<name>~<id>`. A name
/// that already has that form gets the suffix too, so that no image can take another's entry.
fn unique_file_name(name: &str, id: ImageId, is_unique: bool) -> String {
    let has_suffix = name
        .rsplit_once('~')
        .is_some_and(|(_, end)| end.parse::<ImageId>().is_ok());
    if is_unique && !has_suffix && name.len() <= MAX_NAME_BYTES && !matches!(name, "." | "..") {
        return name.to_owned();
    }
    let suffix = format!("~{id}");
    let end = name.floor_char_boundary(MAX_NAME_BYTES - suffix.len());
    format!("{}{suffix}", &name[..end])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn id(number: usize) -> String {
        format!("00000000-0000-4000-8000-{number:012}")
    }

    fn record(number: usize, name: &str) -> Record {
        Record::new(json!({"id": id(number), "name": name, "status": "active", "size": 1})).unwrap()
    }

    #[test]
    fn clashing_image_names_get_unique_file_names() {
        let long = "€".repeat(100);
        let imitation = format!("twin~{}", id(1));
        let cases = [
            ("Debian 13", "Debian 13".to_owned()),
            ("twin", format!("twin~{}", id(1))),
            ("twin", format!("twin~{}", id(2))),
            (imitation.as_str(), format!("{imitation}~{}", id(3))),
            ("..", format!("..~{}", id(4))),
            (long.as_str(), format!("{}~{}", "€".repeat(72), id(5))),
            ("../a\0\n", r".._a\u{0}\n".to_owned()),
        ];
        let records = Vec::from_iter(
            cases
                .iter()
                .enumerate()
                .map(|(number, (name, _))| record(number, name)),
        );
        let catalog = Catalog::from_named_records(&records);
        assert_eq!(catalog.by_name.len(), cases.len());
        for (number, (_, file_name)) in cases.iter().enumerate() {
            assert_eq!(catalog.by_name[file_name].id.to_string(), id(number));
        }
    }

    #[test]
    fn image_that_gains_checksum_counts_as_same_data() {
        let version = |key: &str, value: &str| {
            let mut record = record(0, "a");
            record.image[key] = value.into();
            ImageVersion::from_record(&record).unwrap()
        };
        assert!(version("name", "b").is_same_data(&version("checksum", "1")));
        assert!(!version("checksum", "2").is_same_data(&version("checksum", "1")));
        assert!(!version("name", "b").is_same_data(&version("created_at", "2026-01-01T00:00:00Z")));
    }
}
