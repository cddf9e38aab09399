//! Tests for the token that the admin listeners of nodes and edges require for every `POST`, and for reads that name
//! images.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use glimpse_tests::{
    Node, Output, Persona, Setup, assert_contains, glimpse, read_request_head, wait_until,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::edge::holds::acquire_hold;

const PAUSE: &str = "/workers/importer/pause";

fn token_file(node: &Node) -> PathBuf {
    node.data_dir().join("ADMIN_TOKEN")
}

fn read_token(node: &Node) -> String {
    fs::read_to_string(token_file(node))
        .unwrap()
        .trim()
        .to_owned()
}

async fn post_without_token(node: &Node, path: &str) -> u16 {
    node.anonymous_admin()
        .call("POST", path)
        .send()
        .await
        .status
}

async fn is_paused(node: &Node) -> bool {
    node.admin().get_json("/workers/importer").await[0]["paused"] == true
}

async fn has_warning(node: &Node) -> bool {
    let status = node.admin().get_json("/status").await;
    let mut warnings = status["warnings"].as_array().unwrap().iter();
    warnings.any(|warning| warning["key"] == "admin.auth")
}

/// Runs `glimpse worker pause importer` in an empty directory, without a configuration file.
async fn pause_importer(options: &[&str], environment: &[(&str, &str)]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let args = [&["worker", "pause", "importer"][..], options].concat();
    glimpse(folder.path(), &args, environment).await
}

/// Makes `FORMAT` of a stopped node look as release 8c8fe7e writes it, and removes the token.
pub(crate) fn make_data_dir_old(node: &Node) {
    let path = node.data_dir().join("FORMAT");
    let text = fs::read_to_string(&path).unwrap();
    let is_old = |line: &&str| !line.starts_with('#');
    fs::write(path, Vec::from_iter(text.lines().filter(is_old)).join("\n")).unwrap();
    fs::remove_file(token_file(node)).unwrap();
}

/// Starts a proxy in front of the node's admin listener that applies `rewrite` to each response. Returns its URL and
/// the requests that it has seen.
async fn start_proxy(
    node: &Node,
    rewrite: impl Fn(String, &str) -> String + Send + 'static,
) -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().to_string();
    let target = node.admin_address();
    let seen = Arc::new(Mutex::new(String::new()));
    let result = (format!("http://{own}"), Arc::clone(&seen));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let request = read_request_head(&mut client).await.unwrap();
            let mut response = String::new();
            seen.lock().unwrap().push_str(&request);
            let mut server = TcpStream::connect(&target).await.unwrap();
            server.write_all(request.as_bytes()).await.unwrap();
            server.read_to_string(&mut response).await.unwrap();
            let response = rewrite(response, &own);
            client.write_all(response.as_bytes()).await.unwrap();
        }
    });
    result
}

#[tokio::test]
async fn new_node_requires_admin_token_for_post() {
    let node = Node::start().await;
    let token = read_token(&node);
    let anonymous = node.anonymous_admin();
    let mode = token_file(&node).metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    for path in [
        PAUSE,
        "/workers/reaper/set?dry_run=true",
        "/reload",
        "/snapshot",
        "/doctor/node",
    ] {
        let response = anonymous.call("POST", path).send().await.expect(401);
        assert!(
            response
                .header("www-authenticate")
                .unwrap()
                .starts_with("Bearer")
        );
        assert!(!response.text().contains(&token));
    }
    for wrong in [
        "Bearer".to_owned(),
        format!("Bearer {}", "0".repeat(64)),
        format!("Bearer {}", &token[..62]),
        format!("Bearer {token}00"),
        format!("Basic {token}"),
    ] {
        let client = anonymous.with_header("authorization", &wrong);
        client.call("POST", PAUSE).send().await.expect(401);
    }
    for path in ["/live", "/ready", "/metrics", "/status", "/doctor"] {
        assert!(
            !anonymous
                .get(path)
                .await
                .expect(200)
                .text()
                .contains(&token)
        );
    }
    assert!(!is_paused(&node).await && !has_warning(&node).await);
    let client = anonymous.with_header("authorization", &format!("bearer {token}"));
    client.call("POST", PAUSE).send().await.expect(200);
    assert!(is_paused(&node).await);
    assert!(!node.complete_log().await.contains(&token));
}

#[tokio::test]
async fn no_route_of_a_node_names_an_image_without_the_token() {
    let node = Setup::trusted().start().await;
    let client = node.client_of(&Persona::admin());
    let damaged = client.create_active(json!({}), "data").await;
    fs::write(&node.stored_files()[0], "damaged").unwrap();
    let run = node.admin().call("POST", "/workers/store-auditor/run");
    run.send().await.expect(200);
    wait_until("the command shows the finding", async || {
        let shown = node.command_ok(&["worker", "show", "store-auditor"]).await;
        shown.contains(&damaged)
    })
    .await;

    let held = client
        .create_active(json!({"visibility": "public"}), "held")
        .await;
    acquire_hold(&node.client_of(&Persona::member("alpha")), &held).await;
    client.remove(&held).await.expect(204);
    assert!(node.command_ok(&["hold", "list"]).await.contains(&held));

    let anonymous = node.anonymous_admin();
    for (path, status) in [
        ("/workers", 401),
        ("/workers/store-auditor", 401),
        ("/holds", 401),
        ("/status", 200),
        ("/ready", 200),
        ("/metrics", 200),
        ("/usage", 200),
        ("/console/api/summary", 200),
        ("/console/api/workers", 200),
        ("/console/api/space", 200),
    ] {
        let text = anonymous.get(path).await.expect(status).text();
        assert!(
            !text.contains(&damaged) && !text.contains(&held),
            "{path}: {text}"
        );
    }
}

