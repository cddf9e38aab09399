//! Tests nodes on one database that have no certificates, and recognize each other by the keys that they publish there.

use std::fs;

use glimpse_tests::{Database, Node, Setup, eventually, free_port, wait_until};
use serde_json::json;

use crate::cluster::durable_uploads::nodes_with_copy;

const DATA: &[u8] = b"the data of an image";
const REFUSAL: &str = "the database lists no member with this key";

/// Connects a node. It advertises a host name, because nodes with loopback addresses use no TLS.
fn connect(node: &mut Node) {
    let port = free_port();
    node.configure("cluster.listen", format!("127.0.0.1:{port}"));
    node.configure("cluster.advertise", format!("localhost:{port}"));
}

fn prepare(database: &Database, name: &str) -> Node {
    Setup::new()
        .with_database(database)
        .unset_store_key("cache")
        .set("node.name", name)
        // Setting this key waits until the machine has room for another cluster.
        .set("cluster.listen", "")
        .prepare()
}

async fn start_connected(database: &Database, name: &str) -> Node {
    let mut node = prepare(database, name);
    connect(&mut node);
    node.restart().await;
    node
}

pub(super) async fn start_two(database: &Database) -> [Node; 2] {
    [
        start_connected(database, "one").await,
        start_connected(database, "two").await,
    ]
}

/// Uploads an image to `nodes[0]`, and waits until two of the nodes have it. A peer that has just started may cause a 503.
pub(super) async fn store_two_copies(nodes: &[Node]) -> String {
    let client = nodes[0].client();
    let id = eventually("an acknowledged upload", async || {
        let id = client.create_queued(json!({})).await;
        let uploaded =
            Some(client.upload(&id, DATA).await).filter(|response| response.status != 503)?;
        uploaded.expect(204);
        Some(id)
    })
    .await;
    wait_for_two_copies(nodes, &id).await;
    id
}

pub(super) async fn wait_for_two_copies(nodes: &[Node], id: &str) {
    wait_until("two copies", async || {
        nodes_with_copy(nodes, id, DATA).len() >= 2
    })
    .await;
}

pub(super) async fn assert_serves(node: &Node, id: &str) {
    let response = eventually("a download", async || {
        Some(node.client().download(id).await).filter(|response| response.status != 503)
    })
    .await;
    assert_eq!(response.expect(200).body, DATA);
}

fn private_key(node: &Node) -> String {
    fs::read_to_string(node.data_dir().join("NODE_KEY")).unwrap()
}

async fn erase_and_restart(node: &mut Node) {
    let old_key = private_key(node);
    node.kill();
    fs::remove_dir_all(node.data_dir()).unwrap();
    fs::remove_dir_all(node.store_dir()).unwrap();
    node.restart().await;
    assert!(private_key(node) != old_key);
}

