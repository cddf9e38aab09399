//! Tests for signed images, and for encryption keys that are deleted with their image.
//!
//! The mock key manager here is a small TCP server that sends whatever a test chooses. `tests/keystone.rs` uses a real
//! one.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use futures_util::future::join_all;
use glimpse_tests::{
    Client, MockReply, MockRequest, Node, Persona, Setup, WebPage, WebServer, assert_contains,
    merge_json, serve_mock,
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};
use uuid::Uuid;

/// The token that the mock key manager accepts.
const TOKEN: &str = "a-token-of-somebody";

/// The status and body of a mock response, or `None` to never respond.
type MockResponse = Option<(u16, Vec<u8>)>;

/// A mock key manager that serves secrets by ID and records the requests it receives.
struct MockKeyManager {
    port: u16,
    secrets: Arc<Mutex<HashMap<String, MockResponse>>>,
    asked: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl MockKeyManager {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let secrets = Arc::<Mutex<HashMap<String, MockResponse>>>::default();
        let asked = Arc::<Mutex<Vec<String>>>::default();
        let known = Arc::clone(&secrets);
        let log = Arc::clone(&asked);
        let task = serve_mock(listener, move |request| {
            respond(request, Arc::clone(&known), Arc::clone(&log))
        });
        Self {
            port,
            secrets,
            asked,
            task,
        }
    }

    fn setup(&self) -> Setup {
        Setup::new()
            .set(
                "key_manager.endpoint",
                format!("http://127.0.0.1:{}", self.port),
            )
            .set("key_manager.timeout", "2s")
            .set("key_manager.http_request_max_retries", 0)
    }

    /// Registers the response for a new secret and returns the secret's ID.
    fn add_secret(&self, output: MockResponse) -> String {
        let id = Uuid::new_v4().to_string();
        self.secrets.lock().unwrap().insert(id.clone(), output);
        id
    }

    fn add_certificate(&self, vector: &Value) -> String {
        let pem = vector["certificate"].as_str().unwrap();
        self.add_secret(Some((200, pem.as_bytes().to_vec())))
    }

    /// Returns the method and path of every request received.
    fn requests(&self) -> Vec<String> {
        self.asked.lock().unwrap().clone()
    }

    /// Returns the IDs of the secrets for which a `DELETE` was received.
    fn deleted_secrets(&self) -> Vec<String> {
        let id = |call: &String| Some(call.strip_prefix("DELETE /v1/secrets/")?.to_owned());
        self.requests().iter().filter_map(id).collect()
    }
}

