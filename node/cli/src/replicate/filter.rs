//! Selects the images that a `glimpse replicate` command operates on.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use glimpse_client::replicate::record::Record;
use glimpse_host::{
    timestamp,
    values::{parse_duration, parse_size},
};
use glimpse_registry::image::ImageId;

use crate::image::list::parse_pair;

/// All that is said must hold.
#[derive(Debug, Args)]
#[command(next_help_heading = "Which images [default: all that the user sees, hidden ones too]")]
pub(super) struct ReplicateFilter {
    /// Of this id; several: of any of them
    #[arg(long = "image", value_name = "ID")]
    ids: Vec<ImageId>,
    /// Of this project, by its id; several: of any of them
    #[arg(long = "project", value_name = "PROJECT")]
    projects: Vec<String>,
    /// With this property; several: with all of them
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Of this visibility; several: of any of them
    #[arg(long, value_parser = ["public", "community", "shared", "private"])]
    visibility: Vec<String>,
    /// Of this size at least, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    min_size: Option<u64>,
    /// Of this size at most
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    /// Made so long ago at least, such as 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    min_age: Option<Duration>,
    /// Made so long ago at most
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_age: Option<Duration>,
}

impl ReplicateFilter {
    pub(super) fn matches(&self, image: &Record) -> bool {
        let is_among = |name, wanted: &[String]| {
            wanted.is_empty() || wanted.iter().any(|one| image.text(name) == Some(one))
        };
        let size = image.size().unwrap_or_default();
        let created = image.text("created_at").and_then(timestamp::parse);
        let created = created
            .and_then(|micros| u64::try_from(micros).ok())
            .unwrap_or_default();
        let age = SystemTime::now().duration_since(UNIX_EPOCH + Duration::from_micros(created));
        let age = age.unwrap_or_default();
        (self.ids.is_empty() || self.ids.contains(&image.id))
            && is_among("owner", &self.projects)
            && is_among("visibility", &self.visibility)
            && self
                .properties
                .iter()
                .all(|(name, value)| image.image[name] == *value)
            && self.min_size.is_none_or(|min| size >= min)
            && self.max_size.is_none_or(|max| size <= max)
            && self.min_age.is_none_or(|min| age >= min)
            && self.max_age.is_none_or(|max| age <= max)
    }

    /// Returns true if an image could match the filter, judging by its ID alone.
    pub(super) fn may_match(&self, id: &str) -> bool {
        self.ids.is_empty() || self.ids.iter().any(|named| named.to_string() == id)
    }

    /// Returns the IDs given on the command line that are missing from `images`.
    pub(super) fn missing_ids(&self, images: &[Record]) -> impl Iterator<Item = &ImageId> {
        self.ids
            .iter()
            .filter(|id| images.iter().all(|image| image.id != **id))
    }
}
