//! Tests for images with the properties `os_encrypt_*`, and for Cinder's images beside them.
//!
//! The mock key manager here has one key and remembers its consumers. `tests/keystone.rs` uses a real one.

use std::sync::{Arc, Mutex};

use glimpse_tests::{Node, Persona, Setup, free_port, mock_http, samples};
use serde_json::{Value, json};

const KEY: &str = "3f0e1f2a-7b1c-4d5e-8f90-123456789abc";
const OTHER_ID: &str = "11111111-2222-4333-8444-555555555555";

/// The state of the mock key manager.
#[derive(Default)]
struct Secret {
    consumers: Vec<Value>,
    is_deleted: bool,
    /// The status with which every change of the consumers fails.
    consumers_status: Option<u16>,
}

impl Secret {
    /// Returns the status of a request.
    fn handle(&mut self, method: &str, path: &str, body: Value) -> u16 {
        let resource = path.strip_prefix(&format!("/v1/secrets/{KEY}"));
        if self.is_deleted {
            return 404;
        }
        if let (Some("/consumers"), Some(status)) = (resource, self.consumers_status) {
            return status;
        }
        match (method, resource) {
            ("GET", Some("" | "/acl")) => {}
            ("DELETE", Some("")) => self.is_deleted = true,
            ("POST", Some("/consumers")) => self.consumers.push(body),
            ("DELETE", Some("/consumers")) => self.consumers.retain(|consumer| *consumer != body),
            _ => return 404,
        }
        200
    }
}

/// Starts the mock key manager, which runs until the test ends, and returns the setup of a node that uses it.
async fn start_key_manager() -> (Setup, Arc<Mutex<Secret>>) {
    let secret = Arc::<Mutex<Secret>>::default();
    let served = Arc::clone(&secret);
    let endpoint = mock_http(move |request| {
        let mut secret = served.lock().unwrap();
        let body = serde_json::from_slice(&request.body).unwrap_or_default();
        let status = secret.handle(&request.method, &request.path, body);
        let body = json!({"consumers": secret.consumers}).to_string();
        (status, String::new(), body.into())
    });
    let setup = Setup::trusted().set("key_manager.endpoint", endpoint.await);
    (setup, secret)
}

fn consumer(image: &str) -> Value {
    json!({"service": "glance", "resource_type": "image", "resource_id": image})
}

/// Returns the record of a LUKS image with `changes`, in which null removes an attribute.
fn luks_record(changes: &Value) -> Value {
    let mut record = json!({
        "disk_format": "raw", "container_format": "luks", "visibility": "private",
        "os_encrypt_key_id": KEY, "os_encrypt_format": "LUKSv1", "os_encrypt_key_deletion_policy": "on_image_deletion",
    });
    let fields = record.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    record
}

/// Returns what Cinder sends for an encrypted volume below its API version 3.1, which has no visibility.
fn cinder_record() -> Value {
    json!({
        "name": "volume", "disk_format": "raw", "container_format": "bare",
        "cinder_encryption_key_id": KEY, "cinder_encryption_key_deletion_policy": "on_image_deletion",
    })
}

#[tokio::test]
async fn encrypted_image_must_be_complete_and_private() {
    let node = Node::start().await;
    let client = node.client();
    for changes in [
        json!({"visibility": null}),
        json!({"visibility": "public"}),
        json!({"os_encrypt_key_id": null}),
        json!({"os_encrypt_key_id": "a-key"}),
        json!({"os_encrypt_format": null}),
        json!({"os_encrypt_format": "LUKSv2"}),
        json!({"os_encrypt_key_deletion_policy": "sometimes"}),
        json!({"os_encrypt_key_id": null, "os_encrypt_format": null, "os_encrypt_key_deletion_policy": null}),
        json!({"cinder_encryption_key_id": KEY}),
        json!({"container_format": "bare"}),
        json!({"disk_format": "qcow2"}),
    ] {
        let response = client.create(luks_record(&changes)).await;
        assert_eq!(response.status, 400, "{changes}");
    }
    assert_eq!(client.list_all("").await, [""; 0]);

    let qcow2 = json!({"disk_format": "qcow2", "container_format": "bare"});
    for (changes, data) in [
        (json!({}), samples::luks(1)),
        (qcow2, samples::qcow2(1 << 20)),
    ] {
        let id = client
            .create_active(luks_record(&changes), data.clone())
            .await;
        assert!(client.download(&id).await.expect(200).body == data);
    }
}

