//! Tests what users and the operator see when a store is full.

use glimpse_tests::{Setup, assert_contains, eventually, wait_until};
use serde_json::{Value, json};

#[tokio::test]
async fn store_at_free_space_reserve_reports_full() {
    let node = Setup::new().set("node.keep_free", "1024TiB").start().await;
    let client = node.client();
    let warnings = || -> Vec<Value> {
        let log = node.log();
        let lines = log.lines().filter(|line| line.contains(r#""WARN""#));
        lines
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    };
    // The warning is logged at startup, before any upload.
    let full = eventually("a word about the full store", async || {
        let mut full = warnings().into_iter();
        full.find(|line| {
            line["message"]
                .as_str()
                .is_some_and(|text| text.contains("full"))
        })
    })
    .await;
    assert_eq!(full["store"], "local", "{full}");
    assert_eq!(full["path"], node.store_dir().to_str().unwrap(), "{full}");
    assert_eq!(full["node.keep_free"], 1_u64 << 50, "{full}");
    assert!(full["free"].is_u64(), "{full}");

    let id = client.create_queued(json!({})).await;
    let refused = client.upload(&id, "data").await.expect(413);
    assert_contains(&refused.text(), "node.keep_free");
    let failed = eventually("the failed upload in the log", async || {
        let mut failed = warnings().into_iter();
        failed.find(|line| line["message"] == "upload failed")
    })
    .await;
    assert_eq!(failed["image.id"], id.as_str(), "{failed}");
    assert_eq!(failed["store"], "local", "{failed}");
}

#[tokio::test]
async fn oversized_disk_cache_warns_at_startup() {
    let node = Setup::new().set("cache.size", "1024TiB").start().await;
    wait_until("a word about cache.size", async || {
        let log = node.log();
        let reported = |line: &str| line.contains(r#""WARN""#) && line.contains("cache.size");
        log.lines().any(reported)
    })
    .await;
}
