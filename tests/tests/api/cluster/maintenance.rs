//! Tests for the updater and the registry auditor in a cluster.

use glimpse_tests::{Origin, Setup, eventually, md5_hex, sha512_hex};
use serde_json::json;

use crate::cluster::{start_each, with_long_election_timeout};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_maintenance_adds_missing_hashes() {
    let setup = || {
        with_long_election_timeout(Setup::new().http_store("web"))
            .set("api.show_multiple_locations", true)
            .set("workers.updater.interval", "200ms")
            .set("workers.updater.min_age", "0s")
            .set("workers.updater.checkpoint_interval", "50ms")
    };
    let nodes = start_each(3, setup).await;
    let origin = Origin::start().await;
    origin.put("a", "data");
    let client = nodes[0].client();
    let id = client.create_queued(json!({})).await;
    client.add_location(&id, &origin.url("a")).await.expect(200);
    let image = eventually("it has hashes", async || {
        let image = client.record(&id).await;
        image["checksum"].is_string().then_some(image)
    })
    .await;
    assert_eq!(image["checksum"], md5_hex(b"data"));
    assert_eq!(image["os_hash_value"], sha512_hex(b"data"));

    for node in &nodes {
        let data = node.client().download(&id).await.expect(200);
        assert_eq!(data.text(), "data");
        let run = node.admin().call("POST", "/workers/registry-auditor/run");
        run.send().await.expect(200);
        let status = node
            .wait_for_worker("registry-auditor", |worker| worker["report"]["passes"] == 1)
            .await;
        assert_eq!(status["report"]["findings"], json!([]));
        node.command_ok(&["doctor", "registry"]).await;
    }
}
