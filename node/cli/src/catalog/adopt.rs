//! Finds an existing image that has the data of a build, for `sync --adopt`.

use glimpse_client::{Client, PAGE_SIZE, Pager, name_contains_header};
use serde_json::Value;

use super::{
    import::image_data_matches_checksum, owners::find_own_project, upstream::Build, versions::TAG,
};
use crate::{
    json::{items, text},
    output::CommandError,
};

/// The active public images named `NAME` or `NAME (VERSION)` that the login's project owns and no entry manages.
#[derive(Default)]
pub(super) struct Adoptable(Vec<Value>);

impl Adoptable {
    /// A dry run cannot learn the login's project, so it lists the images of all projects.
    pub(super) async fn list(
        client: &Client,
        name: &str,
        is_dry_run: bool,
    ) -> Result<Self, CommandError> {
        let path = format!(
            "/v2/images?visibility=public&status=active&container_format=bare&limit={PAGE_SIZE}"
        );
        let mut pager = Pager::open(client, &path, "images", name_contains_header(name)).await?;
        let mut images = pager.take_pages(usize::MAX).await?;
        images.retain(|image| !items(&image["tags"]).any(|tag| tag == TAG));
        // An image with an unrelated name may have the same data for another purpose.
        let prefix = format!("{name} (");
        images.retain(|image| image["name"] == name || text(&image["name"]).starts_with(&prefix));
        if !is_dry_run && !images.is_empty() {
            let project = find_own_project(client, name).await?;
            images.retain(|image| text(&image["owner"]) == project);
        }
        images.sort_by_key(|image| image["name"] != name);
        Ok(Self(images))
    }

    /// Returns an image whose data is the upstream file.
    pub(super) async fn find_build(
        &self,
        client: &Client,
        build: &Build,
    ) -> Result<Option<&Value>, CommandError> {
        for image in &self.0 {
            if image_data_matches_checksum(client, image, &build.checksum).await? {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    /// Returns an image with the same data as a verified import. This finds one that was decompressed or converted.
    pub(super) fn find_copy(&self, imported: &Value) -> Option<&Value> {
        let hash = imported["os_hash_value"].as_str()?;
        self.0.iter().find(|image| image["os_hash_value"] == hash)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
