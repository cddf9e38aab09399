//! Selects the images that a `glimpse replicate` command operates on.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use glimpse_base::{
    ImageId, timestamp,
    values::{parse_duration, parse_size},
};
use glimpse_client::{Client, Record};
use glimpse_keystone::project::looks_like_id;

use crate::{
    image::{list::parse_pair, members::resolve_project},
    output::CommandError,
};

/// The image filters. An image must match all of them.
#[derive(Debug, Clone, Args)]
#[command(
    next_help_heading = "Filters [default: all images that you can see, including hidden ones]"
)]
pub(super) struct ReplicateFilter {
    /// Only the image with this ID. Can be repeated
    #[arg(long = "image", value_name = "ID")]
    ids: Vec<ImageId>,
    /// Only images owned by the project with this ID or, except for `load`, this name. If repeated, any project can match
    #[arg(long = "project", value_name = "PROJECT")]
    projects: Vec<String>,
    /// Only images with this property. If repeated, all properties must match
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Only images with this visibility. If repeated, any visibility can match
    #[arg(long, value_parser = ["public", "community", "shared", "private"])]
    visibility: Vec<String>,
    /// Only images of at least this size, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    min_size: Option<u64>,
    /// Only images of at most this size
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    /// Only images created at least this long ago, such as 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    min_age: Option<Duration>,
    /// Only images created at most this long ago
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_age: Option<Duration>,
}

impl ReplicateFilter {
    /// Returns the filter with the IDs that its projects have at `source`.
    pub(super) async fn with_project_ids(&self, source: &Client) -> Result<Self, CommandError> {
        let mut filter = self.clone();
        for project in &mut filter.projects {
            let id = resolve_project(source, project).await;
            *project = id.map_err(|cause| format!("--project {project}: {cause}"))?;
        }
        Ok(filter)
    }

    /// Fails if a project may be a name, and owns none of a dump's images. A dump has only the IDs of projects.
    pub(super) fn check_projects_of_dump(&self, images: &[Record]) -> Result<(), CommandError> {
        for project in &self.projects {
            let is_owned = |image: &Record| image.text("owner") == Some(project.as_str());
            if !looks_like_id(project) && !images.iter().any(is_owned) {
                let cause = "the dump has no image of that project; use the project's ID";
                return Err(format!("--project {project}: {cause}").into());
            }
        }
        Ok(())
    }

    pub(super) fn matches(&self, image: &Record) -> bool {
        let is_among = |name, wanted: &[String]| {
            wanted.is_empty()
                || wanted
                    .iter()
                    .any(|candidate| image.text(name) == Some(candidate))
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

    /// Returns the only IDs that can match, if the command line gives some.
    pub(super) fn ids(&self) -> Option<&[ImageId]> {
        (!self.ids.is_empty()).then_some(self.ids.as_slice())
    }

    /// Returns true if an image could match the filter, judging by its ID alone.
    pub(super) fn allows_image_id(&self, id: &str) -> bool {
        self.ids.is_empty() || self.ids.iter().any(|named| named.to_string() == id)
    }

    /// Returns the IDs given on the command line that are missing from `images`.
    pub(super) fn missing_ids(&self, images: &[Record]) -> impl Iterator<Item = &ImageId> {
        self.ids
            .iter()
            .filter(|id| images.iter().all(|image| image.id != **id))
    }
}