impl Drop for MockKeyManager {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn respond(
    request: MockRequest,
    secrets: Arc<Mutex<HashMap<String, MockResponse>>>,
    asked: Arc<Mutex<Vec<String>>>,
) -> MockReply {
    let head = &request.head;
    let call = format!("{} {}", request.method, request.path);
    let known = {
        // A sub-resource gets the same response as its secret, unless it has its own entry.
        let path = call.splitn(4, '/').nth(3).unwrap_or_default();
        let secrets = secrets.lock().unwrap();
        let id = path.split('/').next().unwrap();
        secrets.get(path).or(secrets.get(id)).cloned()
    };
    asked.lock().unwrap().push(call);
    let (status, body) = if head.contains(&format!("x-auth-token: {TOKEN}\r\n")) {
        match known {
            // A secret that can be deleted also has metadata.
            Some(Some((204, _))) if head.starts_with("GET") => (200, b"{}".to_vec()),
            Some(Some(message)) => message,
            Some(None) => return std::future::pending().await,
            None => (404, Vec::new()),
        }
    } else {
        (401, Vec::new())
    };
    (status, String::new(), body)
}

fn signature_vectors() -> Value {
    serde_json::from_str(include_str!("../../../signatures/vectors.json")).unwrap()
}

fn client_with_token(node: &Node) -> Client {
    node.client().with_header("x-auth-token", TOKEN)
}

/// Returns the properties that make `key` be deleted along with the image.
fn encryption_properties(key: &str) -> Value {
    json!({
        "cinder_encryption_key_id": key,
        "cinder_encryption_key_deletion_policy": "on_image_deletion",
    })
}

/// Returns the image properties for a signature from the test vectors.
fn signature_properties(vector: &Value, method: &str, certificate: &str) -> Value {
    json!({
        "img_signature": vector["signatures"][method],
        "img_signature_hash_method": method,
        "img_signature_key_type": vector["key_type"],
        "img_signature_certificate_uuid": certificate,
    })
}

/// Returns the properties for an elliptic-curve signature, with some values overridden.
fn overridden_properties(certificate: &str, changes: &[(&str, &str)]) -> Value {
    let vectors = signature_vectors();
    let mut properties = signature_properties(&vectors["good"][4], "SHA-256", certificate);
    for (name, value) in changes {
        properties[format!("img_signature{name}")] = json!(value);
    }
    properties
}

fn signed_data() -> String {
    signature_vectors()["data"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn signed_image_accepts_only_signed_data() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    let vectors = signature_vectors();
    let mut images = 0;
    for vector in vectors["good"].as_array().unwrap() {
        let certificate = manager.add_certificate(vector);
        for method in vector["signatures"].as_object().unwrap().keys() {
            let id = client
                .create_queued(signature_properties(vector, method, &certificate))
                .await;
            let refused = client.upload(&id, "other data").await.expect(400);
            assert_contains(&refused.text(), "Signature verification failed");
            let image = client.record(&id).await;
            assert_eq!(
                (&image["status"], &image["size"]),
                (&json!("queued"), &Value::Null)
            );
            node.wait_for_file_count(images).await;
            client.upload(&id, signed_data()).await.expect(204);
            client.wait_for_status(&id, "active").await;
            images += 1;
        }
    }
    assert_eq!(images, 18);
    assert!(!node.complete_log().await.contains(TOKEN));
}

#[tokio::test]
async fn replication_target_verifies_signature_with_own_token() {
    let manager = MockKeyManager::start().await;
    let (source, target) = tokio::join!(manager.setup().start(), manager.setup().start());
    let signed = overridden_properties(
        &manager.add_certificate(&signature_vectors()["good"][4]),
        &[],
    );
    let id = client_with_token(&source)
        .create_active(signed, signed_data())
        .await;
    let [from, to] = [&source, &target].map(Node::url);
    let clouds = json!({"clouds": {"there": {"token": TOKEN, "endpoint": to}}});
    std::fs::write(source.folder().join("clouds.yaml"), clouds.to_string()).unwrap();
    for (to, code, status) in [(to.as_str(), 1, "queued"), ("there", 0, "active")] {
        let args = ["replicate", "livecopy", &from, to, "--retry-for", "0"];
        let output = glimpse_tests::glimpse(source.folder(), &args, &[]).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        target.client().wait_for_status(&id, status).await;
    }
}

#[tokio::test]
async fn failed_signature_releases_quota() {
    let manager = MockKeyManager::start().await;
    let size = i64::try_from(signed_data().len()).unwrap();
    let node = manager
        .setup()
        .set("limits.user_storage_quota", format!("{size}B"))
        .start()
        .await;
    let client = client_with_token(&node);
    let certificate = manager.add_certificate(&signature_vectors()["good"][4]);
    let id = client
        .create_queued(overridden_properties(&certificate, &[]))
        .await;
    for _ in 0..3 {
        let wrong = "x".repeat(signed_data().len());
        client.upload(&id, wrong).await.expect(400);
    }
    client.upload(&id, signed_data()).await.expect(204);
}

#[tokio::test]
async fn incomplete_signature_properties_skip_verification() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    let all = overridden_properties(&Uuid::new_v4().to_string(), &[]);
    for left_out in all.as_object().unwrap().keys() {
        let mut properties = all.clone();
        properties.as_object_mut().unwrap().remove(left_out);
        client.create_active(properties, "any data").await;
    }
    assert_eq!(manager.requests(), [""; 0]);
}

#[tokio::test]
async fn ossn_0061_md5_signatures_are_rejected() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    let id = manager.add_certificate(&signature_vectors()["good"][4]);
    for (changes, named) in [
        (("_hash_method", "MD5"), "img_signature_hash_method"),
        (("_hash_method", "SHA-1"), "img_signature_hash_method"),
        (("_hash_method", "sha-256"), "img_signature_hash_method"),
        (("_key_type", "RSA"), "img_signature_key_type"),
        (("_key_type", "ECC_SECT571R1"), "ECC_SECT571R1"),
        (("", "no%base64"), "img_signature"),
        (("", ""), "img_signature"),
        (("_certificate_uuid", "x"), "img_signature_certificate_uuid"),
        (
            ("_certificate_uuid", "../x"),
            "img_signature_certificate_uuid",
        ),
    ] {
        let image = client
            .create_queued(overridden_properties(&id, &[changes]))
            .await;
        let refused = client
            .upload(&image, signed_data())
            .await
            .expect(400)
            .text();
        assert!(refused.contains(named), "{changes:?}: {refused}");
        client.wait_for_status(&image, "queued").await;
    }
    assert_eq!(manager.requests(), [""; 0]);
    node.wait_for_file_count(0).await;
}

