//! Lists a bucket's objects and unfinished uploads, with ListObjects (version 1, which every server supports) and
//! ListMultipartUploads. A missing bucket is treated as empty.

use http::Method;
use serde::Deserialize;

use super::{S3Store, location};
use crate::{
    Attempt, Listed, Result,
    errors::NotFoundExt as _,
    key::is_valid_object_key,
    remote::{http_client::Request, pages::Page},
};

/// One page of a ListObjects or ListMultipartUploads response.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    is_truncated: bool,
    #[serde(default)]
    contents: Vec<Object>,
    #[serde(default)]
    upload: Vec<Upload>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    size: u64,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Upload {
    key: String,
    upload_id: String,
}

impl S3Store {
    pub(super) async fn list_objects_page(self, marker: String) -> Result<Page<Listed, String>> {
        let request = Request::new(Method::GET, []).query_if_nonempty("marker", &marker);
        let mut page = self.fetch_page(request).await?;
        let last = page.contents.last().map_or(marker, |last| last.key.clone());
        page.contents
            .retain(|object| is_valid_object_key(&object.key));
        let listed = page.contents.into_iter().map(|Object { key, size }| {
            let url = location::s3_location_url(&self.config, &key);
            Listed { key, url, size }
        });
        Ok((listed.collect(), page.is_truncated.then_some(last)))
    }

    pub(super) async fn list_unfinished_uploads_page(
        self,
        key: Option<String>,
        marker: Upload,
    ) -> Result<Page<Attempt, Upload>> {
        let request = Request::new(Method::GET, [])
            .query("uploads", "")
            .query_if_nonempty("prefix", key.as_deref().unwrap_or_default())
            .query_if_nonempty("key-marker", &marker.key)
            .query_if_nonempty("upload-id-marker", &marker.upload_id);
        let page = self.fetch_page(request).await?;
        let last = page.upload.last().cloned().unwrap_or(marker);
        let is_wanted = |found: &Upload| {
            is_valid_object_key(&found.key) && key.iter().all(|key| *key == found.key)
        };
        let wanted = page.upload.into_iter().filter(is_wanted);
        let attempts = wanted.map(|Upload { key, upload_id: id }| Attempt { key, id });
        Ok((attempts.collect(), page.is_truncated.then_some(last)))
    }

    async fn fetch_page(&self, request: Request) -> Result<Listing> {
        let page = self.client.request_xml(&request).await;
        Ok(page.optional()?.unwrap_or_default())
    }
}
