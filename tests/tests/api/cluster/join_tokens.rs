//! Tests for clusters that issue their own certificates: `glimpse cluster init`, `token` and `join --token`.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Stdio,
    sync::Arc,
};

use glimpse_tests::{Node, Output, Setup, command, free_address, unix_seconds, wait_until};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use serde_json::{Value, json};
use tempfile::tempdir;
use tokio::io::AsyncWriteExt as _;

use crate::cluster::{membership::named_setup, setup, wait_for_voter_count};

const EXPIRY: &str = "cluster_certificate_expiry_seconds";

fn setup_with_name(shared: &Path, name: &str) -> Setup {
    named_setup(setup(shared), name).0
}

#[track_caller]
fn assert_succeeds(output: Output) -> Output {
    assert_eq!(output.code, Some(0), "{output:?}");
    output
}

/// Runs `cluster init` or `cluster token`, and returns the tokens in the join commands that it prints.
async fn issue_tokens(node: &Node, subcommand: &str) -> Vec<String> {
    let printed = assert_succeeds(node.command(&["cluster", subcommand]).await).stdout;
    let commands = printed
        .lines()
        .filter_map(|line| line.trim().strip_prefix("glimpse cluster join --token "));
    commands
        .map(|rest| rest.split(' ').next().unwrap().to_owned())
        .collect()
}

async fn try_join(node: &Node, token: &str) -> Output {
    node.command(&["cluster", "join", "--token", token]).await
}

/// Sets up the nodes `one`, `two` and `three` with three commands. Also returns the two used tokens.
async fn start_three_nodes(setup: impl Fn(&str) -> Setup) -> ([Node; 3], Vec<String>) {
    let mut nodes = ["one", "two", "three"].map(|name| setup(name).prepare());
    let tokens = issue_tokens(&nodes[0], "init").await;
    assert_eq!(tokens.len(), 2);
    nodes[0].restart().await;
    for (node, token) in nodes[1..].iter_mut().zip(&tokens) {
        assert_succeeds(try_join(node, token).await);
        node.restart().await;
    }
    wait_for_voter_count(&nodes[2], 3).await;
    (nodes, tokens)
}

async fn wait_for_write(node: &Node) {
    wait_until("a write succeeds", async || {
        node.client().create(json!({})).await.status == 201
    })
    .await;
}

