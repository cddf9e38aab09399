//! Tests for a node that has lost its disk cache. Downloads must keep working, and the operator must be warned.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
};

use bytes::Bytes;
use glimpse_tests::{Client, Node, Setup};

const MIB: usize = 1 << 20;

/// A set of test images, for checking repeatedly that they download correctly.
struct TestImages {
    client: Client,
    images: Vec<(String, Bytes)>,
}

impl TestImages {
    fn from_node(node: &Node) -> Self {
        Self {
            client: node.client(),
            images: Vec::new(),
        }
    }

    async fn add(&mut self) {
        let (id, data) = self
            .client
            .create_random(3 * MIB + 5, self.images.len() as u64)
            .await;
        self.images.push((id, data));
    }

    async fn assert_downloads_match(&self) {
        for (id, data) in self.images.iter().chain(&self.images) {
            assert!(self.client.download(id).await.expect(200).body == *data);
        }
    }
}

/// Returns whether the status and the metrics report a lost disk cache. Asserts that they agree and that the node is
/// ready either way.
async fn reports_lost_cache(node: &Node) -> bool {
    node.admin().get("/ready").await.expect(200);
    let status = node.admin().get_json("/status").await;
    let warnings = status["warnings"].as_array().unwrap();
    let reported = warnings
        .iter()
        .any(|warning| warning["message"].as_str().unwrap().contains("pool"));
    assert_eq!(
        node.metric("cache_pool_lost").await,
        f64::from(u8::from(reported)),
        "{status}"
    );
    reported
}

#[tokio::test]
async fn downloads_survive_deletion_of_disk_cache() {
    for memory in ["0", "2MiB"] {
        let setup = Setup::on_disk().set("cache.memory", memory);
        let mut node = setup.set("cache.size", "8MiB").start().await;
        let mut images = TestImages::from_node(&node);
        for _ in 0..3 {
            images.add().await;
        }
        images.assert_downloads_match().await;
        assert!(!reports_lost_cache(&node).await);
        fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
        assert!(reports_lost_cache(&node).await);
        images.assert_downloads_match().await;
        images.add().await;
        images.assert_downloads_match().await;
        assert_eq!(node.stop().await.code(), Some(0));
        node.restart().await;
        assert!(!reports_lost_cache(&node).await);
        images.assert_downloads_match().await;
        assert!(node.metric("cache_slots").await > 0.0);
    }
}

#[tokio::test]
async fn missing_cache_disk_falls_back_to_memory() {
    let setup = Setup::new().set("cache.memory", "2MiB");
    let mut node = setup.start().await;
    node.stop().await;
    // A dangling symlink simulates a cache disk that has disappeared.
    let (pool, disk) = (node.data_dir().join("cache"), node.folder().join("disk"));
    fs::remove_dir_all(&pool).unwrap();
    symlink(disk.join("pool"), &pool).unwrap();
    node.restart().await;
    let mut images = TestImages::from_node(&node);
    for _ in 0..2 {
        images.add().await;
    }
    images.assert_downloads_match().await;
    assert!(reports_lost_cache(&node).await);
    assert_eq!(node.metric("cache_slots").await, 0.0);
    assert_eq!(node.metric("cache_used_memory_slots").await, 2.0);
    node.wait_for_log(r#""ERROR""#).await;
    let log = node.log();
    let errors: Vec<_> = log
        .lines()
        .filter(|line| line.contains(r#""ERROR""#))
        .collect();
    assert!(
        errors.len() == 1 && errors[0].contains("disk cache is disabled"),
        "{errors:?}"
    );
    assert_eq!(node.stop().await.code(), Some(0));
    // The disk is back.
    fs::create_dir_all(disk.join("pool")).unwrap();
    node.restart().await;
    assert!(!reports_lost_cache(&node).await);
    images.assert_downloads_match().await;
    // A cache locked by another process is not a disk failure, so the node refuses to start.
    assert_eq!(node.stop().await.code(), Some(0));
    let lock = File::open(disk.join("pool/LOCK")).unwrap();
    lock.lock().unwrap();
    node.spawn();
    assert_ne!(node.wait_for_exit().await.code(), Some(0));
    node.wait_for_log("the disk cache is already in use").await;
}