#[tokio::test]
async fn unusable_certificate_returns_400() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let vectors = signature_vectors();
    let refusal = async |client: Client, properties: Value| {
        let image = client.create_queued(properties).await;
        let refused = client
            .upload(&image, signed_data())
            .await
            .expect(400)
            .text();
        client.wait_for_status(&image, "queued").await;
        refused
    };
    let expired = manager.add_certificate(&vectors["expired"]);
    let expired = signature_properties(&vectors["expired"], "SHA-256", &expired);
    let other = manager.add_certificate(&vectors["other_curve"]);
    let other = signature_properties(&vectors["other_curve"], "SHA-256", &other);
    let forbidden = manager.add_secret(Some((403, b"secret words".to_vec())));
    let text = manager.add_secret(Some((200, b"secret words".to_vec())));
    for (properties, reason) in [
        (expired, "expired or is not valid yet"),
        (other, "ECC_SECP384R1"),
        (
            overridden_properties(&Uuid::new_v4().to_string(), &[]),
            "no such secret",
        ),
        (overridden_properties(&forbidden, &[]), "denied the caller"),
        (
            overridden_properties(&text, &[]),
            "not an X.509 certificate",
        ),
    ] {
        let refused = refusal(client_with_token(&node), properties).await;
        assert!(refused.contains(reason), "{reason}: {refused}");
        assert!(!refused.contains("secret words") && !refused.contains("127.0.0.1"));
    }
    // The node forwards the caller's own token, so a caller without one is rejected.
    let certificate = manager.add_certificate(&vectors["good"][4]);
    let refused = refusal(node.client(), overridden_properties(&certificate, &[])).await;
    assert!(refused.contains("denied the caller"), "{refused}");
    assert!(!node.complete_log().await.contains("secret words"));

    let alone = Node::start().await;
    let refused = refusal(
        client_with_token(&alone),
        overridden_properties(&certificate, &[]),
    )
    .await;
    assert!(refused.contains("no key manager"), "{refused}");
}

