//! Tests that `glimpse check` fails exactly where a node would not start.

use std::{fs, net::TcpListener};

use glimpse_tests::{Database, MARKER, Node, Setup, free_port};

/// Runs `check`, and returns its exit code with the keys of its errors.
async fn check(node: &Node) -> (Option<i32>, Vec<String>) {
    let output = node.command(&["check", "-o", "json"]).await;
    let report = output.json();
    let problems = report["problems"].as_array().unwrap().iter();
    let keys = problems.map(|problem| problem["key"].as_str().unwrap().to_owned());
    (output.code, keys.collect())
}

/// Asserts that `check` has an error for `key` alone, and that the start fails too.
async fn assert_both_fail(node: &mut Node, key: &str) {
    assert_eq!(check(node).await, (Some(2), vec![key.to_owned()]));
    node.spawn();
    assert!(!node.wait_for_exit().await.success(), "{key}");
}

/// Returns a setup whose folder has the directory `used`, with a file in it, and that file's path.
fn with_used_directory() -> (Setup, String) {
    let setup = Setup::new();
    let file = setup.folder().join("used/file");
    fs::create_dir(setup.folder().join("used")).unwrap();
    fs::write(&file, "text").unwrap();
    (setup, file.to_str().unwrap().to_owned())
}

#[tokio::test]
async fn busy_port_is_an_error() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap().to_string();
    let mut node = Setup::new()
        .set("cluster.listen", address.as_str())
        .prepare();
    assert_both_fail(&mut node, "cluster.listen").await;

    let listener: toml::Table = format!("listen = {address:?}").parse().unwrap();
    let mut edge = Setup::new()
        .set("edge.upstream", format!("http://127.0.0.1:{}", free_port()))
        .set("edge.nbd", vec![listener])
        .prepare();
    assert_both_fail(&mut edge, "edge.nbd[0].listen").await;

    let mut node = Setup::new().prepare();
    let _other = TcpListener::bind(node.address()).unwrap();
    assert_both_fail(&mut node, "api.listen").await;
}

#[tokio::test]
async fn ports_of_a_node_in_another_container_are_no_error() {
    let mut node = Node::start().await;
    assert_eq!(check(&node).await, (Some(0), Vec::new()));

    // In another container, the ID in the lock file is not that of the process.
    fs::write(node.data_dir().join("LOCK"), "1\n").unwrap();
    assert!(node.command_ok(&["check"]).await.contains("in use"));

    node.stop().await;
    let _other = TcpListener::bind(node.admin_address()).unwrap();
    assert_both_fail(&mut node, "admin.listen").await;
}

#[tokio::test]
async fn unusable_directory_is_an_error() {
    for (key, path) in [
        ("node.data_dir", "absent/data"),
        ("node.data_dir", "used"),
        ("import.staging_dir", "used"),
        ("import.staging_dir", "used/file/staging"),
    ] {
        let (setup, _) = with_used_directory();
        let path = setup.folder().join(path);
        let mut node = setup.set(key, path.to_str().unwrap()).prepare();
        assert_both_fail(&mut node, key).await;
    }

    for path in ["used", "used/file/images"] {
        let (setup, _) = with_used_directory();
        let path = setup.folder().join(path);
        let setup = setup.set_store_key("path", path.to_str().unwrap());
        assert_both_fail(&mut setup.prepare(), "stores[0].path").await;
    }

    let mut edge = Setup::new()
        .set("edge.upstream", format!("http://127.0.0.1:{}", free_port()))
        .set("edge.socket", "absent/edge.socket")
        .prepare();
    assert_both_fail(&mut edge, "edge.socket").await;
}

#[tokio::test]
async fn known_store_directory_may_be_missing_but_not_another_stores() {
    let mut node = Node::start().await;
    node.stop().await;
    fs::remove_dir_all(node.store_dir()).unwrap();
    let report = node.command_ok(&["check"]).await;
    assert!(report.contains("warning  stores[0].path"), "{report}");
    node.restart_until(503).await;
    node.stop().await;

    let other = Node::start().await;
    fs::create_dir(node.store_dir()).unwrap();
    fs::copy(
        other.store_dir().join(MARKER),
        node.store_dir().join(MARKER),
    )
    .unwrap();
    assert_both_fail(&mut node, "stores[0].path").await;
}

#[tokio::test]
async fn data_directory_of_another_registry_is_an_error() {
    let (first, second) = (Database::sqlite().migrated(), Database::sqlite().migrated());
    for setup in [Setup::new(), Setup::new().with_database(&first)] {
        let mut node = setup.start().await;
        node.stop().await;
        node.configure("registry.type", second.kind());
        node.configure("registry.url", second.url());
        assert_both_fail(&mut node, "node.data_dir").await;
    }
}

#[tokio::test]
async fn new_node_on_a_database_cannot_have_another_clusters_store() {
    let (other, database) = (Node::start().await, Database::sqlite().migrated());
    let setup = Setup::new().with_database(&database);
    let setup = setup.set_store_key("path", other.store_dir().to_str().unwrap());
    assert_both_fail(&mut setup.prepare(), "stores[0].path").await;
}

#[tokio::test]
async fn renamed_store_needs_its_directory() {
    let mut node = Node::start().await;
    node.stop().await;
    fs::remove_dir_all(node.store_dir()).unwrap();
    node.configure_store("name", "renamed");
    assert_both_fail(&mut node, "stores[0].path").await;
}

#[tokio::test]
async fn file_with_wrong_content_is_an_error() {
    let (setup, file) = with_used_directory();
    let setup = setup.set_store_key("metadata_file", file);
    assert_both_fail(&mut setup.prepare(), "stores[0].metadata_file").await;

    let (setup, file) = with_used_directory();
    let setup = setup
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", "https://127.0.0.1:1")
        .set("auth.keystone.password", "password")
        .set("auth.keystone.cafile", file);
    assert_both_fail(&mut setup.prepare(), "auth.keystone.cafile").await;

    let (setup, file) = with_used_directory();
    let store = format!(
        "name = 's3'\ntype = 's3'\nhttps_ca_certificates_file = {file:?}\n\
         s3 = {{ endpoint = 'https://127.0.0.1:1', bucket = 'b', access_key = 'a', secret_key = 's' }}"
    );
    let setup = setup.with_store(store.parse().unwrap());
    assert_both_fail(&mut setup.prepare(), "stores[1]").await;
}

#[tokio::test]
async fn database_is_an_error_until_it_is_migrated() {
    let database = Database::sqlite();
    let mut node = Setup::new().with_database(&database).prepare();
    assert_both_fail(&mut node, "registry.url").await;

    node.command_ok(&["registry", "migrate"]).await;
    assert_eq!(check(&node).await, (Some(0), Vec::new()));
    node.restart().await;
}
