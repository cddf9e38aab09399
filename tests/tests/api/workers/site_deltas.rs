//! Tests block deltas between sites, with `glimpse replicate` and with the `site-replicator` worker.

use glimpse_tests::{
    Node, Setup, random_bytes, rebuilt_image,
    sites::{replicate, to_site, wait_for_backlog},
};
use serde_json::json;

const MIB: usize = 1 << 20;

#[tokio::test]
async fn livecopy_sends_only_changed_blocks() {
    for resumable_size in ["1MiB", "1GiB"] {
        let local = Node::start().await;
        let remote = Node::start().await;
        let source = local.url();
        let target = remote.url();
        let here = local.client();
        let args = [
            "livecopy",
            &source,
            &target,
            "--resumable-size",
            resumable_size,
        ];
        let base = random_bytes(8 * MIB, 1);
        let old = here
            .create_active(json!({"name": "debian"}), base.clone())
            .await;
        here.replace(&old, "name", json!("debian (old)"))
            .await
            .expect(200);
        replicate(&args, 0).await;
        let data = rebuilt_image(&base, 2);
        let new = here
            .create_active(json!({"name": "debian"}), data.clone())
            .await;
        let moved = replicate(&args, 0).await["bytes_moved"].as_u64().unwrap();
        assert!(moved < data.len() as u64 / 4, "{moved}");
        assert!(remote.client().download(&new).await.expect(200).body == data);
    }
}

#[tokio::test]
async fn worker_sends_block_deltas_unless_they_are_disabled() {
    for is_on in [true, false] {
        let remote = Node::start().await;
        let setup = to_site(Setup::new(), &remote.url(), "");
        let node = setup
            .set("workers.site_replicator.delta", is_on)
            .start()
            .await;
        let base = random_bytes(8 * MIB, 1);
        for data in [base.clone(), rebuilt_image(&base, 2)] {
            let id = node
                .client()
                .create_active(json!({"os_distro": "debian"}), data.clone())
                .await;
            wait_for_backlog(&node, 0).await;
            assert!(remote.client().download(&id).await.expect(200).body == data);
        }
        let reused = remote.metric("delta_reused_bytes_total").await;
        assert_eq!(reused > (6 * MIB) as f64, is_on, "{reused}");
    }
}

#[tokio::test]
async fn delta_replication_sends_whole_chunks_if_base_differs() {
    let remote = Node::start().await;
    let node = to_site(Setup::new(), &remote.url(), "").start().await;
    let here = node.client();
    let there = remote.client();
    let (old, base) = here.create_random(8 * MIB, 1).await;
    there
        .create_active(json!({"id": old}), random_bytes(8 * MIB, 2))
        .await;
    let data = rebuilt_image(&base, 3);
    let new = here
        .create_active(json!({"os_distro": "debian"}), data.clone())
        .await;
    wait_for_backlog(&node, 0).await;
    assert!(there.download(&new).await.expect(200).body == data);
    assert_eq!(remote.metric("delta_fallbacks_total").await, 1.0);
    let log = node.complete_log().await;
    assert!(!log.contains("cannot replicate"), "{log}");
}
