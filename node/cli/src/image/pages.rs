//! Reads an image list one page at a time, so that a search can drop records and stop early.

use std::collections::HashSet;

use glimpse_client::{Client, NO_IMAGE_API};
use serde::Deserialize;
use serde_json::Value;

use super::find::id;
use crate::output::CommandError;

/// The requested page size. Servers may return fewer images.
pub(super) const PAGE_SIZE: usize = 1000;

/// One page of an image list.
#[derive(Deserialize)]
pub(super) struct Page {
    pub(super) images: Vec<Value>,
    pub(super) next: Option<String>,
    /// How completely use is tracked. Only Glimpse sends it, and only if the query asks about use.
    pub(super) last_use: Option<Value>,
}

impl Page {
    pub(super) async fn fetch(client: &Client, path: &str) -> Result<Self, CommandError> {
        serde_json::from_value(client.get(path).await?).map_err(|_| NO_IMAGE_API.into())
    }

    /// Passes each image of this page and the following ones to `visit` once, until it returns false.
    pub(super) async fn visit_images_across_pages(
        mut self,
        client: &Client,
        mut visit: impl FnMut(Value) -> bool,
    ) -> Result<(), CommandError> {
        let mut seen = HashSet::new();
        loop {
            let before = seen.len();
            for image in self.images {
                if seen.insert(id(&image).to_owned()) && !visit(image) {
                    return Ok(());
                }
            }
            // Stop at a page with no new images, because the server might keep sending such pages forever. A search for
            // missing copies has empty pages, so there a new link is enough.
            let has_advanced = |link: &String| {
                seen.len() > before || (self.last_use.is_some() && seen.insert(link.clone()))
            };
            let Some(next) = self.next.filter(has_advanced) else {
                return Ok(());
            };
            self = Self::fetch(client, &next).await?;
        }
    }
}
