use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{future::select_all, stream::BoxStream};
use glimpse_data::testing::{Fixture, named_store};
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, StoreError};

use super::*;

/// An empty pool that refuses every raw copy.
struct RefusingPool;

#[async_trait]
impl Store for RefusingPool {
    fn kind(&self) -> &'static str {
        "rbd"
    }
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }
    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![format!("rbd://cluster/pool/{key}/snap")])
    }
    async fn put_raw_copy(&self, _: &str, _: u64) -> Result<Box<dyn Write>> {
        Err(StoreError::unavailable("the pool was asked"))
    }
    async fn put(&self, _: &str, _: Option<u64>) -> Result<Box<dyn Write>> {
        Err(StoreError::NotFound)
    }
    async fn get(&self, _: &str, _: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        Err(StoreError::NotFound)
    }
    async fn stat(&self, _: &str) -> Result<Stat> {
        Err(StoreError::NotFound)
    }
    async fn delete(&self, _: &str) -> Result<()> {
        Err(StoreError::NotFound)
    }
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        Err(StoreError::NotFound)
    }
}

#[tokio::test]
async fn waiting_for_the_copies_of_another_node_holds_up_no_conversion() {
    let fixture = Fixture::open();
    let plane = &fixture.services.plane;
    let target = named_store("rbd", Arc::new(RefusingPool));
    let facts = DiskFacts {
        size: 1 << 20,
        allocated: 0,
        damage: None,
        is_intact: false,
    };

    let mut waiting = Vec::new();
    for _ in 0..CONVERSION.max_running {
        let image = fixture.record(fixture.image().await);
        let mut copy = RawCopy {
            image: image.id,
            id: 1,
            data: data_tag(&image),
            url: "rbd://cluster/pool/copy/snap".to_owned(),
            size: facts.size,
            used_bytes: 0,
            state: CopyState::Discarded,
            created_at: image.created_at,
            updated_at: image.created_at,
        };
        let node = plane.registry.node().wrapping_add(1);
        let state = CopyState::Writing { node, percent: 0 };
        copy.save(&plane.registry, state).await.unwrap();
        waiting.push(tokio::spawn(ensure_copy(plane, &image, &facts, &target)));
    }

    let image = fixture.record(fixture.image().await);
    tokio::select! {
        ended = select_all(waiting) => panic!("a conversion has stopped waiting: {:?}", ended.0),
        result = ensure_copy(plane, &image, &facts, &target) => {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("the pool was asked"), "{error}");
        }
    }
}