#[tokio::test]
async fn key_manager_failure_returns_early_503() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    for output in [
        None,
        Some((500, Vec::new())),
        Some((302, Vec::new())),
        Some((200, vec![b'x'; 100 << 10])),
    ] {
        let what = output.as_ref().map(|(status, _)| *status);
        let id = manager.add_secret(output);
        let image = client.create_queued(overridden_properties(&id, &[])).await;
        let mut connection = node
            .send_raw(format!(
                "PUT /v2/images/{image}/file HTTP/1.1\r\nhost: a\r\nx-auth-token: {TOKEN}\r\n\
                 content-type: application/octet-stream\r\ncontent-length: 100\r\n\r\n"
            ))
            .await;
        let head = connection.read_head().await.unwrap().to_lowercase();
        assert!(head.starts_with("http/1.1 503"), "{what:?}: {head}");
        assert!(head.contains("\r\nretry-after: "), "{what:?}: {head}");
        client.wait_for_status(&image, "queued").await;
    }
}

/// Stages and imports `data`, then returns the finished task and the image.
async fn stage_and_import(
    client: &Client,
    properties: Value,
    data: &[u8],
    more: Value,
) -> (Value, Value) {
    let id = client.create_queued(properties).await;
    client.stage(&id, data.to_vec()).await.expect(204);
    let body = merge_json(json!({"method": {"name": "glance-direct"}}), more);
    client.import(&id, body).await.expect(202);
    let task = client.wait_for_task(&id).await;
    (task, client.record(&id).await)
}

#[tokio::test]
async fn import_verifies_signature_of_stored_data() {
    let manager = MockKeyManager::start().await;
    let setup = manager.setup().add_file_store("b");
    let node = setup
        .set("import.plugins", vec!["image_decompression"])
        .start()
        .await;
    let client = client_with_token(&node);
    let certificate = manager.add_certificate(&signature_vectors()["good"][4]);
    let signed = || overridden_properties(&certificate, &[]);

    let (task, image) =
        stage_and_import(&client, signed(), signed_data().as_bytes(), json!({})).await;
    assert_eq!(
        (&task["status"], &image["status"]),
        (&json!("success"), &json!("active"))
    );
    // The certificate was fetched only once, when the import was requested.
    assert_eq!(manager.requests().len(), 1);
    // Plugins run before the signature is verified.
    let packed = crate::transfer::plugins::gzip(signed_data().as_bytes());
    let (task, _) = stage_and_import(&client, signed(), &packed, json!({"all_stores": true})).await;
    assert_eq!(task["status"], "success", "{task}");

    let (here, there) = (node.stored_files().len(), node.files_in_store("b").len());
    for more in [
        json!({}),
        json!({"all_stores": true, "all_stores_must_succeed": false}),
    ] {
        let (task, image) = stage_and_import(&client, signed(), b"other data", more.clone()).await;
        assert_eq!(task["status"], "failure", "{more}");
        let message = task["message"].as_str().unwrap();
        assert!(
            message.contains("Signature verification failed"),
            "{message}"
        );
        assert_eq!(
            (&image["status"], &image["size"]),
            (&json!("queued"), &Value::Null)
        );
        assert_eq!(
            (node.stored_files().len(), node.files_in_store("b").len()),
            (here, there)
        );
        assert!(node.staged_files().is_empty());
        // The image can still receive the correct data afterwards.
        let id = image["id"].as_str().unwrap();
        client.upload(id, signed_data()).await.expect(204);
        client.remove(id).await.expect(204);
        node.wait_for_file_count(here).await;
    }

    // An import whose signature cannot be checked is rejected before it starts.
    let id = client
        .create_queued(overridden_properties(
            &certificate,
            &[("_hash_method", "MD5")],
        ))
        .await;
    client.stage(&id, signed_data()).await.expect(204);
    client.import_staged(&id).await.expect(400);
    client.wait_for_status(&id, "uploading").await;
}

