//! Tests of the `http` driver with in-memory objects: that it is read-only, and which URLs it accepts.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::*;
use crate::testing::read_only;

/// A fetcher of in-memory objects, keyed by URL. The real fetcher is in the node crate, which tests it against servers.
struct Objects(BTreeMap<String, Bytes>);

impl Objects {
    fn find_object(&self, url: &str) -> Result<&Bytes> {
        self.0.get(url).ok_or(StoreError::NotFound)
    }
}

#[async_trait]
impl Fetcher for Objects {
    async fn stat(&self, url: &str) -> Result<Stat> {
        Ok(Stat {
            size: self.find_object(url)?.len() as u64,
            foreign: true,
            ..Stat::default()
        })
    }

    async fn get(
        &self,
        url: &str,
        range: Range<u64>,
        _data: Option<&str>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let data = self.find_object(url)?;
        let at = |byte: u64| usize::try_from(byte).unwrap();
        if range.end > data.len() as u64 {
            return Err(StoreError::Damaged("it is shorter".to_owned()));
        }
        let piece = data.slice(at(range.start)..at(range.end));
        Ok(stream::once(std::future::ready(Ok(piece))).boxed())
    }
}

#[tokio::test]
async fn http_driver_passes_read_only_conformance_suite() {
    let data = Bytes::from(
        (0..200_000u32)
            .flat_map(u32::to_le_bytes)
            .collect::<Vec<u8>>(),
    );
    let url = "https://images.example.org:8080/a%20b/c.img?x=1".to_owned();
    let objects = Objects([(url.clone(), data.clone())].into());
    let store = HttpStore::new(Arc::new(objects));
    read_only(&store, &url, "http://images.example.org/missing", &data).await;
}

#[test]
fn only_plain_http_urls_are_accepted() {
    for good in [
        "http://h",
        "HTTPS://h/a..b/c",
        "http://u:p@[2001:db8::1]:80/x?a=b&c=%2F#f",
    ] {
        assert!(location::validate_url(good).is_ok(), "{good}");
    }
    let long = format!("http://h/{}", "x".repeat(255));
    for bad in [
        "",
        "http:",
        "http://",
        "http:///x",
        "http://:80/x",
        "http://?x",
        "file:///etc/passwd",
        "FILE://h/x",
        "swift+config://a/b/c",
        "ftp://h/x",
        "http://h/a;b",
        "http://h/`id`",
        "http://h/a b",
        "http://h/a\nb",
        "http://h/\u{e9}",
        "http://h/a|b",
        "http://h\\x",
        "http://h/../x",
        "http://h/a/%2E%2e/x",
        "http://h/a/..",
        " http://h/",
        long.as_str(),
    ] {
        assert!(location::validate_url(bad).is_err(), "{bad}");
    }
}
