//! Tests for `POST /v2/images/{id}/import`: validation, the import flow, multiple stores and copies.

use glimpse_tests::{
    Node, Persona, Setup, md5_hex, merge_json, random_bytes, samples, sha512_hex, wait_until,
};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn glance_direct_request() -> Value {
    json!({"method": {"name": "glance-direct"}})
}

#[tokio::test]
async fn lost_staged_file_fails_import() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_staged(random_bytes(1000, 1)).await;
    std::fs::remove_file(node.data_dir().join("staging").join(&id)).unwrap();
    client.import_staged(&id).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "failure");
    let is_warning = |line: &str| line.contains("WARN") && line.contains(&id);
    wait_until("a warning that names the image", async || {
        node.log().lines().any(is_warning)
    })
    .await;
}

#[tokio::test]
async fn import_activates_staged_data() {
    let node = Node::start().await;
    let client = node.client();
    let data = random_bytes(3 * MIB + 5, 1);
    let id = client.create_staged(data.clone()).await;
    let response = client.import_staged(&id).await.expect(202);
    assert_eq!(response.text(), "");
    client.wait_for_status(&id, "active").await;
    let image = client.record(&id).await;
    assert_eq!(image["size"], json!(data.len()));
    assert_eq!(image["virtual_size"], json!(data.len()));
    assert_eq!(image["checksum"], json!(md5_hex(&data)));
    assert_eq!(image["os_hash_value"], json!(sha512_hex(&data)));
    assert_eq!(image["stores"], "local");
    assert_eq!(image["os_glance_importing_to_stores"], "");
    assert_eq!(image["os_glance_failed_import"], "");
    for gone in ["os_glance_import_task", "os_glance_last_import_error"] {
        assert!(image.get(gone).is_none(), "{gone}");
    }
    assert_eq!(client.download(&id).await.expect(200).body, data);
    node.wait_for_staged_count(0).await;
    let task = client.wait_for_task(&id).await;
    assert_eq!(
        (&task["status"], &task["image_id"]),
        (&json!("success"), &json!(id))
    );
    client.import_staged(&id).await.expect(409);
    client.stage(&id, "x").await.expect(409);
}

#[tokio::test]
async fn one_import_fills_several_stores_with_equal_data() {
    for at_once in [1, 3] {
        let setup = Setup::new().add_file_store("b").add_file_store("c");
        let node = setup
            .set("import.max_parallel_stores", at_once)
            .start()
            .await;
        let client = node.client();
        let data = random_bytes(2 * MIB, 7);
        for (request, stores) in [
            (json!({"stores": ["b"]}), vec!["b"]),
            (json!({"stores": ["c", "b", "c"]}), vec!["b", "c"]),
            (json!({"all_stores": true}), vec!["b", "c", "local"]),
            (
                json!({"all_stores": true, "all_stores_must_succeed": false}),
                vec!["b", "c", "local"],
            ),
        ] {
            let id = client.create_staged(data.clone()).await;
            client
                .import(&id, merge_json(glance_direct_request(), request.clone()))
                .await
                .expect(202);
            let task = client.wait_for_task(&id).await;
            assert_eq!(task["status"], "success", "{request}: {task}");
            let image = client.show(&id).await.expect(200);
            let shown = image.field("stores");
            let mut shown: Vec<&str> = shown.split(',').collect();
            shown.sort_unstable();
            assert_eq!(shown, stores, "{request}");
            for store in stores {
                let file = match store {
                    "local" => node.store_dir().join(&id),
                    other => node.folder().join(other).join(&id),
                };
                assert_eq!(std::fs::read(file).unwrap(), data, "{request} {store}");
            }
        }
        node.wait_for_staged_count(0).await;
    }
}