#[tokio::test]
async fn web_download_and_copy_verify_signature() {
    let manager = MockKeyManager::start().await;
    let node = manager
        .setup()
        .add_file_store("b")
        .allowing_loopback()
        .start()
        .await;
    let client = client_with_token(&node);
    let certificate = manager.add_certificate(&signature_vectors()["good"][4]);
    for (data, status) in [
        (signed_data(), "success"),
        ("other data".to_owned(), "failure"),
    ] {
        let web = WebServer::serve(WebPage::new(data)).await;
        let id = client
            .create_queued(overridden_properties(&certificate, &[]))
            .await;
        client.import_url(&id, &web.url()).await.expect(202);
        assert_eq!(client.wait_for_task(&id).await["status"], status);
    }

    let id = client
        .create_queued(overridden_properties(&certificate, &[]))
        .await;
    client.upload(&id, signed_data()).await.expect(204);
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
    let other = &signature_vectors()["good"][4]["signatures"]["SHA-512"];
    client
        .replace(&id, "img_signature", other.clone())
        .await
        .expect(200);
    client.import(&id, copy.clone()).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "failure");
    client.wait_for_status(&id, "active").await;
    let right = &signature_vectors()["good"][4]["signatures"]["SHA-256"];
    client
        .replace(&id, "img_signature", right.clone())
        .await
        .expect(200);
    client.import(&id, copy).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");
}

#[tokio::test]
async fn encryption_key_follows_cinder_deletion_policy() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    let key = manager.add_secret(Some((204, Vec::new())));
    let url = format!("http://keys.example.org/v1/secrets/{key}");
    let broken = manager.add_secret(None);
    for (id, policy, deleted) in [
        (key.as_str(), Some("on_image_deletion"), Some(&key)),
        (url.as_str(), Some("on_image_deletion"), Some(&key)),
        (&key, Some("do_not_delete"), None),
        (&key, None, None),
        ("x/..", Some("on_image_deletion"), None),
        // The image is deleted even if deleting its key fails.
        (&broken, Some("on_image_deletion"), None),
    ] {
        let mut properties = json!({"cinder_encryption_key_id": id});
        if let Some(policy) = policy {
            properties["cinder_encryption_key_deletion_policy"] = json!(policy);
        }
        let image = client.create_queued(properties).await;
        let before = manager.deleted_secrets().len();
        client.remove(&image).await.expect(204);
        client.show(&image).await.expect(404);
        let now = manager.deleted_secrets();
        assert_eq!(now.get(before), deleted, "{id} {policy:?}");
    }
}

#[tokio::test]
async fn encryption_key_with_consumers_is_kept() {
    // The key's deletion is attempted during the request, or later by the purger.
    for keep in ["0s", "1ms"] {
        let manager = MockKeyManager::start().await;
        let node = manager
            .setup()
            .set("workers.reaper.interval", "20ms")
            .set("workers.reaper.keep_deleted", keep)
            .start()
            .await;
        let metadata = json!({"consumers": [{"service": "volume"}]});
        let key = manager.add_secret(Some((200, metadata.to_string().into_bytes())));
        let client = client_with_token(&node);
        let image = client
            .create_active(encryption_properties(&key), "data")
            .await;
        client.remove(&image).await.expect(204);
        node.wait_for_log("because it has consumers").await;
        node.wait_for_worker("purger", |worker| worker["report"]["backlog"] == 0)
            .await;
        assert!(manager.deleted_secrets().is_empty());
    }
}

#[tokio::test]
async fn key_of_another_project_is_never_deleted() {
    // Cover both cases: the key is deleted during the request, or later by the purger.
    for keep in ["0s", "1ms"] {
        let manager = MockKeyManager::start().await;
        let node = manager
            .setup()
            .set("auth.mode", "trusted-headers")
            .set("workers.reaper.interval", "20ms")
            .set("workers.reaper.keep_deleted", keep)
            .start()
            .await;
        let [operators, foreign, own] =
            [(); 3].map(|()| manager.add_secret(Some((204, Vec::new()))));
        let hidden = (format!("{foreign}/acl"), Some((403, Vec::new())));
        manager.secrets.lock().unwrap().extend([hidden]);
        let tenant = node.client_of(&Persona::member("a"));
        for (key, project) in [(&operators, "operators"), (&foreign, "a"), (&own, "a")] {
            let image = tenant
                .create_active(encryption_properties(key), "data")
                .await;
            let admin = node.client_of(&Persona::new(project, &["admin", "member", "reader"]));
            admin
                .with_header("x-auth-token", TOKEN)
                .remove(&image)
                .await
                .expect(204);
        }
        node.wait_for_log(&operators).await;
        if keep == "0s" {
            assert_eq!(node.metric("purger_left_keys_total").await, 2.0);
        } else {
            let is_over = |worker: &Value| {
                worker["report"]["healed"] == 1
                    && worker["report"].to_string().contains("denied the caller")
            };
            node.wait_for_worker("purger", is_over).await;
        }
        assert_eq!(manager.deleted_secrets(), [own]);
    }
}

