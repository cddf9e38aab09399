//! Tests what `glimpse cache explain` and the console report about an image: its chunks, downloads and deletion.

use glimpse_tests::{Persona, Setup, assert_contains, eventually, random_bytes, wait_until};
use serde_json::json;

use crate::cluster::{durable_uploads::nodes_with_copy, start_each, with_long_election_timeout};

#[tokio::test(flavor = "multi_thread")]
async fn local_copy_is_not_reported_as_cached() {
    let setup = || with_long_election_timeout(Setup::new().set_store_key("cache", "pool"));
    let nodes = start_each(3, setup).await;
    let client = nodes[0].client();
    let (id, data) = client.create_random(1000, 1).await;
    assert!(nodes_with_copy(&nodes, &id, &data).contains(&0));
    client.download(&id).await.expect(200);
    client.delete("/v2/cache").await.expect(204);
    let response = client.get(&format!("/v2/cache/explain/{id}")).await;
    let state = &response.expect(200).json()["explained"][0]["chunks"][0]["state"];
    assert!(state == "absent" || state == "evicted", "{state}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_tells_the_downloads_and_who_deleted_the_image() {
    let mut nodes = start_each(3, || with_long_election_timeout(Setup::trusted())).await;
    let owner = nodes[1].client_of(&Persona::member("alpha"));
    let id = owner.create_active(json!({"name": "gone"}), "data").await;
    let download = owner.download(&id).await.expect(200);
    let request = download.header("x-openstack-request-id").unwrap();

    let admin = nodes[0].client_of(&Persona::admin());
    let path = format!("/v2/cache/explain/{id}?everywhere=true");
    let reported = eventually("the download is reported", async || {
        admin.get_json(&path).await["downloads"].get(0).cloned()
    })
    .await;
    assert_eq!(reported["request_id"], request);
    assert_eq!(reported["node"], "node-1");
    assert_eq!(reported["bytes"], 4);
    let page_path = format!("/console/api/image?id={id}");
    let page = nodes[0].admin().get_json(&page_path).await;
    assert_eq!(
        page["nodes"][1]["map"]["downloads"][0]["request_id"],
        request
    );

    owner.remove(&id).await.expect(204);
    wait_until("the deletion is recorded", async || {
        admin.get_json(&path).await["deletion"]["user_id"] == "user-of-alpha"
    })
    .await;

    // The node that has received the request is not needed.
    nodes[1].stop().await;
    let page = eventually("the other nodes serve", async || {
        let page = nodes[2].admin().get(&page_path).await;
        (page.status == 404).then(|| page.text())
    })
    .await;
    assert_contains(&page, "(gone) was deleted at");
    assert_contains(
        &page,
        "by user user-of-alpha of project alpha, on node node-1",
    );
}

#[tokio::test]
async fn command_lists_a_few_downloads_and_the_deletion() {
    for retention in ["0s", "1h"] {
        let setup = Setup::new().set("workers.reaper.keep_deleted", retention);
        let node = setup.start().await;
        let client = node.client();
        let id = client.create_active(json!({}), "data").await;
        let mut last = String::new();
        for _ in 0..20 {
            let response = client.download(&id).await.expect(200);
            last = response
                .header("x-openstack-request-id")
                .unwrap()
                .to_owned();
        }

        let explain = ["cache", "explain", id.as_str()];
        node.wait_for_output(&explain, &last).await;
        let text = node.command_ok(&explain).await;
        assert!(text.matches("req-").count() <= 10, "{text}");
        assert!(!text.contains("deleted"), "{text}");

        client.remove(&id).await.expect(204);
        node.wait_for_output(&explain, ", on node ").await;
        assert_contains(&node.command_ok(&explain).await, "was deleted at");
    }
}

#[tokio::test]
async fn download_that_waited_for_a_permit_says_so() {
    let setup = Setup::new().set("limits.concurrent_downloads", 1);
    let node = setup.start().await;
    let client = node.client();
    let large = client
        .create_active(json!({}), random_bytes(32 << 20, 1))
        .await;
    let small = client.create_active(json!({}), "data").await;
    client.download(&small).await.expect(200);

    let stalled = node.stalled_download(&large).await;
    let meanwhile = async {
        node.wait_for_queue("download_limit", 1).await;
        // These commands take far longer than the download of a few cached bytes.
        for _ in 0..5 {
            node.command_ok(&["cache", "list"]).await;
        }
        drop(stalled);
    };
    let (download, ()) = tokio::join!(client.download(&small), meanwhile);
    download.expect(200);
    node.wait_for_output(&["cache", "explain", &small], "waiting for its turn")
        .await;
}

#[tokio::test]
async fn tenant_learns_nothing_about_downloads_or_deletions() {
    let node = Setup::trusted()
        .with_policy("cache_list: '@'")
        .start()
        .await;
    let admin = node.client_of(&Persona::admin());
    let tenant = node.client_of(&Persona::member("alpha"));
    let id = admin
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    admin.download(&id).await.expect(200);
    let path = format!("/v2/cache/explain/{id}");
    wait_until("the download is reported", async || {
        admin.get_json(&path).await["downloads"].is_array()
    })
    .await;
    assert!(tenant.get_json(&path).await["downloads"].is_null());

    admin.remove(&id).await.expect(204);
    assert!(admin.get_json(&path).await["deletion"].is_object());
    let refused = tenant.get(&path).await.expect(404);
    assert!(!refused.text().contains("deleted"), "{refused:?}");
}