#[tokio::test]
async fn edge_requires_admin_token() {
    let upstream = Node::start().await;
    let path = "/boot-sets/learn";
    let edge = Setup::new().set("edge.upstream", upstream.url());
    let mut edge = edge.start().await;
    assert_eq!(post_without_token(&edge, path).await, 401);
    edge.command_ok(&["edge", "bootset", "learn"]).await;

    edge.stop().await;
    make_data_dir_old(&edge);
    edge.restart().await;
    assert_eq!(post_without_token(&edge, path).await, 401);
    edge.command_ok(&["edge", "bootset", "learn"]).await;
}

#[tokio::test]
async fn restored_node_requires_new_admin_token() {
    let mut node = Node::start().await;
    let old_token = read_token(&node);
    let file = node.folder().join("backup");
    let file = file.to_str().unwrap();
    node.command_ok(&["cluster", "snapshot", "save", file])
        .await;
    node.stop().await;
    fs::rename(node.data_dir(), node.folder().join("old")).unwrap();
    node.command_ok(&["cluster", "snapshot", "restore", file])
        .await;
    node.restart().await;
    assert_eq!(post_without_token(&node, PAUSE).await, 401);
    assert_ne!(read_token(&node), old_token);
}

#[tokio::test]
async fn old_data_directory_requires_admin_token() {
    let mut node = Node::start().await;
    node.stop().await;
    make_data_dir_old(&node);
    node.restart().await;
    assert_eq!(post_without_token(&node, PAUSE).await, 401);
    assert!(!is_paused(&node).await && !has_warning(&node).await);

    node.command_ok(&["worker", "pause", "importer"]).await;
    assert!(is_paused(&node).await);
}

#[tokio::test]
async fn admin_token_can_be_disabled_with_warning() {
    let node = Setup::new().set("admin.auth", "none").start().await;
    assert_eq!(post_without_token(&node, PAUSE).await, 200);
    assert!(has_warning(&node).await);
    node.wait_for_log("admin.auth").await;
    let doctor = node.command_ok(&["doctor", "configuration"]).await;
    assert!(doctor.contains("set admin.auth = "), "{doctor}");
}

#[tokio::test]
async fn restart_replaces_only_missing_or_corrupt_admin_token() {
    let mut node = Node::start().await;
    let first = read_token(&node);
    node.stop().await;
    node.restart().await;
    assert_eq!(read_token(&node), first);
    for content in [None, Some("")] {
        node.stop().await;
        match content {
            None => fs::remove_file(token_file(&node)).unwrap(),
            Some(content) => fs::write(token_file(&node), content).unwrap(),
        }
        node.restart().await;
        assert_ne!(read_token(&node), first);
        assert_eq!(post_without_token(&node, PAUSE).await, 401);
        node.admin().call("POST", PAUSE).send().await.expect(200);
    }
}

#[tokio::test]
async fn commands_find_admin_token_or_explain_failure() {
    let node = Node::start().await;
    let url = node.admin_url();
    let address = node.admin_address();
    let endpoint = ["--endpoint", url.as_str()];
    let listen = ("GLIMPSE_ADMIN__LISTEN", address.as_str());
    for output in [
        node.command(&["worker", "pause", "importer"]).await,
        pause_importer(&endpoint, &[]).await,
        pause_importer(&[], &[listen]).await,
    ] {
        assert_eq!(output.code, Some(0), "{output:?}");
    }

    let elsewhere = tempfile::tempdir().unwrap();
    let copy = elsewhere.path().join("ADMIN_TOKEN");
    fs::copy(token_file(&node), &copy).unwrap();
    fs::remove_file(token_file(&node)).unwrap();
    let output = pause_importer(&endpoint, &[]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    for part in [token_file(&node).to_str().unwrap(), "uid "] {
        assert_contains(&output.stderr, part);
    }
    let data_dir = ("GLIMPSE_NODE__DATA_DIR", elsewhere.path().to_str().unwrap());
    let explicit = ["--token-file", copy.to_str().unwrap()];
    for output in [
        pause_importer(&endpoint, &[data_dir]).await,
        pause_importer(&explicit, &[listen]).await,
    ] {
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    fs::write(&copy, "0".repeat(64)).unwrap();
    let output = pause_importer(&explicit, &[listen]).await;
    assert_contains(&output.stderr, "rejected the admin token");
}

#[tokio::test]
async fn admin_token_is_not_sent_to_other_servers() {
    let node = Node::start().await;
    let other = Node::start().await;
    let [file, other_file] = [&node, &other].map(|node| token_file(node).display().to_string());
    let address = node.admin_address();
    let named = file.clone();
    let proxies = [
        start_proxy(&node, |response, _| response).await,
        start_proxy(&node, move |response, own| response.replace(&address, own)).await,
        start_proxy(&node, move |response, _| {
            response.replace(&named, &other_file)
        })
        .await,
    ];
    for (url, seen) in &proxies {
        let output = pause_importer(&["--endpoint", url], &[]).await;
        output.assert_stderr(1, "the token was not sent");
        assert!(!seen.lock().unwrap().contains("Bearer"));
    }
    assert!(!is_paused(&node).await);
    let output = pause_importer(&["--endpoint", &proxies[0].0, "--token-file", &file], &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(is_paused(&node).await);
}