#[tokio::test]
async fn encryption_cannot_be_changed_after_creation() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(luks_record(&json!({}))).await;
    for (op, name, value) in [
        ("replace", "visibility", "shared"),
        ("add", "visibility", "public"),
        ("add", "disk_format", "qcow2"),
        ("replace", "container_format", "bare"),
        ("replace", "os_encrypt_key_id", OTHER_ID),
        ("remove", "os_encrypt_format", ""),
        ("remove", "os_encrypt_key_deletion_policy", ""),
        ("add", "cinder_encryption_key_id", KEY),
    ] {
        let patch = json!([{"op": op, "path": format!("/{name}"), "value": value}]);
        assert_eq!(client.patch(&id, patch).await.status, 403, "{op} {name}");
    }
    client.replace(&id, "name", json!("new")).await.expect(200);

    let plain = client.create_queued(json!({})).await;
    let patch = json!([{"op": "add", "path": "/os_encrypt_key_id", "value": KEY}]);
    client.patch(&plain, patch).await.expect(403);
}

#[tokio::test]
async fn cinder_uploads_encrypted_volume_while_key_manager_is_down() {
    let endpoint = format!("http://127.0.0.1:{}", free_port());
    let node = Setup::trusted()
        .set("key_manager.endpoint", endpoint)
        .start()
        .await;
    let client = node.client_of(&Persona::member("alpha"));
    for visibility in [None, Some("private"), Some("community")] {
        let mut record = cinder_record();
        if let Some(visibility) = visibility {
            record["visibility"] = visibility.into();
        }
        let id = client.create_active(record, samples::luks(1)).await;
        client
            .replace(&id, "visibility", json!("shared"))
            .await
            .expect(200);
        let policy = "cinder_encryption_key_deletion_policy";
        client
            .replace(&id, policy, json!("do_not_delete"))
            .await
            .expect(200);
    }
    client.create(luks_record(&json!({}))).await.expect(503);
}

#[tokio::test]
async fn key_is_deleted_with_its_last_consumer() {
    let (setup, secret) = start_key_manager().await;
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let first = client.create_queued(luks_record(&json!({}))).await;
    let second = client.create_queued(luks_record(&json!({}))).await;
    client
        .create(luks_record(&json!({"id": first})))
        .await
        .expect(409);
    assert_eq!(
        secret.lock().unwrap().consumers,
        [consumer(&first), consumer(&second)]
    );

    client.remove(&first).await.expect(204);
    assert_eq!(secret.lock().unwrap().consumers, [consumer(&second)]);
    assert!(!secret.lock().unwrap().is_deleted);

    client.remove(&second).await.expect(204);
    assert!(secret.lock().unwrap().is_deleted);
}

#[tokio::test]
async fn key_is_kept_for_an_image_that_is_no_registered_consumer() {
    let (setup, secret) = start_key_manager().await;
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("alpha"));

    for spelling in [KEY.to_owned(), KEY.to_uppercase()] {
        let record = luks_record(&json!({"os_encrypt_key_id": spelling}));
        let renamed = client.create_queued(record).await;
        secret.lock().unwrap().consumers.clear();

        let snapshot = client.create_queued(luks_record(&json!({}))).await;
        client.remove(&snapshot).await.expect(204);
        assert!(!secret.lock().unwrap().is_deleted, "{spelling}");

        client.remove(&renamed).await.expect(204);
        assert!(secret.lock().unwrap().is_deleted, "{spelling}");
        secret.lock().unwrap().is_deleted = false;
    }
}

#[tokio::test]
async fn own_registration_by_glance_does_not_keep_the_key() {
    let (setup, secret) = start_key_manager().await;
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("alpha"));
    let id = client.create_queued(cinder_record()).await;
    assert!(secret.lock().unwrap().consumers.is_empty());

    secret.lock().unwrap().consumers.push(consumer(&id));
    client.remove(&id).await.expect(204);
    assert!(secret.lock().unwrap().is_deleted);
}

#[tokio::test]
async fn restored_image_consumes_its_key_again() {
    let (setup, secret) = start_key_manager().await;
    let node = setup.set("workers.reaper.keep_deleted", "1h").start().await;
    let client = node.client_of(&Persona::admin());
    let id = client
        .create_active(luks_record(&json!({})), samples::luks(1))
        .await;
    client.remove(&id).await.expect(204);
    assert!(secret.lock().unwrap().consumers.is_empty());

    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(secret.lock().unwrap().consumers, [consumer(&id)]);
    assert!(!secret.lock().unwrap().is_deleted);
}

#[tokio::test]
async fn creation_needs_a_usable_key_but_no_consumers() {
    let (setup, secret) = start_key_manager().await;
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("alpha"));
    // An old Barbican returns 404 or 405 for the consumers of a secret that exists.
    for (consumers_status, status) in [(404, 201), (405, 201), (403, 403), (500, 503)] {
        secret.lock().unwrap().consumers_status = Some(consumers_status);
        client.create(luks_record(&json!({}))).await.expect(status);
    }
    assert_eq!(client.list_all("").await.len(), 2);

    // Only a copy from another site, which an admin creates with its ID, may come before its key.
    let copy = luks_record(&json!({"id": OTHER_ID, "os_encrypt_key_id": OTHER_ID}));
    client.create(copy.clone()).await.expect(400);
    node.client_of(&Persona::admin())
        .create(copy)
        .await
        .expect(201);
}