/// Waits until an expiry, which is in whole seconds, has passed.
async fn wait_until_expired(expiry: f64) {
    wait_until("the expiry has passed", async || {
        unix_seconds() > expiry + 1.0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_token_is_single_use() {
    let shared = tempdir().unwrap();
    let (mut nodes, used) = start_three_nodes(|name| setup_with_name(shared.path(), name)).await;
    nodes[0].kill();
    wait_for_write(&nodes[1]).await;
    nodes[0].restart().await;
    nodes[1].command_ok(&["cluster", "remove", "three"]).await;
    wait_for_write(&nodes[0]).await;
    let late = setup_with_name(shared.path(), "late").prepare();
    for token in &used {
        try_join(&late, token)
            .await
            .assert_stderr(1, "has already been used");
    }
    assert!(!late.data_dir().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_token_use_admits_one_node() {
    let shared = tempdir().unwrap();
    let mut first = setup_with_name(shared.path(), "one").prepare();
    let tokens = issue_tokens(&first, "init").await;
    first.restart().await;
    let nodes = ["a", "b", "c", "d"].map(|name| setup_with_name(shared.path(), name).prepare());
    let joins = nodes.iter().map(|node| try_join(node, &tokens[0]));
    let outputs = futures_util::future::join_all(joins).await;
    let (joined, refused): (Vec<_>, Vec<_>) = outputs
        .into_iter()
        .partition(|output| output.code == Some(0));
    assert_eq!(joined.len(), 1, "{refused:?}");
    for output in refused {
        output.assert_stderr(1, "has already been used");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_failure_preserves_join_token() {
    let shared = tempdir().unwrap();
    let mut first = setup_with_name(shared.path(), "one").prepare();
    let token = issue_tokens(&first, "init").await.remove(0);
    first.restart().await;
    let parent = shared.path().join("unmounted");
    let second = setup_with_name(shared.path(), "two")
        .set("node.data_dir", parent.join("data").to_str().unwrap())
        .prepare();
    try_join(&second, &token)
        .await
        .assert_stderr(1, "cannot join: node.data_dir");
    std::fs::create_dir(parent).unwrap();
    assert_succeeds(try_join(&second, &token).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_renew_without_founding_node() {
    let shared = tempdir().unwrap();
    let short_lived =
        |name: &str| setup_with_name(shared.path(), name).set("cluster.certificate_lifetime", "6s");
    let ([mut first, second, mut third], _) = start_three_nodes(short_lived).await;
    let expiry = second.metric(EXPIRY).await.max(third.metric(EXPIRY).await);
    assert!(expiry > 0.0 && expiry <= unix_seconds() + 6.0, "{expiry}");
    first.kill();
    third.kill();
    wait_until_expired(expiry).await;
    third.restart().await;
    wait_for_write(&third).await;
    assert!(second.metric(EXPIRY).await > expiry);
}

#[tokio::test(flavor = "multi_thread")]
async fn founding_node_is_replaceable_with_another_members_token() {
    let shared = tempdir().unwrap();
    let ([mut first, second, third], _) =
        start_three_nodes(|name| setup_with_name(shared.path(), name)).await;
    first.kill();
    wait_for_write(&third).await;
    let mut new = setup_with_name(shared.path(), "one").prepare();
    let token = issue_tokens(&third, "token").await.remove(0);
    // A refused attempt does not use up the token.
    try_join(&new, &token)
        .await
        .assert_stderr(1, "has this name");
    std::fs::write(new.folder().join("token"), format!("{token}\n")).unwrap();
    new.command_ok(&["cluster", "join", "--replace", "--token-file", "token"])
        .await;
    new.restart().await;
    wait_for_voter_count(&second, 3).await;
    wait_for_write(&new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_keeps_images_when_peer_joins() {
    let shared = tempdir().unwrap();
    let mut first = setup(shared.path())
        .set("node.name", "one")
        .set("registry.type", "replicated")
        .start()
        .await;
    let id = first.client().create_active(json!({}), "data").await;
    first
        .command(&["cluster", "init"])
        .await
        .assert_stderr(1, "cluster.listen is empty");
    first.configure("cluster.listen", free_address());
    let tokens = issue_tokens(&first, "init").await;
    first
        .command(&["cluster", "init"])
        .await
        .assert_stderr(1, "already has a cluster CA");
    first.stop().await;
    first.restart().await;

    let mut second = setup_with_name(shared.path(), "two").prepare();
    let args = [
        "cluster",
        "join",
        "--token",
        "-",
        "--config",
        "glimpse.toml",
    ];
    let mut join = command(second.folder(), &args, &[])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let line = format!("{}\n", tokens[0]);
    join.stdin
        .take()
        .unwrap()
        .write_all(line.as_bytes())
        .await
        .unwrap();
    let output = join.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    second.restart().await;
    assert_eq!(
        second.client().download(&id).await.expect(200).text(),
        "data"
    );

    // The CA's key is in one private file, and neither in a snapshot nor in a log.
    let path = second.data_dir().join("CLUSTER_CA");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let pem = std::fs::read_to_string(&path).unwrap();
    let der = PrivateKeyDer::from_pem_file(&path).unwrap();
    let key_line = pem
        .lines()
        .skip_while(|line| !line.contains("PRIVATE KEY"))
        .nth(2)
        .unwrap();
    first
        .command_ok(&["cluster", "snapshot", "save", "saved"])
        .await;
    let snapshot = std::fs::read(first.folder().join("saved")).unwrap();
    for bytes in [
        snapshot,
        first.complete_log().await.into_bytes(),
        second.complete_log().await.into_bytes(),
    ] {
        for secret in [key_line.as_bytes(), der.secret_der(), tokens[0].as_bytes()] {
            assert!(!bytes.windows(secret.len()).any(|window| window == secret));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_join_tokens_are_rejected() {
    let shared = tempdir().unwrap();
    let mut first = setup_with_name(shared.path(), "one").prepare();
    let foreign = issue_tokens(&first, "init").await.remove(0);
    first.command_ok(&["cluster", "init", "--replace-ca"]).await;
    first.configure("cluster.token_lifetime", "2s");
    let short_lived = issue_tokens(&first, "token").await.remove(0);
    let expiry = unix_seconds() + 2.0;
    let second = setup_with_name(shared.path(), "two").prepare();
    try_join(&second, &short_lived)
        .await
        .assert_stderr(1, "Check that the node is running");
    first.restart().await;
    try_join(&second, &foreign)
        .await
        .assert_stderr(1, "the token was not sent");
    for incomplete in ["", "glimpse1-", &foreign[..foreign.len() - 4]] {
        try_join(&second, incomplete)
            .await
            .assert_stderr(1, "not a complete join token");
    }
    wait_until_expired(expiry).await;
    try_join(&second, &short_lived)
        .await
        .assert_stderr(1, "has expired");
    assert!(!second.data_dir().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_without_certificate_can_only_join() {
    let (setup, member) = named_setup(Setup::new(), "one");
    let mut node = setup.prepare();
    issue_tokens(&node, "init").await;
    node.restart().await;
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(node.data_dir().join("CLUSTER_CA")).unwrap())
        .unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(glimpse_tests::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let config = Arc::new(config);
    let request = |wants: &Value| {
        let socket = TcpStream::connect(member.split_once('@').unwrap().1).unwrap();
        let client =
            ClientConnection::new(Arc::clone(&config), ServerName::try_from("one").unwrap());
        let mut stream = StreamOwned::new(client.unwrap(), socket);
        let hello = format!("{}\n", json!({"version": 2, "wants": wants}));
        stream.write_all(hello.as_bytes()).unwrap();
        let mut reply = String::new();
        BufReader::new(stream).read_line(&mut reply).unwrap();
        reply
    };
    let from = json!({"raft_id": 7, "name": "two", "address": free_address(), "disk": "new"});
    let greeting = json!({"cluster_id": "any", "from": from, "to": 1, "applied": 0});
    let mut join =
        json!({"Join": {"node": from, "version": "0.1.0", "features": 99, "replaces": false}});
    for wants in [
        json!({"Ask": {"question": "Status", "relayed": false}}),
        json!({"Send": greeting}),
        json!({"Call": greeting}),
        join.clone(),
    ] {
        let reply = request(&wants);
        assert!(reply.contains("can only join with a token"), "{reply}");
    }
    join["Join"]["token"] = json!({"expires": u64::MAX, "mac": vec![0_u8; 32]});
    let reply = request(&join);
    assert!(reply.contains("not valid for this cluster"), "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn non_loopback_cluster_address_requires_ca() {
    // These nodes are only configured, so nothing connects to the advertised name.
    let beyond_loopback = || {
        named_setup(Setup::new(), "one")
            .0
            .set("cluster.advertise", "one.invalid:9393")
            .prepare()
    };
    let new = beyond_loopback();
    let refused = new.command(&["check"]).await;
    refused.assert_stdout(2, "glimpse cluster init");
    issue_tokens(&new, "init").await;
    let checked = new.command_ok(&["check"]).await;
    assert!(!checked.contains("cluster.tls"), "{checked}");
    // The CA is lost with the disk, so the node refuses to start even though no peer calls it.
    std::fs::remove_dir_all(new.data_dir()).unwrap();
    let refused = new.command(&["serve"]).await;
    refused.assert_stderr(2, "join --replace");

    let old = named_setup(Setup::new(), "one").0.start().await;
    old.command_ok(&["cluster", "snapshot", "save", "saved"])
        .await;
    let file = old.folder().join("saved");
    for line in ["cluster snapshot restore", "registry restore", "restore"] {
        let restored = beyond_loopback();
        let mut arguments: Vec<&str> = line.split(' ').collect();
        arguments.push(file.to_str().unwrap());
        restored.command_ok(&arguments).await;
        assert_eq!(issue_tokens(&restored, "token").await.len(), 1, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_exits_with_advice_to_rejoin() {
    let (mut nodes, _) = start_three_nodes(|name| {
        named_setup(
            crate::cluster::with_long_election_timeout(Setup::new()),
            name,
        )
        .0
    })
    .await;
    let node = &mut nodes[2];
    node.kill();
    for lost in [node.data_dir(), node.store_dir()] {
        std::fs::remove_dir_all(lost).unwrap();
    }
    node.spawn();
    assert!(!node.wait_for_exit().await.success());
    assert!(
        node.log().contains("cluster join --replace"),
        "{}",
        node.log()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn join_accepts_saved_token_output() {
    let shared = tempdir().unwrap();
    let mut first = setup_with_name(shared.path(), "one").prepare();
    issue_tokens(&first, "init").await;
    first.restart().await;
    for format in ["table", "json"] {
        let saved = first.command_ok(&["cluster", "token", "-o", format]).await;
        let new = setup_with_name(shared.path(), format).prepare();
        std::fs::write(new.folder().join("token"), saved).unwrap();
        new.command_ok(&["cluster", "join", "--token-file", "token"])
            .await;
    }
}

#[tokio::test]
async fn join_commands_omit_the_first_nodes_config_path() {
    let shared = tempfile::tempdir().unwrap();
    let node = setup_with_name(shared.path(), "one").prepare();
    let printed = node.command_ok(&["cluster", "init"]).await;
    assert_eq!(printed.matches(" --config FILE\n").count(), 2, "{printed}");
}
