//! Reads a list of the Image API one page at a time, so that a search can drop items and stop early.

use std::collections::HashSet;

use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::RequestBuilder;
use serde_json::Value;

use crate::{Client, NO_IMAGE_API, transfer::TransferError};

/// The requested page size. Servers may return fewer items.
pub const PAGE_SIZE: usize = 1000;

/// One page of a list.
#[derive(Default)]
pub struct Page {
    /// The page's items.
    pub items: Vec<Value>,
    /// The link to the next page.
    pub next: Option<String>,
    /// How completely use is tracked. Only Glimpse sends it, and only if the query asks about use.
    pub last_use: Option<Value>,
}

impl Page {
    /// Reads a response body whose items are in the array `key`.
    pub fn parse(mut body: Value, key: &str) -> Result<Self, TransferError> {
        let Some(Value::Array(items)) = body.get_mut(key).map(Value::take) else {
            return Err(TransferError::Refused(NO_IMAGE_API.to_owned()));
        };
        let last_use = body["last_use"].take();
        Ok(Self {
            items,
            next: body["next"].as_str().map(str::to_owned),
            last_use: (!last_use.is_null()).then_some(last_use),
        })
    }
}

/// The pages that were read of some lists, with which a client can find out cheaply whether those have changed.
#[derive(Default)]
pub struct ListVersion {
    /// The path of each page, and its `ETag` if the server has sent one.
    pages: Vec<(String, Option<HeaderValue>)>,
}

impl ListVersion {
    /// Returns true if the server confirms that no page has changed. Glance never does.
    pub async fn is_current(&self, client: &Client) -> Result<bool, String> {
        for (path, etag) in &self.pages {
            let Some(etag) = etag else {
                return Ok(false);
            };
            let with =
                |request: RequestBuilder| request.header(header::IF_NONE_MATCH, etag.clone());
            if client.call(Method::GET, path, with).await?.status != StatusCode::NOT_MODIFIED {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A list that is being read. It returns each item once, even if the server repeats it.
pub struct Pager<'a> {
    client: &'a Client,
    key: &'a str,
    /// The headers of each request.
    headers: HeaderMap,
    seen: HashSet<String>,
    version: ListVersion,
    /// The current page, without the items that earlier pages had.
    pub page: Page,
}

impl<'a> Pager<'a> {
    /// Fetches the first page of the list at `path`, whose items are in the array `key`. The request for each page has
    /// `headers`.
    pub async fn open(
        client: &'a Client,
        path: &str,
        key: &'a str,
        headers: HeaderMap,
    ) -> Result<Self, TransferError> {
        let mut pager = Self {
            client,
            key,
            headers,
            seen: HashSet::new(),
            version: ListVersion::default(),
            page: Page::default(),
        };
        pager.fetch(path).await?;
        Ok(pager)
    }

    /// Passes each item of this page and the following ones to `visit`, until it returns false.
    pub async fn visit(
        mut self,
        mut visit: impl FnMut(Value) -> bool,
    ) -> Result<(), TransferError> {
        while self.page.items.drain(..).all(&mut visit) && self.advance().await? {}
        Ok(())
    }

    /// Takes the items of this page and the following ones, until it has at least `limit`.
    pub async fn take_pages(&mut self, limit: usize) -> Result<Vec<Value>, TransferError> {
        let mut found = Vec::new();
        loop {
            found.append(&mut self.page.items);
            if found.len() >= limit || !self.advance().await? {
                return Ok(found);
            }
        }
    }

    /// Fetches the next page. Returns false if there is none.
    async fn advance(&mut self) -> Result<bool, TransferError> {
        let Some(link) = self.page.next.take() else {
            return Ok(false);
        };
        self.fetch(&link).await?;
        Ok(true)
    }

    async fn fetch(&mut self, path: &str) -> Result<(), TransferError> {
        let with = |request: RequestBuilder| request.headers(self.headers.clone());
        let response = self.client.call(Method::GET, path, with).await;
        let response = response.map_err(TransferError::Cut)?;
        let mut page = Page::parse(response.json_or_transfer_error()?, self.key)?;
        let etag = response.headers.get(header::ETAG).cloned();
        self.version.pages.push((path.to_owned(), etag));

        // Metadata namespaces have no ID, so duplicates among them are detected by comparing the whole JSON object.
        page.items
            .retain(|item| self.seen.insert(item.get("id").unwrap_or(item).to_string()));

        // Stop at a page with no new items, because the server might keep sending such pages forever. A search for
        // missing copies has empty pages, so there a new link is enough.
        if page.items.is_empty()
            && let Some(link) = &page.next
            && (page.last_use.is_none() || !self.seen.insert(link.clone()))
        {
            page.next = None;
        }
        self.page = page;
        Ok(())
    }
}

impl Client {
    /// Fetches a paginated list, starting at the path `first`. Returns at most `limit` items of the pages' `key`
    /// arrays.
    pub async fn list(
        &self,
        first: &str,
        key: &str,
        limit: usize,
    ) -> Result<Vec<Value>, TransferError> {
        if limit == 0 {
            return Ok(Vec::new());
        }
        let mut pager = Pager::open(self, first, key, HeaderMap::new()).await?;
        let mut found = pager.take_pages(limit).await?;
        found.truncate(limit);
        Ok(found)
    }

    /// Fetches at most `limit` images of the list at the path `first`, and adds the pages to `version`.
    pub async fn list_images_with_version(
        &self,
        first: &str,
        limit: usize,
        version: &mut ListVersion,
    ) -> Result<Vec<Value>, TransferError> {
        // A node sends a page's ETag only in response to this header.
        let no_etag = HeaderValue::from_static("\"\"");
        let headers = HeaderMap::from_iter([(header::IF_NONE_MATCH, no_etag)]);
        let mut pager = Pager::open(self, first, "images", headers).await?;
        let mut found = pager.take_pages(limit).await?;
        found.truncate(limit);
        version.pages.append(&mut pager.version.pages);
        Ok(found)
    }
}
