//! Tests for `glimpse doctor`.

use glimpse_tests::{Node, Setup, wait_until};
use serde_json::{Value, json};

async fn run_doctor(node: &Node) -> (Option<i32>, Value) {
    let output = node.command(&["doctor", "-o", "json"]).await;
    (output.code, serde_json::from_str(&output.stdout).unwrap())
}

#[tokio::test]
async fn doctor_passes_only_while_node_is_running() {
    let mut node = Node::start().await;
    node.client().create_active(json!({}), "data").await;
    let (code, reported) = run_doctor(&node).await;
    assert_eq!(
        (code, &reported["well"]),
        (Some(0), &json!(true)),
        "{reported}"
    );
    assert_ne!(
        reported["checks"]["configuration"]["found"], 0,
        "{reported}"
    );

    let wrong = node.command(&["doctor", "teeth"]).await;
    assert!(
        wrong.code == Some(2) && wrong.stderr.contains("workers"),
        "{}",
        wrong.stderr
    );
    let page = node.admin().with_header("origin", "https://example.org");
    page.call("POST", "/doctor/node").send().await.expect(403);
    node.kill();
    assert_eq!(node.command(&["doctor"]).await.code, Some(1));
}

#[tokio::test]
async fn doctor_reports_stuck_work_with_remedy() {
    let node = Setup::new().set("cache.prefetch_attempts", 1).start().await;
    let id = node.client().create_active(json!({}), "data").await;
    std::fs::remove_file(&node.stored_files()[0]).unwrap();
    let pin = node.client().call("PUT", &format!("/v2/cache/pins/{id}"));
    pin.send().await.expect(202);
    node.command(&["worker", "pause", "importer"]).await;
    node.command(&["worker", "set", "cleaner", "dry_run=true"])
        .await;
    wait_until("the fetch is given up", async || {
        run_doctor(&node).await.1["checks"]["cache"]["found"] == 1
    })
    .await;
    let output = node.command(&["doctor", "workers", "cache"]).await;
    assert_eq!(output.code, Some(1));
    for expected_text in [
        "workers: 2 problems",
        "glimpse worker resume importer",
        "glimpse worker set cleaner dry_run=",
        &format!("image {id} (\"image\")  was not fetched"),
    ] {
        assert!(
            output.stdout.contains(expected_text),
            "{expected_text}: {}",
            output.stdout
        );
    }
    assert!(
        !output.stdout.contains("configuration"),
        "{}",
        output.stdout
    );
}

#[tokio::test]
async fn doctor_fails_until_corrupt_copy_is_repaired() {
    let node = Setup::new()
        .set("workers.store_auditor.recheck_delay", "50ms")
        .set("workers.store_auditor.checkpoint_interval", "100ms")
        .start()
        .await;
    let id = node.client().create_active(json!({}), "data").await;
    // Pause the replicator, which could otherwise repair the copy from the cache.
    node.command(&["worker", "pause", "replicator"]).await;
    let file = &node.stored_files()[0];
    for (data, code) in [("date", 1), ("data", 0)] {
        std::fs::write(file, data).unwrap();
        node.audit().await;
        let output = node.command(&["doctor", "audit"]).await;
        let seen = (output.code, output.stdout.contains(&id));
        assert_eq!(seen, (Some(code), code == 1), "{}", output.stdout);
    }
}

#[tokio::test]
async fn doctor_reports_failing_store_or_worker() {
    let away = toml::toml! {
        name = "bucket"
        type = "s3"
        retries = 0
        s3 = { endpoint = "http://127.0.0.1:1", bucket = "b", access_key = "a", secret_key = "s" }
    };
    let setup = Setup::new()
        .with_store(away)
        .set("cache.prefetch_attempts", 1000);
    let node = setup.start().await;
    let id = node.client().create_active(json!({}), "data").await;
    std::fs::remove_file(&node.stored_files()[0]).unwrap();
    let queue = node.client().call("PUT", &format!("/v2/cache/{id}"));
    queue.send().await.expect(202);
    wait_until("both are told", async || {
        let output = node.command(&["doctor", "node", "workers"]).await;
        let expected_text = [
            "node: 1 problem",
            "store \"bucket\"",
            "worker prefetcher",
            "times in a row",
        ];
        expected_text
            .iter()
            .all(|expected_text| output.stdout.contains(expected_text))
    })
    .await;
    for check in ["objects", "orphans"] {
        let output = node.command(&["doctor", check]).await;
        output.assert_stdout(1, "store bucket  was not checked");
    }
}

