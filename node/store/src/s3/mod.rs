//! The `s3` driver, which stores each object under its key in one bucket, on AWS or any S3-compatible server.

mod auth;
mod client;
mod delete;
mod list;
mod location;
mod region;
#[cfg(test)]
mod tests;
mod write;

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
pub use glimpse_config::sections::s3::{Addressing, Config};
use http::Method;

pub use self::auth::find_credentials_file_problem;
use self::client::Client;
use crate::{
    Attempt, Capabilities, Listed, Located, Pieces, Result, Stat, Store, Write,
    errors::NotFoundExt as _,
    key,
    remote::{
        Settings,
        http_client::Request,
        pages,
        parts::{UploadProtocol as _, Uploads},
        range,
    },
};

/// A store of objects in an S3 bucket. Cloning it gives another handle to the same store.
#[derive(Clone)]
pub struct S3Store {
    config: Arc<Config>,
    client: Arc<Client>,
    uploads: Arc<Uploads>,
}

impl S3Store {
    /// Creates the store without contacting the server. Fails if the CA certificates cannot be read. Blocks.
    pub fn open(config: Config, settings: Settings) -> Result<Self> {
        Ok(Self {
            client: Arc::new(Client::new(&config, &settings)?),
            config: Arc::new(config),
            uploads: Uploads::new(settings),
        })
    }

    fn url(&self, key: &str) -> Result<String> {
        key::validate_key(key).map(|key| location::s3_location_url(&self.config, key))
    }

    async fn read(&self, url: &str, range: Range<u64>, etag: Option<&str>) -> Result<Pieces> {
        let request = Request::new(
            Method::GET,
            [location::object_name_from_url(&self.config, url)?],
        );
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let request = range::with_range_header(request, &range);
        range::stream_range(self.client.send(&request).await?, &range, etag)
    }
}

#[async_trait]
impl Store for S3Store {
    fn kind(&self) -> &'static str {
        "s3"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            one_server: true,
            // A gateway such as Ceph's authenticates each request and looks up its object again. AWS limits the rate of
            // each connection, so concurrent short ranges suit it better.
            long_ranges: !self.config.endpoint.contains(".amazonaws.com"),
            ..Capabilities::default()
        }
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![self.url(key)?])
    }

    fn locate(&self, url: &str) -> Option<Located> {
        let name = location::object_name_from_url(&self.config, url).ok()?;
        Some(Located {
            url: location::s3_location_url(&self.config, name),
            name: Some(name.to_owned()),
        })
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.uploads.put(self, key, self.url(key)?, size).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        self.read(url, range, Some(version)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let name = location::object_name_from_url(&self.config, url)?;
        let head = self.head(name).await?;
        Ok(head.into_stat(&self.uploads.settings.owner, name))
    }

    async fn find_place(&self) -> Result<()> {
        if !self.config.create_bucket {
            self.client.send(&Request::new(Method::HEAD, [])).await?;
        }
        Ok(())
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let name = location::object_name_from_url(&self.config, url)?;
        self.delete_object(name).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let store = self.clone();
        let page = move |marker| store.clone().list_objects_page(marker);
        Ok(pages::stream_paginated_listing(
            self.uploads.settings.retry,
            page,
        ))
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        let store = self.clone();
        let key = key.map(str::to_owned);
        let page = move |marker| {
            store
                .clone()
                .list_unfinished_uploads_page(key.clone(), marker)
        };
        pages::stream_paginated_listing(self.uploads.settings.retry, page)
            .try_collect()
            .await
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let request = write::s3_multipart_upload_request(Method::DELETE, attempt);
        self.client.send(&request).await.optional().map(drop)
    }
}