#[tokio::test]
async fn invalid_import_requests_fail_in_validation_order() {
    let node = Setup::trusted().add_file_store("b").start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let queued = owner.create_queued(json!({})).await;
    let ready = owner.create_staged("data").await;
    let active = owner.create_active(json!({}), "data").await;
    let formless = owner
        .create(json!({"name": "x"}))
        .await
        .expect(201)
        .field("id");
    owner.stage(&formless, "data").await.expect(204);
    let all = json!({"all_stores": true, "stores": ["b"]});
    for (id, body, status) in [
        (&ready, json!([]), 400),
        (&ready, json!({}), 400),
        (&ready, json!({"method": "glance-direct"}), 400),
        (&ready, json!({"method": {}}), 400),
        (&ready, json!({"method": {"name": 7}}), 400),
        (&ready, json!({"method": {"name": "web-upload"}}), 400),
        (&ready, json!({"method": {"name": "glance-download"}}), 400),
        (
            &ready,
            merge_json(glance_direct_request(), json!({"all_stores": "true"})),
            400,
        ),
        (
            &ready,
            merge_json(
                glance_direct_request(),
                json!({"all_stores_must_succeed": 1}),
            ),
            400,
        ),
        (
            &ready,
            merge_json(glance_direct_request(), json!({"stores": "b"})),
            400,
        ),
        (
            &ready,
            merge_json(glance_direct_request(), json!({"stores": []})),
            400,
        ),
        (
            &ready,
            merge_json(glance_direct_request(), json!({"stores": [7]})),
            400,
        ),
        // The image's status is checked before the stores.
        (
            &queued,
            merge_json(glance_direct_request(), all.clone()),
            409,
        ),
        (
            &active,
            merge_json(glance_direct_request(), all.clone()),
            409,
        ),
        (&formless, glance_direct_request(), 409),
        (&ready, json!({"method": {"name": "copy-image"}}), 409),
        (&ready, merge_json(glance_direct_request(), all), 400),
        (
            &ready,
            merge_json(glance_direct_request(), json!({"stores": ["b", "nowhere"]})),
            409,
        ),
        // Policy is checked before the stores, and only admins may copy.
        (
            &active,
            json!({"method": {"name": "copy-image"}, "stores": ["nowhere"]}),
            403,
        ),
    ] {
        let response = owner.import(id, body.clone()).await;
        assert_eq!(response.status, status, "{body}: {}", response.text());
    }
    let named = owner.with_header("x-image-meta-store", "b");
    let both = merge_json(glance_direct_request(), json!({"stores": ["b"]}));
    named.import(&ready, both).await.expect(400);
    let all = merge_json(glance_direct_request(), json!({"all_stores": true}));
    named.import(&ready, all).await.expect(400);
    let unknown = owner.with_header("x-image-meta-store", "nowhere");
    unknown.import_staged(&ready).await.expect(409);
    node.client_of(&Persona::reader("alpha"))
        .import_staged(&ready)
        .await
        .expect(403);
    node.client_of(&Persona::member("beta"))
        .import_staged(&ready)
        .await
        .expect(404);
    owner
        .import(
            "11111111-2222-3333-4444-555555555555",
            glance_direct_request(),
        )
        .await
        .expect(404);
    assert_eq!(owner.tasks_of(&ready).await, Vec::<Value>::new());
    named
        .import(
            &ready,
            merge_json(glance_direct_request(), json!({"unknown": {"key": 1}})),
        )
        .await
        .expect(202);
    owner.wait_for_status(&ready, "active").await;
    assert_eq!(owner.show(&ready).await.field("stores"), "b");
}

