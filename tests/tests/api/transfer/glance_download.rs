//! Tests for the `glance-download` import method, which fetches an image from another region with the caller's own
//! token.
//!
//! These tests use the mock Keystone from `auth/keystone.rs`. `tests/keystone.rs` uses a real one.

use std::{collections::HashSet, path::Path, sync::Mutex, time::Duration};

use bytes::Bytes;
use glimpse_tests::{
    Client, Database, Node, Setup, WebPage, WebServer, eventually, md5_hex, random_bytes,
    read_request_head, sha512_hex, wait_until,
};
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    time::timeout,
};
use uuid::Uuid;

use crate::{
    auth::keystone::{MockKeystone, client_with_new_token, token_body, token_with_limits},
    cluster::{start_each, with_long_election_timeout},
};

/// Returns the configuration for the importing node, which may fetch from loopback.
pub(super) fn importing_node(mock: &MockKeystone) -> Setup {
    mock.setup()
        .set("import.methods", vec!["glance-download"])
        .allowing_loopback()
}

/// Makes the mock Keystone accept every token and list an image service at `address` in its catalog.
pub(super) fn register_region(mock: &MockKeystone, address: &str) {
    add_region_to_response(mock, address, token_body(json!({})));
}

/// Like [`register_region`], for a mock Keystone that responds with `response`.
fn add_region_to_response(mock: &MockKeystone, address: &str, mut response: Value) {
    let endpoint = |interface: &str| {
        let url = format!("http://{address}");
        json!({"interface": interface, "region_id": "north", "region": "north", "url": url})
    };
    let endpoints = [endpoint("internal"), endpoint("public")];
    let catalog = json!([{"id": "1", "type": "image", "name": "glance", "endpoints": endpoints}]);
    // One response serves both the token validation and the catalog lookup.
    response["catalog"] = catalog;
    mock.respond_with("200 OK", &response.to_string());
}

pub(super) fn import_request(region: &str, image: &str) -> Value {
    let method = json!({
        "name": "glance-download", "glance_region": region, "glance_image_id": image,
    });
    json!({"method": method})
}

/// Imports each of the given lengths of `file` from a region that accepts any data, as Glance does. Returns each image's
/// status and its task's message.
pub(crate) async fn import_prefixes(
    format: &str,
    file: &Bytes,
    lengths: &[usize],
) -> Vec<(String, String)> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let keystone = MockKeystone::start().await;
    register_region(
        &keystone,
        &listener.local_addr().expect("an address").to_string(),
    );
    let node = importing_node(&keystone).start().await;
    let client = client_with_new_token(&node);
    let mut outcomes = Vec::new();
    for &length in lengths {
        let id = client.create_queued(json!({})).await;
        let request = import_request("north", &Uuid::new_v4().to_string());
        let importing = async {
            client.import(&id, request).await.expect(202);
            client.wait_for_task(&id).await
        };
        let task = tokio::select! {
            task = importing => task,
            result = serve_image(&listener, format, &file[..length]) => panic!("{result:?}"),
        };
        outcomes.push((
            client.show(&id).await.field("status"),
            task["message"].to_string(),
        ));
    }
    outcomes
}

