//! Tests for scheduled cache maintenance: pinned sets, cleaning and pruning.

use std::collections::BTreeMap;

use glimpse_tests::{Node, Persona, Setup, wait_until};
use serde_json::{Value, json};

const EACH_SECOND: &str = "* * * * * *";

/// Waits until exactly the given images are cached, each with the given pinned flag.
async fn wait_for_cached(node: &Node, wanted: &[(&str, bool)]) {
    let wanted = BTreeMap::from_iter(wanted.iter().copied());
    wait_until(&format!("the cache holds {wanted:?}"), async || {
        let state = node
            .client_of(&Persona::admin())
            .get("/v2/cache?detail=true")
            .await
            .json();
        let rows = state["cached_images"].as_array().unwrap().iter();
        let held = rows.map(|row| (row["image_id"].as_str().unwrap(), row["pinned"] == true));
        BTreeMap::from_iter(held) == wanted
    })
    .await;
}

async fn pin(node: &Node, id: &str) {
    let request = node.client().call("PUT", &format!("/v2/cache/pins/{id}"));
    request.send().await.expect(202);
}

#[tokio::test]
async fn automatic_cache_unpinning_keeps_manual_pins() {
    let mut node = Setup::new()
        .set("workers.prefetcher.pinned_sets", vec!["tag=golden"])
        .set("workers.prefetcher.schedule", EACH_SECOND)
        .start()
        .await;
    let client = node.client();
    let golden = json!({"tags": ["golden"]});
    client.create_active(json!({}), "other").await;
    client.create_queued(golden.clone()).await;
    let leaves = client.create_active(golden.clone(), "leaves").await;
    let stays = client.create_active(golden.clone(), "stays").await;
    let by_hand = client.create_active(golden, "by hand").await;
    wait_for_cached(&node, &[(&leaves, true), (&stays, true), (&by_hand, true)]).await;
    let is_done = |status: &Value| status["report"]["healed"] == 3;
    let status = node.wait_for_worker("prefetcher", is_done).await;
    assert_eq!(
        (&status["done"]["bytes"], &status["report"]["backlog"]),
        (&json!(18), &json!(0))
    );

    pin(&node, &by_hand).await;
    for id in [&by_hand, &leaves] {
        client
            .delete(&format!("/v2/images/{id}/tags/golden"))
            .await
            .expect(204);
    }
    wait_for_cached(&node, &[(&leaves, false), (&stays, true), (&by_hand, true)]).await;

    node.stop().await;
    node.configure("workers.prefetcher.pinned_sets", Vec::<String>::new());
    node.restart().await;
    wait_for_cached(
        &node,
        &[(&leaves, false), (&stays, false), (&by_hand, true)],
    )
    .await;
}

#[tokio::test]
async fn cleaner_evicts_only_unread_unpinned_images() {
    let node = Setup::new()
        .set("workers.cleaner.schedule", EACH_SECOND)
        .set("workers.cleaner.max_idle", "1ms")
        .start()
        .await;
    let set = async |setting| {
        node.command_ok(&["worker", "set", "cleaner", setting])
            .await;
    };
    set("dry_run=true").await;
    let pinned = node.client().create_active(json!({}), "pinned").await;
    let unread = node.client().create_active(json!({}), "unread").await;
    pin(&node, &pinned).await;
    node.client().download(&unread).await.expect(200);
    let subject = format!("image {unread}");
    let would_drop = |status: &Value| status["report"]["findings"][0]["subject"] == subject;
    node.wait_for_worker("cleaner", would_drop).await;
    wait_for_cached(&node, &[(&pinned, true), (&unread, false)]).await;

    set("dry_run=").await;
    wait_for_cached(&node, &[(&pinned, true)]).await;
}

#[tokio::test]
async fn prefetcher_dry_run_only_reports() {
    let node = Setup::new()
        .set("workers.prefetcher.pinned_sets", vec!["tag=golden"])
        .set("workers.prefetcher.schedule", "@yearly")
        .set("cache.stats_save_interval", "1h")
        .start()
        .await;
    let order = async |args: &[&str]| {
        node.command_ok(&[&["worker"], args].concat()).await;
    };
    order(&["set", "prefetcher", "dry_run=true"]).await;
    let client = node.client();
    let golden = client
        .create_active(json!({"tags": ["golden"]}), "golden")
        .await;
    let queued = client.create_active(json!({}), "queued").await;
    let queue = client.call("PUT", &format!("/v2/cache/{queued}"));
    queue.send().await.expect(202);
    order(&["run", "prefetcher"]).await;
    let names_both = |status: &Value| {
        let findings = status["report"]["findings"].to_string();
        findings.contains(&golden) && findings.contains(&queued)
    };
    let status = node.wait_for_worker("prefetcher", names_both).await;
    assert_eq!(status["done"]["bytes"], 0);
    wait_for_cached(&node, &[]).await;

    order(&["set", "prefetcher", "dry_run="]).await;
    wait_for_cached(&node, &[(&golden, true), (&queued, false)]).await;
    node.wait_for_worker("prefetcher", |worker| {
        worker["report"]["findings"] == json!([])
    })
    .await;
}

#[tokio::test]
async fn invalid_schedule_settings_are_rejected() {
    for (key, value) in [
        ("workers.cleaner.schedule", toml::Value::from("nightly")),
        ("workers.prefetcher.window", "* * 31 2 *".into()),
        (
            "workers.prefetcher.pinned_sets",
            vec!["visibility=all of them"].into(),
        ),
    ] {
        let node = Setup::new().set(key, value).prepare();
        let output = node.command(&["check"]).await;
        let text = output.stdout + &output.stderr;
        assert!(output.code == Some(2) && text.contains(key), "{text}");
    }
}

#[tokio::test]
async fn tenants_tag_pins_an_image_only_if_the_set_asks_for_that() {
    let sets = vec!["tag=golden", "visibility=all&tag=anyone"];
    let node = Setup::trusted()
        .set("workers.prefetcher.pinned_sets", sets)
        .set("workers.prefetcher.schedule", EACH_SECOND)
        .start()
        .await;
    let tenant = node.client_of(&Persona::member("tenant"));
    tenant
        .create_active(json!({"tags": ["golden"]}), "tagged")
        .await;
    let invited = tenant
        .create_active(json!({"tags": ["anyone"]}), "invited")
        .await;
    let admin = node.client_of(&Persona::admin());
    let public = admin
        .create_active(
            json!({"tags": ["golden"], "visibility": "public"}),
            "public",
        )
        .await;

    wait_for_cached(&node, &[(&invited, true), (&public, true)]).await;
}
