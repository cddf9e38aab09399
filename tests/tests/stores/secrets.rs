//! Tests that a store's keys and tokens never leave the node, whether operations succeed or fail.

use glimpse_tests::Fault;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::{
    backend::{TestBackend, run_tool},
    helpers::{
        add_location, import, import_to_all_stores, post_location, restart_with_cold_cache, setup,
        small_data, uploading_to, wait_for_store_state,
    },
};

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_secrets_never_appear_in_output() {
    let mut backends = TestBackend::create_all()
        .await
        .map(|backend| backend.with_setting("probe_interval", "300ms"));
    let ceph_conf = NamedTempFile::new().unwrap();
    let usual = std::fs::read_to_string(backends[0].key("ceph_conf")).unwrap();
    std::fs::write(&ceph_conf, &usual).unwrap();
    backends[0].set_key("ceph_conf", ceph_conf.path().to_str().unwrap());
    let [rbd, s3, swift] = &backends;
    let setup = setup(&backends).set("api.show_image_direct_url", true);
    let mut node = setup.set("log.level", "trace").start().await;
    let client = node.client();
    let mut answers = Vec::new();
    import_to_all_stores(&client, &small_data()).await;
    let in_rbd = uploading_to(&client, "rbd")
        .create_active(json!({}), small_data())
        .await;

    // Legacy location URLs contain credentials. Add them with both `PATCH` and `POST`, for existing and missing
    // objects.
    let mut located = vec![in_rbd];
    for (backend, is_there) in [(s3, true), (s3, false), (swift, true), (swift, false)] {
        let patched = client.create_queued(json!({})).await;
        let posted = client.create_queued(json!({})).await;
        if is_there {
            backend.put(&patched, &small_data()).await;
            backend.put(&posted, &small_data()).await;
            located.push(posted.clone());
        }
        let response = add_location(
            &client,
            &patched,
            backend.kind,
            &backend.url(&patched).await,
        )
        .await;
        answers.push(response.expect(if is_there { 200 } else { 400 }));
        post_location(&client, &posted, &backend.url(&posted).await)
            .await
            .expect(202);
        let task = client.wait_for_task(&posted).await;
        assert_eq!(task["status"] == "success", is_there, "{task}");
    }

    let wrong_cephx = run_tool("ceph-authtool --gen-print-key").await;
    std::fs::write(&ceph_conf, format!("{usual}key = {wrong_cephx}\n")).unwrap();
    let client = restart_with_cold_cache(&mut node).await;
    s3.proxy().fail_after(Fault::Cut, 0);
    swift.proxy().fail_after(Fault::Cut, 0);
    for (backend, id) in backends.iter().zip(&located) {
        wait_for_store_state(&node, backend.kind, false).await;
        answers.push(client.download(id).await.expect(503));
        let (client, id) = (
            uploading_to(&client, backend.kind),
            client.create_queued(json!({})).await,
        );
        answers.push(client.upload(&id, "data").await.expect(503));
    }
    assert_eq!(
        import(&client, &small_data(), true).await.1["status"],
        "failure"
    );

    let ids = client.list_all("").await;
    let tasks = ids.iter().map(|id| format!("images/{id}/tasks"));
    for path in tasks.chain(["images", "info/stores/detail"].map(str::to_owned)) {
        answers.push(client.get(&format!("/v2/{path}")).await.expect(200));
    }
    for path in ["/metrics", "/ready", "/status"] {
        answers.push(node.admin().get(path).await.expect(200));
    }
    let mut reported = Vec::from_iter(
        answers
            .iter()
            .map(|one| format!("{:?}\n{}", one.headers, one.text())),
    );
    node.stop().await;
    reported.push(node.log());

    let cephx = run_tool(&format!("ceph auth get-key client.{}", rbd.key("user"))).await;
    // `AUTH_tk` is the prefix of Swift's tokens.
    for secret in [
        cephx.as_str(),
        wrong_cephx.as_str(),
        s3.key("secret_key"),
        swift.key("key"),
        "AUTH_tk",
    ] {
        let mut lines = reported.iter().flat_map(|text| text.lines());
        assert_eq!(lines.find(|line| line.contains(secret)), None);
    }
}