#[tokio::test]
async fn doctor_warns_when_background_checks_lack_results() {
    let node = Node::start().await;
    for worker in ["store-auditor", "updater"] {
        node.command_ok(&["worker", "pause", worker]).await;
    }
    for check in ["snapshots", "audit", "upkeep"] {
        let output = node.command(&["doctor", check]).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(
            output.stdout.starts_with(&format!("{check}: 1 warning")),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn doctor_names_images_and_gives_remedy_once() {
    let node = Node::start().await;
    node.command_ok(&["worker", "pause", "replicator"]).await;
    let mut subjects = Vec::new();
    for name in ["first", "second"] {
        let id = node
            .client()
            .create_active(json!({"name": name}), "data")
            .await;
        std::fs::remove_file(node.store_dir().join(&id)).unwrap();
        subjects.push(format!("image {id} ({name:?}) in store"));
    }
    let text = node.command(&["doctor", "objects"]).await.stdout;
    assert!(
        subjects.iter().all(|subject| text.contains(subject)),
        "{text}"
    );
    assert_eq!(text.matches("rebuilds the copy").count(), 1, "{text}");
    let report = node
        .admin()
        .call("POST", "/doctor/objects")
        .send()
        .await
        .json();
    let subject = report["findings"][0]["subject"].as_str().unwrap();
    assert!(!subject.contains('"'), "{subject}");
}

#[tokio::test]
async fn status_reports_outdated_counts_as_unknown() {
    let node = Node::start().await;
    node.command_ok(&["worker", "pause", "replicator"]).await;
    let text = node.command_ok(&["status"]).await;
    let line = text.lines().find(|line| line.starts_with("lost images"));
    assert!(line.is_some_and(|line| line.contains("unknown")), "{text}");
}

#[tokio::test]
async fn doctor_warns_of_incomplete_snapshots_until_they_are_handled() {
    let node = Node::start().await;
    let client = node.client();
    for (attributes, size) in [
        (json!({"min_disk": 10}), 1 << 20),
        (json!({}), 1000),
        (json!({"visibility": "public"}), 1 << 20),
        (
            json!({"owner_specified.openstack.object": "images/image"}),
            1 << 20,
        ),
        (json!({"block_device_mapping": "[]"}), 0),
        (json!({"disk_format": "ami"}), 0),
        (
            json!({"signature_verified": "False", "container_format": "compressed"}),
            512,
        ),
    ] {
        client.create_active(attributes, vec![0_u8; size]).await;
    }
    client
        .create_queued(json!({"instance_uuid": "a-server", "min_disk": 1}))
        .await;
    assert!(
        node.command_ok(&["doctor", "sizes"])
            .await
            .starts_with("sizes: OK")
    );

    let mut damaged = Vec::new();
    for (attributes, size, reason) in [
        (
            json!({"owner_specified.openstack.object": "images/base"}),
            1 << 20,
            "if it was made from a volume",
        ),
        (json!({}), 0, "is empty"),
        (
            json!({"instance_uuid": "a-server", "min_disk": 1}),
            1 << 20,
            "less than its min_disk of 1 GiB",
        ),
        (
            json!({"signature_verified": "False"}),
            1 << 20,
            "not a whole number of GiB",
        ),
    ] {
        damaged.push((
            client.create_active(attributes, vec![0_u8; size]).await,
            reason,
        ));
    }

    // The weakest doubt is listed last, although its image is the oldest.
    damaged.rotate_left(1);
    let report = node.command_ok(&["doctor", "sizes"]).await;
    assert!(report.starts_with("sizes: 4 warnings"), "{report}");
    for (line, (id, reason)) in report.lines().skip(1).zip(&damaged) {
        assert!(
            line.contains(id.as_str()) && line.contains(*reason),
            "{report}"
        );
    }

    // A routine run of all checks leaves it out, because it also fits ordinary images.
    let routine = node.command(&["doctor"]).await.stdout;
    assert!(routine.contains("sizes: 3 warnings"), "{routine}");
    assert!(!routine.contains(damaged[3].0.as_str()), "{routine}");

    let steps = [
        ("PUT", "/tags/size-verified"),
        ("PUT", "/tags/size-verified"),
        ("POST", "/actions/deactivate"),
        ("DELETE", ""),
    ];
    for ((id, _), (method, path)) in damaged.iter().zip(steps) {
        let path = format!("/v2/images/{id}{path}");
        client.call(method, &path).send().await.expect(204);
    }
    assert!(
        node.command_ok(&["doctor", "sizes"])
            .await
            .starts_with("sizes: OK")
    );
}
