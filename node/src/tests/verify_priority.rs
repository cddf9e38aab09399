//! Tests the priority order for verifying chunks in the disk cache.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use glimpse_cache::{CHUNK_SIZE, ChunkName, Turn};
use glimpse_data::{
    download::source::ChunkSource,
    stores::{locations::Locations, read_limiter::Reader},
};
use tokio::time::timeout;

use super::harness::{MIB, TestNode, random_bytes, read_body};

/// Number of chunks that the full download is waiting for.
const FULL_DOWNLOAD_CHUNKS: usize = 6;

#[tokio::test]
async fn chunk_verification_prioritizes_range_over_full_download() {
    let rig = TestNode::with_config(|config| {
        config.cache.memory = 0;
        config.cache.max_fills = 1;
        // Verify the chunk on every read.
        config.cache.audit_interval = Duration::ZERO;
    });
    let id = rig.image().await;
    let data = random_bytes(1, (FULL_DOWNLOAD_CHUNKS + 1) * MIB);
    rig.put(id, data.clone()).await.unwrap();
    assert!(read_body(rig.get(id, &[]).await.unwrap()).await == data);
    let app = &rig.app;
    let (checks, filled) = (&app.data.downloads.checks, app.cache.stats().misses);
    let image = app.registry.read().await.unwrap().image(id).unwrap();
    let locations = Locations::of(&image.unwrap(), &app.stores, &[]);
    let locations = Arc::new(locations.wanted_by(Reader::default()));
    // Hold the only permit until all readers are queued.
    let copier = Reader::default();
    let busy = checks.take(&copier).await;
    // The full download's first waiter keeps its permit once granted, so the range request completes only if it goes
    // first.
    let mut first = Box::pin(checks.take(&copier));
    assert!(first.as_mut().now_or_never().is_none());
    let mut copy = Vec::new();
    for number in 0..FULL_DOWNLOAD_CHUNKS {
        let offset = number * MIB;
        let name = ChunkName::of([&data[offset..][..MIB]]);
        let app = Arc::clone(app);
        let locations = Arc::clone(&locations);
        let source = ChunkSource::from_plane(Arc::clone(&app), locations, name, offset as u64);
        copy.push(tokio::spawn(async move {
            let chunk = app
                .cache
                .chunk(name, CHUNK_SIZE, Arc::new(source), Turn::Due);
            chunk.await.unwrap();
        }));
    }
    rig.wait_until("the copy waits", async || {
        checks.waiting() == FULL_DOWNLOAD_CHUNKS + 1
    })
    .await;
    let range = format!("bytes={}-", FULL_DOWNLOAD_CHUNKS * MIB);
    let boot = async {
        let range = rig.get(id, &[("range", &range)]).await.unwrap();
        assert!(read_body(range).await == data[FULL_DOWNLOAD_CHUNKS * MIB..]);
    };
    let go = async {
        rig.wait_until("the range waits", async || {
            checks.waiting() == FULL_DOWNLOAD_CHUNKS + 2
        })
        .await;
        drop(busy);
    };
    let (booted, ()) = tokio::join!(timeout(Duration::from_secs(60), boot), go);
    booted.expect("the range waits behind the copy");
    assert!(!copy.iter().any(|chunk| chunk.is_finished()));
    drop(first);
    for chunk in copy {
        chunk.await.unwrap();
    }
    assert_eq!(
        app.cache.stats().misses,
        filled,
        "the store was read, nothing verified"
    );
}