#[tokio::test]
async fn pending_key_deletions_are_limited_per_project() {
    let manager = MockKeyManager::start().await;
    let node = manager
        .setup()
        .set("auth.mode", "trusted-headers")
        .set("workers.reaper.keep_deleted", "1h")
        .set("workers.purger.max_secrets", 4)
        .start()
        .await;
    for (project, count) in [("greedy", 8), ("modest", 1)] {
        let client = node.client_of(&Persona::member(project));
        let mut images = Vec::new();
        for _ in 0..count {
            images.push(
                client
                    .create_active(encryption_properties(&manager.add_secret(None)), "data")
                    .await,
            );
        }
        for response in join_all(images.iter().map(|image| client.remove(image))).await {
            response.expect(204);
        }
        assert_eq!(node.metric("purger_unremembered_keys_total").await, 6.0);
    }
}

#[tokio::test]
async fn key_is_kept_while_image_is_restorable() {
    let manager = MockKeyManager::start().await;
    let setup = |keep: &str| {
        let setup = manager.setup().set("workers.reaper.interval", "20ms");
        setup.set("workers.reaper.keep_deleted", keep)
    };
    let deleted = async |node: &Node| {
        let key = manager.add_secret(Some((204, Vec::new())));
        let image = client_with_token(node)
            .create_active(encryption_properties(&key), "data")
            .await;
        client_with_token(node).remove(&image).await.expect(204);
        (image, key)
    };
    let (keeping, brief) = tokio::join!(setup("1h").start(), setup("300ms").start());
    let (kept, _) = deleted(&keeping).await;
    let (_, key) = deleted(&brief).await;
    brief
        .wait_for_worker("purger", |worker| worker["report"]["healed"] == 1)
        .await;
    let status = keeping.wait_for_worker("purger", |_| true).await;
    assert_eq!(status["report"]["findings"], json!([]));
    client_with_token(&keeping)
        .post_action(&kept, "restore")
        .await
        .expect(204);
    keeping
        .wait_for_worker("purger", |worker| {
            worker["report"].to_string().contains("not deleted yet")
        })
        .await;
    assert_eq!(manager.deleted_secrets(), [key]);
}

#[tokio::test]
async fn restored_cluster_deletes_no_key_until_confirmed() {
    let manager = MockKeyManager::start().await;
    let setup = manager.setup().set("registry.type", "replicated");
    let mut node = setup.set("workers.reaper.interval", "20ms").start().await;
    let key = manager.add_secret(Some((204, Vec::new())));
    let image = client_with_token(&node)
        .create_active(encryption_properties(&key), "data")
        .await;
    node.command_ok(&["backup", "saved"]).await;
    node.stop().await;
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    node.command_ok(&["restore", "saved"]).await;
    node.restart().await;

    client_with_token(&node).remove(&image).await.expect(204);
    node.wait_for_worker("purger", |worker| {
        worker["report"].to_string().contains("restore --confirm")
    })
    .await;
    assert!(manager.deleted_secrets().is_empty());

    node.command_ok(&["restore", "--confirm"]).await;
    node.command_ok(&["worker", "run", "purger"]).await;
    node.wait_for_worker("purger", |worker| worker["report"]["healed"] == 1)
        .await;
    assert_eq!(manager.deleted_secrets(), [key]);
}