/// Serves the same record and data for every image ID.
async fn serve_image(listener: &TcpListener, format: &str, data: &[u8]) -> std::io::Result<()> {
    let record = json!({
        "status": "active", "size": data.len(), "disk_format": format, "container_format": "bare",
        "os_hash_algo": "sha512", "os_hash_value": sha512_hex(data),
    })
    .to_string();
    loop {
        let (mut connection, _) = listener.accept().await?;
        let request = read_request_head(&mut connection).await?;
        let body = if request.contains("/file") {
            data
        } else {
            record.as_bytes()
        };
        let head = format!(
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        connection
            .write_all(&[head.as_bytes(), body].concat())
            .await?;
    }
}

/// Creates an image whose formats and properties differ from those of the remote image.
async fn create_with_other_metadata(client: &Client) -> String {
    let image = json!({"disk_format": "iso", "container_format": "ovf", "hw_cpu_cores": "1"});
    client.create_queued(image).await
}

/// Waits for the import to fail, asserts that the image is unchanged, and returns the task's message.
async fn wait_for_failure(client: &Client, id: &str) -> String {
    let task = client.wait_for_task(id).await;
    assert_eq!(task["status"], "failure");
    let image = client.record(id).await;
    for (name, value) in [
        ("status", "queued"),
        ("disk_format", "iso"),
        ("container_format", "ovf"),
        ("hw_cpu_cores", "1"),
    ] {
        assert_eq!(image[name], value, "{name}");
    }
    assert_eq!(image.get("os_distro"), None);
    task["message"].as_str().expect("a message").to_owned()
}

#[tokio::test]
async fn encrypted_image_is_not_imported_from_another_region() {
    let mock = MockKeystone::start().await;
    let node = importing_node(&mock).start().await;
    register_region(&mock, &node.address().to_string());
    let client = node.client().with_header("x-auth-token", "token");
    let record = json!({
        "container_format": "luks", "visibility": "private",
        "os_encrypt_format": "LUKSv1", "os_encrypt_key_id": Uuid::new_v4().to_string(),
    });
    let id = client.create_queued(record).await;
    let request = import_request("two", &Uuid::new_v4().to_string());
    let refusal = client.import(&id, request).await.expect(409).text();
    assert!(refusal.contains("encrypted"), "{refusal}");
}

#[tokio::test]
async fn remote_image_is_imported_with_metadata() {
    let mock = MockKeystone::start().await;
    let remote = mock
        .setup()
        .set("api.hashing_algorithm", "sha256")
        .set("image_format.require_image_format_match", false)
        .start()
        .await;
    register_region(&mock, &remote.address());
    let node = importing_node(&mock).start().await;
    let (there, client) = (client_with_new_token(&remote), client_with_new_token(&node));
    let data = random_bytes(3 << 20, 8);
    let described_there = json!({
        "hw_cpu_cores": "5", "trait:STORAGE_DISK_SSD": "required", "os_distro": "rhel", "speed": "88mph",
    });
    let source = there.create_active(described_there, data.clone()).await;
    let id = create_with_other_metadata(&client).await;
    client
        .import(&id, import_request("North", &source))
        .await
        .expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success", "{task}");
    let image = client.record(&id).await;
    for (name, value) in [
        ("status", "active"),
        ("disk_format", "raw"),
        ("container_format", "bare"),
        ("hw_cpu_cores", "5"),
        ("trait:STORAGE_DISK_SSD", "required"),
        ("os_distro", "rhel"),
        ("os_hash_algo", "sha512"),
    ] {
        assert_eq!(image[name], value, "{name}");
    }
    assert_eq!(image.get("speed"), None);
    assert_eq!(client.download(&id).await.expect(200).body, data);

    // A digest in the request is verified beside that of the remote record.
    for (md5, status) in [(md5_hex(&data), "success"), (md5_hex(b"other"), "failure")] {
        let id = create_with_other_metadata(&client).await;
        let mut request = import_request("north", &source);
        request["md5"] = json!(md5);
        client.import(&id, request).await.expect(202);
        assert_eq!(client.wait_for_task(&id).await["status"], status);
    }

    // The remote metadata is copied along with the data. When the data is then rejected, the original metadata is
    // restored.
    let untrue = json!({"disk_format": "qcow2", "os_distro": "rhel"});
    let source = there.create_active(untrue, "text").await;
    let id = create_with_other_metadata(&client).await;
    client
        .import(&id, import_request("north", &source))
        .await
        .expect(202);
    wait_for_failure(&client, &id).await;
    assert!(node.staged_files().is_empty());
}

#[tokio::test]
async fn failed_remote_import_leaves_image_unchanged() {
    let mock = MockKeystone::start().await;
    let remote = mock.setup().start().await;
    register_region(&mock, &remote.address());
    let node = importing_node(&mock).start().await;
    let (there, client) = (client_with_new_token(&remote), client_with_new_token(&node));
    let queued = there.create_queued(json!({"os_distro": "rhel"})).await;
    let id = create_with_other_metadata(&client).await;
    let missing = "36d4b546-64a2-4bb9-bdd0-ba676aa48f2c";
    let mut odd = import_request("north", missing);
    odd["method"]["glance_service_interface"] = json!("no interface");
    for (asked, reason) in [
        (import_request("south", missing), "no image service"),
        (odd, "no image service"),
        (import_request("north", missing), "status 404"),
        (import_request("north", &queued), "not active"),
    ] {
        client.import(&id, asked).await.expect(202);
        let reported = wait_for_failure(&client, &id).await;
        assert!(reported.contains(reason), "{reported}");
    }
    for (key, value) in [
        ("glance_region", Value::Null),
        ("glance_image_id", json!("foo")),
        ("glance_image_id", Value::Null),
    ] {
        let mut asked = import_request("north", missing);
        asked["method"][key] = value;
        let reported = client.import(&id, asked).await.expect(400).text();
        assert!(
            reported.contains("UUID") || reported.contains(key),
            "{reported}"
        );
    }
    // Reject data that does not match its metadata, and reject a redirect, which would leak the token.
    let elsewhere = WebServer::serve(WebPage::new("x")).await;
    for (size, redirect, reason) in [
        (0, None, "hash"),
        (1, None, "bytes"),
        (0, Some(elsewhere.url()), "redirects"),
    ] {
        let record = |size: usize| {
            json!({
                "status": "active", "size": size, "disk_format": "raw", "container_format": "bare",
                "os_distro": "rhel", "os_hash_algo": "sha512", "os_hash_value": "0".repeat(128),
            })
            .to_string()
        };
        // The server returns the same body for the metadata and for the data.
        let length = record(100).len();
        let mut page = WebPage::new(record(length + size));
        page.redirect = redirect;
        let liars = WebServer::serve(page).await;
        register_region(&mock, &format!("127.0.0.1:{}", liars.port));
        client
            .import(&id, import_request("north", missing))
            .await
            .expect(202);
        let reported = wait_for_failure(&client, &id).await;
        assert!(reported.contains(reason), "{reported}");
    }
    assert_eq!(elsewhere.connection_count(), 0);
}

#[tokio::test]
async fn image_of_another_region_counts_against_staging_quota() {
    let mock = MockKeystone::start().await;
    let remote = mock.setup().start().await;
    let limits = token_with_limits(&[
        ("image_size_total", 100),
        ("image_stage_total", 2),
        ("image_count_total", 100),
        ("image_count_uploading", 100),
    ]);
    let limits = serde_json::from_str(&limits).unwrap();
    add_region_to_response(&mock, &remote.address(), limits);
    let node = importing_node(&mock)
        .set("limits.unified", true)
        .start()
        .await;
    let (there, client) = (client_with_new_token(&remote), client_with_new_token(&node));

    let source = there
        .create_active(json!({}), random_bytes(3 << 20, 1))
        .await;
    let id = create_with_other_metadata(&client).await;
    client
        .import(&id, import_request("north", &source))
        .await
        .expect(202);

    let reported = wait_for_failure(&client, &id).await;
    assert!(reported.contains("image_stage_total"), "{reported}");
    assert!(node.staged_files().is_empty());
}

#[tokio::test]
async fn import_token_is_never_persisted() {
    let mock = MockKeystone::start().await;
    // This server accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    register_region(&mock, &silent.local_addr().expect("an address").to_string());
    let mut node = importing_node(&mock).start().await;
    let secret = "gAAAAABsecretsecretsecret";
    let with_token = |node: &Node| node.client().with_header("x-auth-token", secret);
    let client = with_token(&node);
    let id = create_with_other_metadata(&client).await;
    let missing = "36d4b546-64a2-4bb9-bdd0-ba676aa48f2c";
    client
        .import(&id, import_request("north", missing))
        .await
        .expect(202);
    silent.accept().await.expect("the node asks");
    node.kill();
    assert!(!any_file_contains(node.folder(), secret.as_bytes()));
    assert!(!node.log().contains(secret));
    node.restart().await;
    let client = with_token(&node);
    let reported = wait_for_failure(&client, &id).await;
    assert!(reported.contains("tokens are not kept"), "{reported}");
}

/// Returns the configuration for an importing node that runs only one import at a time.
fn node_with_one_slot(keystone: &MockKeystone) -> Setup {
    with_long_election_timeout(importing_node(keystone)).set("import.concurrent_jobs", 1)
}

/// Two imports that the same node has received.
struct QueuedImports {
    /// The image whose import occupies the node's only slot.
    running: String,
    /// The running import's connection to the other region. Dropping it ends that import.
    connection: TcpStream,
    /// The image whose import waits for the slot.
    waiting: String,
}

impl QueuedImports {
    /// Sends the first node two requests to import `source`, and waits until all importers have seen both tasks.
    async fn start(keystone: &MockKeystone, nodes: &[Node], source: &str) -> Self {
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = silent.local_addr().expect("an address");
        register_region(keystone, &address.to_string());
        let client = client_with_new_token(&nodes[0]);
        let request_import = async || {
            let id = create_with_other_metadata(&client).await;
            let request = import_request("north", source);
            client.import(&id, request).await.expect(202);
            id
        };
        let running = request_import().await;
        let accepted = timeout(Duration::from_secs(60), silent.accept()).await;
        let (connection, _) = accepted.expect("a download").expect("a connection");
        let waiting = request_import().await;
        for node in nodes {
            let has_seen_both = |status: &Value| status["report"]["backlog"] == 2;
            node.wait_for_worker("importer", has_seen_both).await;
        }
        Self {
            running,
            connection,
            waiting,
        }
    }

    /// Frees the slot, and asserts that the waiting import copies `DATA` from `remote`.
    async fn assert_completes(self, keystone: &MockKeystone, remote: &Node, client: &Client) {
        register_region(keystone, &remote.address());
        drop(self.connection);
        let task = client.wait_for_task(&self.waiting).await;
        assert_eq!(task["status"], "success", "{task}");
        assert_eq!(client.download(&self.waiting).await.expect(200).body, DATA);
    }
}

const DATA: &str = "the data of an image in another region";

/// Starts the other region's node. Returns it with the ID of an image that contains `DATA`.
async fn start_remote(keystone: &MockKeystone) -> (Node, String) {
    let remote = keystone.setup().start().await;
    register_region(keystone, &remote.address());
    let client = client_with_new_token(&remote);
    let source = client.create_active(json!({}), DATA).await;
    (remote, source)
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_imports_on_node_holding_token() {
    let keystone = MockKeystone::start().await;
    let (remote, source) = start_remote(&keystone).await;
    let setup = || node_with_one_slot(&keystone).set("limits.upload_lease", "10s");
    let nodes = start_each(3, setup).await;
    let imports = QueuedImports::start(&keystone, &nodes, &source).await;

    // Keep the second task waiting for longer than `limits.upload_lease`. The running task's `updated_at` changes three
    // times in that period, so six different values span more than one period.
    let client = client_with_new_token(&nodes[0]);
    let renewals = Mutex::new(HashSet::new());
    eventually("six renewals of the lease", async || {
        let task = client.tasks_of(&imports.running).await.pop()?;
        let mut renewals = renewals.lock().expect("a lock");
        renewals.insert(task["updated_at"].to_string());
        (renewals.len() >= 6).then_some(())
    })
    .await;
    imports.assert_completes(&keystone, &remote, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_fails_when_node_holding_token_dies() {
    let keystone = MockKeystone::start().await;
    let setup = || node_with_one_slot(&keystone).set("limits.upload_lease", "10s");
    let mut nodes = start_each(3, setup).await;
    let source = "36d4b546-64a2-4bb9-bdd0-ba676aa48f2c";
    let imports = QueuedImports::start(&keystone, &nodes, source).await;

    nodes[0].kill();
    let client = client_with_new_token(&nodes[1]);
    let id = &imports.waiting;
    wait_until("the failure of the task", async || {
        // Do not check the status: this request can fail while the remaining nodes elect a leader.
        let response = client.get(&format!("/v2/images/{id}/tasks")).await;
        response.text().contains("failure")
    })
    .await;
    let message = wait_for_failure(&client, id).await;
    assert!(message.contains("tokens are not kept"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn database_nodes_import_on_node_holding_token() {
    let keystone = MockKeystone::start().await;
    let database = Database::sqlite().migrated();
    let (remote, source) = start_remote(&keystone).await;
    let setup = || node_with_one_slot(&keystone).with_database(&database);
    let nodes = [setup().start().await, setup().start().await];
    let imports = QueuedImports::start(&keystone, &nodes, &source).await;

    let client = client_with_new_token(&nodes[0]);
    imports.assert_completes(&keystone, &remote, &client).await;
}

/// Returns whether any file under `folder` contains `bytes`. Skips the disk cache, which holds only image data.
fn any_file_contains(folder: &Path, bytes: &[u8]) -> bool {
    std::fs::read_dir(folder).expect("a folder").any(|entry| {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            !path.ends_with("cache") && any_file_contains(&path, bytes)
        } else {
            std::fs::read(path).is_ok_and(|text| text.windows(bytes.len()).any(|w| w == bytes))
        }
    })
}
