//! Selects the images that edges should prefetch.

use std::collections::HashSet;

use clap::Args;
use glimpse_client::Client;
use reqwest::Method;
use serde_json::Value;

use crate::{
    image::{find, find::is_foreign, id, list::parse_pair},
    output::CommandError,
};

const ACTIVE: &str = "/v2/images?status=active";

/// Selects images by name, by ID or with filters.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ImageSelection {
    /// Image names or IDs
    #[arg(value_name = "IMAGE")]
    images: Vec<String>,
    /// Select the active images with this property. If repeated, all properties must match. Any project can set a
    /// property, so add --visibility
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Select the active images with this visibility: public, community, shared, private or all
    #[arg(long)]
    visibility: Option<String>,
    /// Select all active images in the default image list
    #[arg(long, conflicts_with_all = ["images", "properties", "visibility"])]
    all: bool,
}

/// A failed attempt to look up one image, or to list the images that match the filters.
pub(crate) struct FailedLookup {
    /// The requested name or ID. Empty if the listing failed.
    pub(crate) name_or_id: String,
    pub(crate) cause: String,
}

impl ImageSelection {
    /// Returns the current records of the selected images, without duplicates, and the lookups that failed. A failed
    /// lookup does not affect the others.
    pub(crate) async fn find_images(&self, client: &Client) -> (Vec<Value>, Vec<FailedLookup>) {
        let mut found = Vec::new();
        let mut failed_lookups = Vec::new();
        for name_or_id in &self.images {
            match find(client, name_or_id).await {
                Ok(image) => found.push(image),
                Err(cause) => failed_lookups.push(FailedLookup {
                    name_or_id: name_or_id.clone(),
                    cause,
                }),
            }
        }
        if self.all || self.visibility.is_some() || !self.properties.is_empty() {
            match self.list_matching_images(client).await {
                Ok(images) => found.extend(images),
                Err(cause) => failed_lookups.push(FailedLookup {
                    name_or_id: String::new(),
                    cause: cause.to_string(),
                }),
            }
        }
        let mut seen = HashSet::new();
        found.retain(|image| seen.insert(id(image).to_owned()));
        (found, failed_lookups)
    }

    async fn list_matching_images(&self, client: &Client) -> Result<Vec<Value>, CommandError> {
        // Fail if the edge is offline. It would list only the images it has cached, so none would seem to need
        // fetching.
        let probe = format!("{ACTIVE}&limit=1");
        let probe = client.call(Method::GET, &probe, |request| request).await?;
        if probe.headers.contains_key("glimpse-offline") {
            return Err("the edge cannot reach its upstream".into());
        }
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("limit", "1000")
            .extend_pairs(self.visibility.iter().map(|value| ("visibility", value)))
            .extend_pairs(&self.properties)
            .finish();
        let path = format!("{ACTIVE}&{query}");
        let listed = client.list(&path, "images", usize::MAX).await?;

        // An admin's list includes the images of all projects. They must not delay the user's own and the public ones.
        let mut preferred = Vec::new();
        let mut others = Vec::new();
        let mut listed = listed.into_iter();
        while let Some(image) = listed.next() {
            match is_foreign(client, &image).await {
                Ok(true) => others.push(image),
                Ok(false) => preferred.push(image),
                // The order is not worth waiting for Keystone again.
                Err(_) => others.extend([image].into_iter().chain(listed.by_ref())),
            }
        }
        preferred.extend(others);
        Ok(preferred)
    }
}