#[tokio::test]
async fn failed_key_deletion_is_retried_or_reported() {
    let manager = MockKeyManager::start().await;
    let setup = manager.setup().set("workers.reaper.interval", "20ms");
    let setup = setup
        .set("workers.first_backoff", "20ms")
        .set("workers.max_backoff", "1s")
        .set("workers.quarantine", "1s");
    let mut node = setup.start().await;
    let mut keys = Vec::new();
    for _ in 0..2 {
        let key = manager.add_secret(Some((503, Vec::new())));
        let image = client_with_token(&node)
            .create_queued(encryption_properties(&key))
            .await;
        client_with_token(&node).remove(&image).await.expect(204);
        keys.push(key);
    }
    let counts = |status: &Value| json!([status["report"]["healed"], status["report"]["backlog"]]);
    node.wait_for_worker("purger", |worker| counts(worker) == json!([0, 2]))
        .await;
    let back = (keys[0].clone(), Some((204, Vec::new())));
    manager.secrets.lock().unwrap().extend([back]);
    node.wait_for_worker("purger", |worker| counts(worker) == json!([1, 1]))
        .await;

    node.kill();
    node.restart().await;
    let is_refused = |status: &Value| status["report"].to_string().contains("denied the caller");
    let status = node.wait_for_worker("purger", is_refused).await;
    assert_eq!(counts(&status), json!([0, 1]));
    assert!(status["report"].to_string().contains(&keys[1]), "{status}");
    assert!(!node.complete_log().await.contains(TOKEN));
}

#[tokio::test]
async fn resumed_import_verifies_signature_without_key_manager() {
    let manager = MockKeyManager::start().await;
    let mut node = manager
        .setup()
        .set("import.concurrent_jobs", 1)
        .allowing_loopback()
        .start()
        .await;
    let client = client_with_token(&node);
    // A source that never responds keeps the later imports queued.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/image", silent.local_addr().unwrap());
    let first = client.create_queued(json!({})).await;
    client.import_url(&first, &uri).await.expect(202);
    let (_held, _) = silent.accept().await.unwrap();

    let certificate = manager.add_certificate(&signature_vectors()["good"][4]);
    let mut images = Vec::new();
    for data in [signed_data(), "other data".to_owned()] {
        let id = client
            .create_queued(overridden_properties(&certificate, &[]))
            .await;
        client.stage(&id, data).await.expect(204);
        client.import_staged(&id).await.expect(202);
        images.push(id);
    }
    node.kill();
    drop(manager);
    node.configure("import.concurrent_jobs", 3);
    node.restart().await;
    let client = client_with_token(&node);
    for (id, status) in images.iter().zip(["success", "failure"]) {
        let task = client.wait_for_task(id).await;
        assert_eq!(task["status"], status, "{task}");
    }
}

#[tokio::test]
async fn resumable_upload_signature_covers_all_parts() {
    let manager = MockKeyManager::start().await;
    let node = manager.setup().start().await;
    let client = client_with_token(&node);
    let certificate = manager.add_certificate(&signature_vectors()["good"][4]);
    let id = client
        .create_queued(overridden_properties(&certificate, &[]))
        .await;
    for (data, status) in [("other data".to_owned(), 400), (signed_data(), 204)] {
        client
            .call("PUT", &format!("/v2/images/{id}/file"))
            .header("content-type", "application/octet-stream")
            .header("upload-complete", "?0")
            .body("")
            .send()
            .await
            .expect(201);
        let response = client
            .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
            .header("content-type", "application/partial-upload")
            .header("upload-offset", "0")
            .header("upload-complete", "?1")
            .body(data)
            .send()
            .await;
        response.expect(status);
    }
    client.wait_for_status(&id, "active").await;
}
