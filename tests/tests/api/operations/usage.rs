//! Tests for `glimpse usage`, and for the time at which an image was last used.

use std::{fs, os::unix::fs::MetadataExt as _};

use glimpse_tests::{Node, Persona, Setup, assert_contains, glimpse, random_bytes, wait_until};
use serde_json::{Value, json};

use crate::{cluster, edge};

async fn usage(node: &Node) -> Value {
    node.admin().get_json("/usage").await
}

/// Returns the image's time of last use, or null.
pub(crate) async fn last_use(node: &Node, id: &str) -> Value {
    let query = format!("id={id}&os_glance_last_use=show");
    let page = node
        .client_of(&Persona::admin())
        .list(&query)
        .await
        .expect(200)
        .json();
    page["images"][0]
        .get("os_glance_last_used_at")
        .unwrap()
        .clone()
}

async fn tracked_since(node: &Node) -> Value {
    let page = node.client().list("os_glance_last_use=show").await;
    page.expect(200).json()["last_use"]["tracked_since"].take()
}

#[tokio::test]
async fn usage_follows_uploads_deletions_and_restarts() {
    let mut node = Setup::trusted().http_store("web").start().await;
    let [small, large] = ["small", "large"].map(|name| node.client_of(&Persona::member(name)));
    let deleted = small.create_active(json!({}), vec![1_u8; 700]).await;
    assert_eq!(usage(&node).await["used_bytes"], 700);
    small.create_active(json!({}), vec![1_u8; 100]).await;
    large.create_active(json!({}), vec![1_u8; 2048]).await;
    small.remove(&deleted).await.expect(204);
    assert_eq!(usage(&node).await["used_bytes"], 2148);
    node.stop().await;
    node.restart().await;

    let report: Value =
        serde_json::from_str(&node.command_ok(&["usage", "-o", "json"]).await).unwrap();
    let local = &report["stores"][0];
    assert_eq!(local["used_bytes"], 2148);
    assert_eq!(local["copies"], 2);
    assert!(
        local["free_bytes"].is_u64() && local["growth_bytes_per_day"].is_null(),
        "{local}"
    );
    assert_eq!(report["stores"][1].get("free_bytes"), Some(&Value::Null));
    let projects = json!([
        {"id": "large", "images": 1, "used_bytes": 2048, "disk_bytes": 2048},
        {"id": "small", "images": 1, "used_bytes": 100, "disk_bytes": 100},
    ]);
    assert_eq!(report["projects"], projects);
    let table = node.command_ok(&["usage"]).await;
    assert!(table.contains("including retained deleted"), "{table}");
    assert!(
        table.contains("2.00 KiB") && table.contains("unknown"),
        "{table}"
    );
    assert_eq!(node.metric("usage_used_bytes").await, 2148.0);
    assert_eq!(
        node.metric_with_labels("usage_project_bytes", &["small"])
            .await,
        100.0
    );
    let anonymous = node.anonymous_admin();
    let metrics = anonymous.get("/metrics").await.expect(200).text();
    assert!(metrics.contains("usage_used_bytes{") && !metrics.contains("usage_project_bytes{"));
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_shows_what_sparse_images_take_on_all_disks() {
    const MIB: usize = 1 << 20;
    let setup = || cluster::with_long_election_timeout(Setup::new()).set("cluster.min_copies", 2);
    let nodes = cluster::start_each(2, setup).await;
    let client = nodes[0].client();
    let mut disk = random_bytes(MIB, 1).to_vec();
    disk.resize(16 * MIB, 0);
    let sparse = client.create_active(json!({"owner": "sparse"}), disk).await;
    let dense = random_bytes(4 * MIB, 2);
    client.create_active(json!({"owner": "dense"}), dense).await;

    let allocated = |node: &Node| node.store_dir().join(&sparse).metadata().unwrap().blocks() * 512;
    let sparse_bytes: u64 = nodes.iter().map(allocated).sum();
    assert!(sparse_bytes < 4 << 20, "the files have no holes");
    for node in &nodes {
        wait_until("the files of both nodes are measured", async || {
            usage(node).await["disk_bytes"] == sparse_bytes + (8 << 20)
        })
        .await;
        let report = usage(node).await;
        assert_eq!(report["used_bytes"], 40 * MIB);
        assert_eq!(
            report["nodes"][1]["disk_bytes"],
            allocated(&nodes[1]) + (4 << 20)
        );
        assert_eq!(report["projects"][0]["id"], "dense");
        assert_eq!(report["projects"][1]["used_bytes"], 16 * MIB);

        let image = node.admin().get_json(&format!("/usage/{sparse}")).await;
        assert_eq!(image["size"], 16 * MIB);
        assert_eq!(image["used_bytes"], sparse_bytes);
    }
    assert_contains(&nodes[0].command_ok(&["usage"]).await, "ON_DISK");
}

#[tokio::test]
async fn downloads_and_location_reads_update_last_use() {
    let node = Setup::trusted()
        .set("api.show_image_direct_url", true)
        .start()
        .await;
    let client = node.client_of(&Persona::new(
        "service",
        &["admin", "member", "reader", "service"],
    ));
    let internal = client.with_header("glimpse-use", "?0");
    for (caller, method, suffix, is_use) in [
        (&client, "GET", "/file", true),
        (&client, "GET", "/glimpse/v1/chunks?at=0", true),
        (&client, "GET", "/locations", true),
        (&client, "GET", "", true),
        (&client, "HEAD", "/file", false),
        (&client, "GET", "/glimpse/v1/manifest", false),
        (&internal, "GET", "/file", false),
        (&internal, "GET", "", false),
    ] {
        let id = internal.create_active(json!({}), "data").await;
        caller
            .call(method, &format!("/v2/images/{id}{suffix}"))
            .send()
            .await
            .expect(200);
        assert_eq!(
            last_use(&node, &id).await.is_string(),
            is_use,
            "{method} {suffix}"
        );
    }
    assert!(
        !client
            .list("")
            .await
            .expect(200)
            .text()
            .contains("last_use")
    );
    let member = node.client_of(&Persona::member("other"));
    member.list("os_glance_last_use=show").await.expect(403);
    for query in ["last_use=up", "unused_for=-1", "short_of_copies=1"] {
        client.list(&format!("os_glance_{query}")).await.expect(400);
    }
}

#[tokio::test]
async fn images_are_filtered_and_sorted_by_last_use() {
    let mut node = Setup::new()
        .set("registry.type", "replicated")
        .start()
        .await;
    let client = node.client();
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.push(client.create_active(json!({}), "data").await);
    }
    client.download(&ids[2]).await.expect(200);
    let oldest = [1, 3, 2].map(|index| ids[index].as_str());
    wait_until("only one image is in use", async || {
        client.download(&ids[0]).await.expect(200);
        let unused = client
            .list_all("os_glance_unused_for=2&os_glance_last_use=asc")
            .await;
        unused == oldest
    })
    .await;
    // A new image has no use either, but has been unused for less time than those.
    ids.push(client.create_active(json!({}), "data").await);
    client.download(&ids[0]).await.expect(200);
    let mut order = [1, 3, 2, 4, 0].map(|index| ids[index].as_str());
    assert!(
        client
            .list_all("os_glance_unused_for=3600")
            .await
            .is_empty()
    );

    let since = tracked_since(&node).await;
    node.stop().await;
    node.restart().await;
    assert_eq!(tracked_since(&node).await, since);
    for direction in ["asc", "desc"] {
        for limit in [1, 3] {
            let query = format!("os_glance_last_use={direction}&limit={limit}");
            assert_eq!(node.client().list_all(&query).await, order, "{query}");
        }
        order.reverse();
    }

    node.stop().await;
    fs::write(node.data_dir().join("USAGE"), "damaged").unwrap();
    node.restart().await;
    assert!(tracked_since(&node).await.as_str() > since.as_str());
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_makes_unused_images_and_free_space_unknown() {
    let setup = || cluster::with_long_election_timeout(Setup::new()).set("cluster.copies", 3);
    let mut nodes = cluster::start_each(3, setup).await;
    let kept = cluster::wait_for_leader(&nodes).await;
    let lost = (kept + 1) % 3;
    let client = nodes[kept].client();
    let id = client.create_active(json!({}), "data").await;
    client.create_queued(json!({})).await;
    wait_until("three copies and their free space", async || {
        let report = usage(&nodes[kept]).await;
        let short = client.list_all("os_glance_short_of_copies=true").await;
        report["used_bytes"] == 12 && report["stores"][0]["free_bytes"].is_u64() && short.is_empty()
    })
    .await;
    assert!(last_use(&nodes[kept], &id).await.is_null());
    nodes[lost].client().download(&id).await.expect(200);
    wait_until("the use is known", async || {
        last_use(&nodes[kept], &id).await.is_string()
    })
    .await;

    nodes[lost].kill();
    let report = usage(&nodes[kept]).await;
    assert_eq!(report["nodes"][lost]["used_bytes"], 4);
    assert!(
        report["nodes"][lost]["free_bytes"].is_null()
            && report["stores"][0]["free_bytes"].is_null()
    );
    let refusal = client.list("os_glance_unused_for=0").await.expect(409);
    assert_contains(&refusal.text(), &format!("node-{lost}"));
    assert!(tracked_since(&nodes[kept]).await.is_null());
    assert!(last_use(&nodes[kept], &id).await.is_string());
    wait_until("the image is short of copies", async || {
        client.list_all("os_glance_short_of_copies=true").await == [id.as_str()]
    })
    .await;
}

#[tokio::test]
async fn edge_cache_hit_updates_last_use_unlike_prefetch() {
    let node = Setup::trusted().start().await;
    let setup = edge::edge_setup(&node.url());
    let edge = setup.set("cache.stats_save_interval", "50ms").start().await;
    let owner = Persona::member("owner");
    let id = node
        .client_of(&owner)
        .create_active(json!({}), "data")
        .await;
    let client = edge.client_of(&owner);
    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    client.call("POST", &path).send().await.expect(200);
    assert!(last_use(&node, &id).await.is_null());
    client.download(&id).await.expect(200);
    assert_eq!(edge.metric("edge_hit_bytes_total").await, 4.0);
    wait_until("the edge's report", async || {
        last_use(&node, &id).await.is_string()
    })
    .await;
}

#[tokio::test]
async fn edge_reports_image_last_use_upstream_at_shutdown() {
    let node = Node::start().await;
    let setup = edge::edge_setup(&node.url());
    let mut edge = setup.set("cache.stats_save_interval", "1h").start().await;
    let id = node.client().create_active(json!({}), "data").await;
    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    edge.client().call("POST", &path).send().await.expect(200);
    edge.client().download(&id).await.expect(200);
    assert!(last_use(&node, &id).await.is_null());
    edge.stop().await;
    wait_until("the edge's report", async || {
        last_use(&node, &id).await.is_string()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn search_for_missing_copies_continues_after_an_empty_page() {
    let setup = || {
        cluster::with_long_election_timeout(Setup::new())
            .set("cluster.copies", 3)
            .set("limits.api_limit_max", 1)
            .set("limits.limit_param_default", 1)
    };
    let mut nodes = cluster::start_each(3, setup).await;
    let kept = cluster::wait_for_leader(&nodes).await;
    let client = nodes[kept].client();
    let id = client.create_active(json!({}), "data").await;
    for _ in 0..130 {
        client.create_queued(json!({})).await;
    }
    wait_until("three copies", async || {
        usage(&nodes[kept]).await["used_bytes"] == 12
    })
    .await;
    nodes[(kept + 1) % 3].kill();
    let page = client
        .list("os_glance_short_of_copies=true")
        .await
        .expect(200)
        .json();
    assert_eq!(page["images"], json!([]));
    assert!(page["next"].is_string(), "{page}");

    let url = nodes[kept].url();
    let folder = nodes[kept].folder();
    let environment = [
        ("OS_AUTH_TYPE", "none"),
        ("OS_ENDPOINT", url.as_str()),
        ("HOME", folder.to_str().unwrap()),
    ];
    for order in ["created_at", "last_use"] {
        let args = ["image", "list", "--short-of-copies", "--sort", order];
        wait_until("the image is listed", async || {
            let output = glimpse(folder, &args, &environment).await;
            output.stdout.contains(&id)
        })
        .await;
    }
}