#[tokio::test]
async fn format_mismatch_rolls_back_import() {
    let node = Setup::trusted().add_file_store("b").start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_queued(json!({"disk_format": "qcow2", "visibility": "community"}))
        .await;
    for evil in [samples::qcow2_with_backing_file(), vec![1; MIB]] {
        owner.stage(&id, evil).await.expect(204);
        let request = merge_json(glance_direct_request(), json!({"stores": ["b", "local"]}));
        owner.import(&id, request).await.expect(202);
        let task = owner.wait_for_task(&id).await;
        assert_eq!(task["status"], "failure");
        let image = owner.record(&id).await;
        assert_eq!(
            (&image["status"], &image["size"]),
            (&json!("queued"), &Value::Null)
        );
        assert_eq!(image["os_glance_failed_import"], "b");
        assert_eq!(image["os_glance_importing_to_stores"], "");
        assert_eq!(image["os_glance_last_import_error"], task["message"]);
        assert!(image.get("stores").is_none());
        // Other projects cannot see the import error.
        let other = node.client_of(&Persona::member("beta"));
        let seen = other.record(&id).await;
        assert!(seen.get("os_glance_last_import_error").is_none());
        node.wait_for_staged_count(0).await;
        node.wait_for_file_count(0).await;
        assert_eq!(node.files_in_store("b").len(), 0);
    }
    // Only the service may set this property.
    let set = owner
        .replace(&id, "os_glance_last_import_error", json!("x"))
        .await;
    set.expect(403);
    owner.stage(&id, samples::qcow2(1 << 30)).await.expect(204);
    owner.import_staged(&id).await.expect(202);
    owner.wait_for_status(&id, "active").await;
    let image = owner.record(&id).await;
    assert_eq!(image["virtual_size"], json!(1 << 30));
    assert!(image.get("os_glance_last_import_error").is_none());
}

#[tokio::test]
async fn best_effort_import_reports_failed_stores() {
    for (must_succeed, status, files) in [(false, "active", 1), (true, "queued", 0)] {
        let node = Setup::new().add_file_store("b").start().await;
        let client = node.client();
        let id = client.create_staged("data").await;
        // Make the store unavailable by moving its directory away.
        std::fs::rename(node.folder().join("b"), node.folder().join("away")).unwrap();
        let stores = json!({"stores": ["local", "b"], "all_stores_must_succeed": must_succeed});
        client
            .import(&id, merge_json(glance_direct_request(), stores))
            .await
            .expect(202);
        wait_until("the failure of a store", async || {
            let image = client.record(&id).await;
            image["os_glance_failed_import"] == "b"
        })
        .await;
        // Bring the store back. The rollback waits for it, because it may hold part of the data.
        std::fs::rename(node.folder().join("away"), node.folder().join("b")).unwrap();
        client.wait_for_task(&id).await;
        let image = client.record(&id).await;
        assert_eq!(image["status"], status);
        node.wait_for_file_count(files).await;
        assert_eq!(node.files_in_store("b").len(), 0);
        node.wait_for_staged_count(0).await;
    }
}

#[tokio::test]
async fn copy_adds_stores_to_active_image() {
    let node = Setup::trusted()
        .add_file_store("b")
        .add_file_store("c")
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    let (id, data) = owner.create_random(MIB + 1, 3).await;
    let before = owner.record(&id).await;
    let copy = json!({"method": {"name": "copy-image"}});
    let to = |stores: Value| merge_json(copy.clone(), stores);
    owner
        .import(&id, to(json!({"stores": ["b"]})))
        .await
        .expect(403);
    // The default store already has the image.
    admin.import(&id, copy.clone()).await.expect(400);
    admin
        .import(&id, to(json!({"stores": ["b", "local"]})))
        .await
        .expect(400);
    admin
        .import(&id, to(json!({"stores": ["b"]})))
        .await
        .expect(202);
    assert_eq!(admin.wait_for_task(&id).await["status"], "success");
    let image = owner.record(&id).await;
    assert_eq!(image["stores"], "local,b");
    for same in [
        "checksum",
        "os_hash_value",
        "size",
        "status",
        "virtual_size",
    ] {
        assert_eq!(image[same], before[same], "{same}");
    }
    assert_eq!(
        std::fs::read(node.folder().join("b").join(&id)).unwrap(),
        data
    );
    admin
        .import(&id, to(json!({"all_stores": true})))
        .await
        .expect(202);
    assert_eq!(admin.wait_for_task(&id).await["status"], "success");
    assert_eq!(owner.show(&id).await.field("stores"), "local,b,c");
    // Every store already has the image, so no task is created.
    admin
        .import(&id, to(json!({"all_stores": true})))
        .await
        .expect(202);
    assert_eq!(admin.tasks_of(&id).await.len(), 2);
    owner.remove(&id).await.expect(204);
    wait_until("empty stores", async || {
        let files = node.files_in_store("b").len()
            + node.files_in_store("c").len()
            + node.stored_files().len();
        files == 0
    })
    .await;
}