#[tokio::test(flavor = "multi_thread")]
async fn database_nodes_copy_old_and_new_images_without_certificates() {
    let database = Database::sqlite().migrated();
    let mut first = prepare(&database, "one");
    first.restart().await;
    let old = first.client().create_active(json!({}), DATA).await;
    first.stop().await;
    connect(&mut first);
    first.restart().await;

    let nodes = [
        first,
        start_connected(&database, "two").await,
        start_connected(&database, "three").await,
    ];
    wait_for_two_copies(&nodes, &old).await;
    let new = store_two_copies(&nodes).await;

    for node in &nodes {
        assert_serves(node, &old).await;
        assert_serves(node, &new).await;
    }
    let status = nodes[2].command_ok(&["cluster", "status"]).await;
    assert_eq!(status.matches("localhost:").count(), 3, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_on_a_copy_of_the_database_is_refused() {
    let database = Database::sqlite().migrated();
    let mut member = start_connected(&database, "one").await;
    let id = member.client().create_active(json!({}), DATA).await;
    member.stop().await;

    // The copy gives the stranger the cluster's ID and the member's key, but its own key gets only into the copy.
    let mut stranger = prepare(&database, "two");
    let copy = stranger.folder().join("copy.db").display().to_string();
    let original = database.url().replacen("sqlite:///", "", 1);
    fs::copy(&original, &copy).unwrap();
    if fs::exists(format!("{original}-wal")).unwrap() {
        fs::copy(format!("{original}-wal"), format!("{copy}-wal")).unwrap();
    }
    member.restart().await;
    stranger.configure("registry.url", format!("sqlite:///{copy}"));
    connect(&mut stranger);
    stranger.spawn();

    stranger.wait_for_status_text(REFUSAL).await;
    let (client, path) = (stranger.client(), format!("/v2/images/{id}/file"));
    let response = eventually("a response from the stranger", async || {
        client.call("GET", &path).try_send().await.ok()
    })
    .await;
    response.expect(503);
    member.wait_for_log(REFUSAL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_refused_until_it_is_erased() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let id = store_two_copies(&nodes).await;

    nodes[0].command_ok(&["cluster", "remove", "two"]).await;
    nodes[1].wait_for_status_text(REFUSAL).await;

    erase_and_restart(&mut nodes[1]).await;
    assert_serves(&nodes[1], &id).await;
    store_two_copies(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilt_node_is_accepted_with_its_new_key() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let id = store_two_copies(&nodes).await;

    erase_and_restart(&mut nodes[1]).await;

    assert_serves(&nodes[1], &id).await;
    store_two_copies(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_its_key_and_replaces_a_damaged_one() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let key = private_key(&nodes[1]);
    nodes[1].stop().await;
    nodes[1].restart().await;
    assert!(private_key(&nodes[1]) == key);

    nodes[1].stop().await;
    fs::write(nodes[1].data_dir().join("NODE_KEY"), "damaged").unwrap();
    nodes[1].restart().await;

    store_two_copies(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_if_a_connected_node_loses_its_listen_address() {
    let database = Database::sqlite().migrated();
    let mut node = start_connected(&database, "one").await;
    node.stop().await;
    let report = node.command_ok(&["check", "-o", "json"]).await;
    assert!(!report.contains("will not start"), "{report}");

    node.configure("cluster.listen", "");
    node.configure("cluster.advertise", "");

    let refused = node.command(&["check", "-o", "json"]).await;
    refused.assert_stdout(2, "will not start");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_connect_again_after_a_dump_from_before_their_keys() {
    let database = Database::sqlite().migrated();
    let file = database.url().replacen("sqlite:///", "", 1);
    let files = ["", "-wal", "-shm"].map(|end| format!("{file}{end}"));
    let dump = files.each_ref().map(|path| fs::read(path).ok());
    let mut nodes = start_two(&database).await;
    store_two_copies(&nodes).await;

    for node in &mut nodes {
        node.stop().await;
    }
    for (path, content) in files.iter().zip(dump) {
        match content {
            Some(content) => fs::write(path, content).unwrap(),
            None => drop(fs::remove_file(path)),
        }
    }
    for node in &mut nodes {
        node.restart().await;
    }

    let id = store_two_copies(&nodes).await;
    assert_serves(&nodes[1], &id).await;
}

/// Writes the rows of an image that Glance has stored in `node`'s directory. It is recent, so no audit is due.
fn add_glance_image(database: &Database, node: &Node, id: &str, status: &str) {
    let now = jiff::Timestamp::now().strftime("%F %T").to_string();
    let deletion = match status {
        "active" => "0, NULL".to_owned(),
        _ => format!("1, '{now}'"),
    };
    let file = node.store_dir().join(id);
    database.sql(&format!(
        "INSERT INTO images (id, status, visibility, disk_format, container_format, size, min_disk, min_ram, \
         protected, os_hidden, created_at, updated_at, deleted, deleted_at) \
         VALUES ('{id}', '{status}', 'public', 'raw', 'bare', {size}, 0, 0, 0, 0, '{now}', '{now}', {deletion}); \
         INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted, deleted_at) \
         VALUES ('{id}', 'file://{path}', '{{\"store\": \"local\"}}', '{status}', '{now}', {deletion})",
        size = DATA.len(),
        path = file.display(),
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_glance_has_deleted_gets_a_second_copy() {
    let id = "00000000-0000-4000-8000-000000000001";
    let database = Database::sqlite().migrated();
    let mut nodes = [prepare(&database, "one"), prepare(&database, "two")];
    nodes[0].restart().await;
    nodes[0].stop().await;
    fs::write(nodes[0].store_dir().join(id), DATA).unwrap();
    add_glance_image(&database, &nodes[0], id, "pending_delete");
    let deletion = "SELECT status, deleted, datetime(deleted_at) FROM images";
    let before = database.sql(deletion);

    for node in &mut nodes {
        node.configure("workers.reaper.keep_deleted", "1h");
        connect(node);
        node.restart().await;
    }

    wait_for_two_copies(&nodes, id).await;
    nodes[0]
        .wait_for_output(&["doctor", "copies"], "copies: OK")
        .await;
    assert_eq!(database.sql(deletion), before);
    let client = nodes[1].client();
    client.post_action(id, "restore").await.expect(204);
    assert_serves(&nodes[1], id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_file_of_an_old_image_does_not_count_as_a_copy() {
    let id = "00000000-0000-4000-8000-000000000001";
    let database = Database::sqlite().migrated();
    let nodes = start_two(&database).await;
    add_glance_image(&database, &nodes[0], id, "active");

    let found = eventually("a finding about the lost image", async || {
        let found = nodes[1].command(&["doctor", "copies"]).await.stdout;
        found.contains("no healthy copy is left").then_some(found)
    })
    .await;
    assert!(found.contains(id), "{found}");
    assert!(!found.contains("healthy copies"), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_database_nodes_as_current() {
    let database = Database::sqlite().migrated();
    let nodes = start_two(&database).await;
    store_two_copies(&nodes).await;

    wait_until("both nodes are current and in contact", async || {
        let text = nodes[0]
            .command_ok(&["cluster", "status", "-o", "json"])
            .await;
        let status: serde_json::Value = serde_json::from_str(&text).unwrap();
        let members = status["nodes"].as_array().unwrap().iter();
        let current =
            members.filter(|member| member["behind"] == 0 && member["silent_ms"].is_u64());
        current.count() == 2
    })
    .await;
}
