//! Tests with a read-only store.

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, Write};
use http::{Request, header};
use serde_json::Value;

use super::harness::{TestNode, expect_error, read_body};

/// A read-only view of another store.
struct ReadOnly(Arc<dyn Store>);

#[async_trait]
impl Store for ReadOnly {
    fn kind(&self) -> &'static str {
        "readable"
    }
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: false,
            ..self.0.capabilities()
        }
    }
    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.0.urls(key)
    }
    async fn put(&self, _: &str, _: Option<u64>) -> Result<Box<dyn Write>> {
        panic!("written")
    }
    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.0.get(url, range).await
    }
    async fn stat(&self, url: &str) -> Result<Stat> {
        self.0.stat(url).await
    }
    async fn delete(&self, _: &str) -> Result<()> {
        panic!("deleted from")
    }
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.0.list().await
    }
    async fn remove_unfinished(&self) -> Result<u64> {
        panic!("deleted from")
    }
}

#[tokio::test]
async fn upload_to_read_only_store_returns_410() {
    let rig = TestNode::with_wrapped_store(|store| Arc::new(ReadOnly(store)), |_| {});
    for path in ["/v2/info/stores", "/v2/info/stores/detail"] {
        let request = Request::get(path)
            .header(header::HOST, "images.example.org")
            .header("x-identity-status", "Confirmed")
            .header("x-project-id", "services")
            .header("x-roles", "service")
            .body(Body::empty())
            .unwrap();
        let answer = rig.app.state.answer_forwarded(request).await;
        assert_eq!(answer.status(), 200, "{path}");
        let shown: Value = serde_json::from_slice(&read_body(answer).await).unwrap();
        assert_eq!(shown["stores"][0]["read-only"], "true", "{path}");
    }
    let id = rig.image().await;
    assert_eq!(expect_error(rig.put(id, "data").await).0, 410);
    rig.assert_untouched(id, "a store that cannot be written")
        .await;
}