#[tokio::test]
async fn copying_corrupt_data_leaves_image_unchanged() {
    let node = Setup::new().add_file_store("b").start().await;
    let client = node.client();
    let id = client.create_active(json!({}), random_bytes(MIB, 3)).await;
    std::fs::write(node.store_dir().join(&id), random_bytes(MIB, 4)).unwrap();
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
    client.import(&id, copy).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "failure");
    let image = client.record(&id).await;
    assert_eq!(
        (&image["status"], &image["stores"]),
        (&json!("active"), &json!("local"))
    );
    assert_eq!(image["os_glance_failed_import"], "b");
    assert_eq!(node.files_in_store("b").len(), 0);
}

#[tokio::test]
async fn import_reserves_quota_for_every_store() {
    let node = Setup::trusted()
        .add_file_store("b")
        .set("limits.user_storage_quota", "5MiB")
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_staged(random_bytes(3 * MIB, 1)).await;
    let both = merge_json(glance_direct_request(), json!({"all_stores": true}));
    owner.import(&id, both).await.expect(413);
    assert_eq!(owner.show(&id).await.field("status"), "uploading");
    owner.import_staged(&id).await.expect(202);
    owner.wait_for_status(&id, "active").await;
    let more = owner.create_queued(json!({})).await;
    owner
        .stage(&more, random_bytes(3 * MIB, 1))
        .await
        .expect(413);
}

#[tokio::test]
async fn ossa_2015_004_deleted_import_leaves_nothing() {
    let node = Setup::new().add_file_store("b").start().await;
    let client = node.client();
    for delay in [0, 1, 3, 10, 30, 100] {
        let id = client.create_staged(random_bytes(4 * MIB, delay)).await;
        client
            .import(
                &id,
                merge_json(glance_direct_request(), json!({"all_stores": true})),
            )
            .await
            .expect(202);
        tokio::time::sleep(std::time::Duration::from_millis(delay)).await;
        client.remove(&id).await.expect(204);
        client.show(&id).await.expect(404);
        wait_until("nothing left", async || {
            let files = node.staged_files().len() + node.stored_files().len();
            files + node.files_in_store("b").len() == 0
        })
        .await;
        let open = ["pending", "processing"];
        wait_until("the end of the task", async || {
            let tasks = client.get_json("/v2/tasks").await;
            let tasks = tasks["tasks"].as_array().unwrap().clone();
            let open = tasks
                .iter()
                .any(|task| open.contains(&task["status"].as_str().unwrap()));
            !open
        })
        .await;
    }
}

#[tokio::test]
async fn import_rollback_resumes_after_restart() {
    let mut node = Setup::new()
        .add_file_store("b")
        .set("import.concurrent_jobs", 1)
        .start()
        .await;
    let client = node.client();
    let id = client.create_staged("data").await;
    let (here, away) = (node.folder().join("b"), node.folder().join("away"));
    std::fs::rename(&here, &away).unwrap();
    let stores = json!({"stores": ["local", "b"]});
    client
        .import(&id, merge_json(glance_direct_request(), stores))
        .await
        .expect(202);
    wait_until("the failure of a store", async || {
        let image = client.record(&id).await;
        image["os_glance_failed_import"] == "b"
    })
    .await;
    let other = client.create_staged("other").await;
    client.import_staged(&other).await.expect(202);
    client.wait_for_status(&other, "active").await;
    // The import is waiting for the store and keeps the image locked.
    assert_eq!(client.show(&id).await.field("status"), "importing");
    client.import_staged(&id).await.expect(409);
    node.kill();
    std::fs::rename(&away, &here).unwrap();
    node.restart().await;
    let client = node.client();
    assert_eq!(client.wait_for_task(&id).await["status"], "failure");
    let image = client.record(&id).await;
    assert_eq!(
        (&image["status"], image.get("stores")),
        (&json!("queued"), None)
    );
    node.wait_for_file_count(1).await;
    node.wait_for_staged_count(0).await;
}
