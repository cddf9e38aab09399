//! Tests that an import verifies each digest in its request, wherever it stands, and refuses a malformed one.

use glimpse_tests::{
    Client, Node, Setup, WebPage, WebServer, eventually, md5_hex, merge_json, random_bytes,
    sha256_hex, sha512_hex,
};
use serde_json::{Value, json};

const VERIFIED: &str = "os_glance_verified_checksum";

/// Starts a node that has a second store and may fetch from loopback.
async fn start_node() -> Node {
    Setup::new()
        .add_file_store("b")
        .allowing_loopback()
        .start()
        .await
}

/// Returns the ways in which a client may give the digest of `data`.
fn digest_keys(data: &[u8]) -> Vec<Value> {
    let (md5, sha256, sha512) = (md5_hex(data), sha256_hex(data), sha512_hex(data));
    vec![
        json!({"checksum": md5}),
        json!({"digest": format!("sha256:{sha256}")}),
        json!({"hash": sha512.to_uppercase()}),
        json!({"md5": md5}),
        json!({"sha256": sha256}),
        json!({"sha512": sha512}),
        json!({"os_hash_algo": "sha256", "os_hash_value": sha256}),
        json!({"validation_data": {"os_hash_algo": "sha512", "os_hash_value": sha512}}),
    ]
}

/// Imports `data` into store `b` with the method that `request` names. Returns the task and the image.
async fn import(client: &Client, data: &[u8], request: Value) -> (Value, Value) {
    let id = client.create_queued(json!({})).await;
    if request["method"]["name"] == "glance-direct" {
        client.stage(&id, data.to_vec()).await.expect(204);
    } else if request["method"]["name"] == "copy-image" {
        client.upload(&id, data.to_vec()).await.expect(204);
    }
    let request = merge_json(request, json!({"stores": ["b"]}));
    client.import(&id, request).await.expect(202);
    let task = client.wait_for_task(&id).await;
    (task, client.show(&id).await.json())
}

fn assert_imported((task, image): &(Value, Value)) {
    assert_eq!(task["status"], "success", "{task}");
    let stores = image["stores"].as_str().unwrap();
    assert!(stores.split(',').any(|store| store == "b"), "{image}");
}

fn assert_mismatch((task, image): &(Value, Value)) {
    assert_eq!(task["status"], "failure", "{task}");
    let message = task["message"].as_str().unwrap();
    assert!(message.contains("does not match"), "{task}");
    let stores = image["stores"].as_str().unwrap_or_default();
    assert!(stores.split(',').all(|store| store != "b"), "{image}");
    assert_eq!(image.get(VERIFIED), None);
}

fn methods(web: &WebServer) -> [Value; 3] {
    [
        json!({"name": "glance-direct"}),
        json!({"name": "web-download", "uri": web.url()}),
        json!({"name": "copy-image"}),
    ]
}

#[tokio::test]
async fn import_verifies_a_digest_beside_the_method_or_inside_it() {
    let node = start_node().await;
    let client = node.client();
    let data = random_bytes(70_000, 1);
    let web = WebServer::serve(WebPage::new(data.clone())).await;
    for method in methods(&web) {
        for (right, wrong) in digest_keys(&data).iter().zip(&digest_keys(b"other")) {
            let beside = |keys: &Value| merge_json(json!({"method": method}), keys.clone());
            let inside = |keys: &Value| json!({"method": merge_json(method.clone(), keys.clone())});
            for request in [beside(right), inside(right)] {
                let result = import(&client, &data, request).await;
                assert_imported(&result);
                // A copy changes no property.
                let is_copy = method["name"] == "copy-image";
                assert_eq!(result.1[VERIFIED].is_string(), !is_copy, "{right}");
            }
            for request in [beside(wrong), inside(wrong)] {
                assert_mismatch(&import(&client, &data, request).await);
            }
        }
    }
}

