//! Tests for operating an edge: reloading its configuration, the audit of its cache, and the operator commands.

use std::fs;

use glimpse_tests::{Client, Node, Signal, TestCertificate, glimpse, wait_until};
use serde_json::{Value, json};

use super::{MIB, UpstreamNode, chunks_fetched, owner_client, status};
use crate::storage::integrity::flip_bit_in_files;

/// Runs a command with the edge's configuration and `-o json`, checks its exit code and returns its report.
async fn command_json(edge: &Node, command: &str, code: i32) -> Value {
    let output = edge.command(&[command, "-o", "json"]).await;
    assert_eq!(output.code, Some(code), "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

#[tokio::test]
async fn edge_reload_applies_only_reloadable_settings() {
    let upstream = UpstreamNode::start().await;
    let mut edge = upstream.edge_setup().start().await;
    edge.configure("edge.link.rate", "8MiB");
    edge.configure("edge.authorization_ttl", "7s");
    edge.configure("edge.link.max_parallel", 3);
    // A node applies these two keys, but this edge has no policy and enforces no quotas.
    fs::write(edge.folder().join("policy.yaml"), "get_images: '!'\n").unwrap();
    let policy = edge.folder().join("policy.yaml");
    edge.configure("auth.policy_file", policy.to_str().unwrap());
    edge.configure("limits.image_tag_quota", 1);
    let first = command_json(&edge, "reload", 0).await;
    assert_eq!(
        first["applied"],
        json!(["edge.authorization_ttl", "edge.link.rate"])
    );
    let restart = json!([
        "auth.policy_file",
        "edge.link.max_parallel",
        "limits.image_tag_quota"
    ]);
    assert_eq!(first["restart"], restart);
    assert_eq!(status(&edge).await["link"]["rate"], 8 * MIB);
    assert_eq!(edge.metric("edge_right_bound_seconds").await, 7.0);
    assert_eq!(edge.metric("config_pending_restart").await, 3.0);

    let second = command_json(&edge, "reload", 0).await;
    assert_eq!(second["applied"], json!([]));
    assert_eq!(second["restart"], restart);
}

#[tokio::test]
async fn node_does_not_report_edge_keys_as_applied() {
    let mut node = Node::start().await;
    node.configure("edge.link.rate", "8MiB");
    assert_eq!(command_json(&node, "reload", 0).await["applied"], json!([]));
}

#[tokio::test]
async fn sighup_applies_only_valid_configuration() {
    let upstream = UpstreamNode::start().await;
    let mut edge = upstream.edge_setup().set("log.level", "warn").start().await;
    edge.configure("log.level", "info");
    edge.configure("edge.link.rate", "8MiB");
    edge.configure("edge.max_images", 0);
    edge.write_config_file();
    edge.signal(Signal::HUP);
    edge.wait_for_metric("config_stale", |stale| stale == 1.0)
        .await;
    assert_eq!(status(&edge).await["link"]["rate"], 0);

    edge.configure("edge.max_images", 4096);
    edge.write_config_file();
    edge.signal(Signal::HUP);
    edge.wait_for_metric("config_stale", |stale| stale == 0.0)
        .await;
    // This line has the level `info`.
    edge.wait_for_log("the configuration was reloaded").await;
    wait_until("the new rate applies", async || {
        status(&edge).await["link"]["rate"] == 8 * MIB
    })
    .await;
}

#[tokio::test]
async fn reload_replaces_certificate_of_listener() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("api.tls.reload_interval", "1h")
        .with_tls(&TestCertificate::generate())
        .start()
        .await;
    let new = TestCertificate::generate();
    new.write(edge.folder());
    command_json(&edge, "reload", 0).await;
    let client = Client::with_tls(&format!("https://{}", edge.address()), &new, None);
    client.get("/versions").await.expect(200);
}

#[tokio::test]
async fn audit_drops_corrupt_chunk_that_no_client_reads() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let (id, data) = upstream.upload_image(4 * MIB, 1).await;
        // Disable the memory cache, which would mask the corruption on disk.
        let setup = upstream.edge_setup().set("cache.memory", 0);
        let setup = setup.set("cache.audit_interval", "500ms");
        let edge = setup.set("cache.cold_audit_interval", "1s").start().await;
        assert!(owner_client(&edge).download(&id).await.expect(200).body == data);
        let fetched = chunks_fetched(&edge).await;
        let needle = &data[MIB + MIB / 2..MIB + MIB / 2 + 64];
        wait_until("the chunk is on disk", async || {
            flip_bit_in_files(&edge.data_dir().join("cache"), needle) > 0
        })
        .await;
        wait_until(
            "a pass of the audit ends and the chunk is dropped",
            async || {
                let now = status(&edge).await;
                now["corrupt_chunks"] == 1 && now["cache_audit"]["last_pass"].is_string()
            },
        )
        .await;
        assert!(edge.metric("cache_audits_total").await >= 1.0);
        let shown = edge.command(&["edge", "status"]).await.stdout;
        assert!(
            shown.contains("chunks verified") && shown.contains("1 dropped"),
            "{shown}"
        );
        assert!(owner_client(&edge).download(&id).await.expect(200).body == data);
        assert!(chunks_fetched(&edge).await > fetched);
    }
}

#[tokio::test]
async fn zero_audit_rate_disables_cache_audit() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("cache.audit_rate", 0)
        .start()
        .await;
    assert_eq!(status(&edge).await.get("cache_audit"), Some(&Value::Null));
}

#[tokio::test]
async fn doctor_fails_while_edge_is_offline() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    assert_eq!(command_json(&edge, "doctor", 0).await["well"], true);
    upstream.cut_link(&edge).await;
    let checks = command_json(&edge, "doctor", 1).await["checks"].take();
    assert!(
        checks["upstream"].to_string().contains("is offline"),
        "{checks}"
    );
    assert_eq!(checks["cache"]["well"], true);
    upstream.restore_link(&edge).await;
    command_json(&edge, "doctor", 0).await;
}

#[tokio::test]
async fn node_commands_on_edge_suggest_alternatives() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    // This configuration leads to the edge's admin listener, but does not show that it belongs to an edge.
    let text = fs::read_to_string(edge.folder().join("glimpse.toml")).unwrap();
    let mut config: toml::Table = text.parse().unwrap();
    config.remove("edge").unwrap();
    fs::write(edge.folder().join("node.toml"), config.to_string()).unwrap();
    for line in [
        "worker list -c glimpse.toml",
        "cluster status -c glimpse.toml",
        "cluster drain node-2 -c glimpse.toml",
        "cluster snapshot save saved -c glimpse.toml",
        "registry check -c glimpse.toml",
        "store list -c glimpse.toml",
        "worker list -c node.toml",
        "worker pause reaper -c node.toml",
        "cluster snapshot save saved -c node.toml",
    ] {
        let args = Vec::from_iter(line.split(' '));
        let output = glimpse(edge.folder(), &args, &[]).await;
        assert_ne!(output.code, Some(0), "{line}: {output:?}");
        for expected in ["this is an edge", "glimpse edge"] {
            assert!(output.stderr.contains(expected), "{line}: {output:?}");
        }
    }
}