#[tokio::test]
async fn import_verifies_each_of_several_digests() {
    let node = start_node().await;
    let client = node.client();
    let data = random_bytes(70_000, 1);
    let web = WebServer::serve(WebPage::new(data.clone())).await;
    let right =
        json!({"md5": md5_hex(&data), "sha256": sha256_hex(&data), "sha512": sha512_hex(&data)});
    for method in methods(&web) {
        let request = merge_json(json!({"method": method}), right.clone());
        assert_imported(&import(&client, &data, request.clone()).await);
        for wrong in digest_keys(b"other") {
            assert_mismatch(
                &import(&client, &data, merge_json(request.clone(), wrong.clone())).await,
            );
        }
    }
}

#[tokio::test]
async fn malformed_digest_is_refused_wherever_it_stands() {
    let node = start_node().await;
    let client = node.client();
    let web = WebServer::serve(WebPage::new("data")).await;
    let id = client.create_queued(json!({})).await;
    let sha256 = sha256_hex(b"data");
    let method = json!({"name": "web-download", "uri": web.url()});
    let input =
        json!({"import_from": web.url(), "import_from_format": "raw", "image_properties": {}});
    for keys in [
        json!({"sha256": &sha256[1..]}),
        json!({"sha256": format!("{sha256}  disk.raw")}),
        json!({"md5": ""}),
        json!({"checksum": true}),
        json!({"hash": [sha256]}),
        json!({"digest": {"algorithm": "sha256", "value": sha256}}),
        json!({"os_hash_algo": "sm3", "os_hash_value": sha256}),
        json!({"validation_data": {"os_hash_algo": "sha512", "os_hash_value": sha256}}),
        json!({"sha256": sha256, "md5": "unknown"}),
    ] {
        let beside = merge_json(json!({"method": method}), keys.clone());
        let inside = json!({"method": merge_json(method.clone(), keys.clone())});
        for request in [beside, inside] {
            client.import(&id, request).await.expect(400);
        }
        let task = json!({"type": "import", "input": merge_json(input.clone(), keys.clone())});
        client.post("/v2/tasks", task).await.expect(400);
    }
    assert_eq!(client.show(&id).await.json()["status"], "queued");
    assert_eq!(client.list_all("").await, [id]);
}

#[tokio::test]
async fn import_ignores_unknown_keys_and_absent_digests() {
    let node = start_node().await;
    let keys = json!({"note": md5_hex(b"other"), "sha256": null, "validation_data": {}});
    let request = merge_json(json!({"method": {"name": "glance-direct"}}), keys.clone());
    let result = import(&node.client(), b"data", request).await;
    assert_imported(&result);
    assert_eq!(result.0["input"].get("checksums"), None);
    assert_eq!(result.1.get(VERIFIED), None);
}

#[tokio::test]
async fn task_keeps_all_digests_and_records_the_longest() {
    let node = start_node().await;
    let web = WebServer::serve(WebPage::new("data")).await;
    let (md5, sha256) = (md5_hex(b"data"), sha256_hex(b"data"));
    let request =
        json!({"method": {"name": "web-download", "uri": web.url()}, "md5": md5, "sha256": sha256});
    let (task, image) = import(&node.client(), b"data", request).await;
    assert_eq!(
        task["input"]["checksums"],
        json!([format!("sha256:{sha256}"), format!("md5:{md5}")])
    );
    assert_eq!(image[VERIFIED], sha256);
}

#[tokio::test]
async fn import_task_verifies_a_digest_in_its_input() {
    let node = start_node().await;
    let client = node.client();
    let web = WebServer::serve(WebPage::new("data")).await;
    for (md5, status) in [
        (md5_hex(b"data"), "success"),
        (md5_hex(b"other"), "failure"),
    ] {
        let body = json!({"type": "import", "input": {
            "import_from": web.url(), "import_from_format": "raw", "image_properties": {}, "md5": md5,
        }});
        let created = client.post("/v2/tasks", body).await.expect(201).json();
        let path = format!("/v2/tasks/{}", created["id"].as_str().unwrap());
        let task = eventually("the task ends", async || {
            let task = client.get(&path).await.json();
            (task["status"] == "success" || task["status"] == "failure").then_some(task)
        })
        .await;
        assert_eq!(task["status"], status, "{task}");
    }
}
