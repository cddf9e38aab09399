//! Tests for clusters that issue their own certificates: `glimpse cluster init`, `token` and `join --token`.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Stdio,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use glimpse_tests::{Node, Output, Setup, command, eventually, free_port};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use serde_json::{Value, json};
use tempfile::tempdir;
use tokio::io::AsyncWriteExt as _;

use crate::cluster::{membership::named_setup, setup};

const EXPIRY: &str = "cluster_certificate_expiry_seconds";

fn setup_with_name(shared: &Path, name: &str) -> Setup {
    named_setup(setup(shared), name).0
}

#[track_caller]
fn assert_succeeds(output: Output) -> Output {
    assert_eq!(output.code, Some(0), "{output:?}");
    output
}

#[track_caller]
fn assert_fails(output: Output, message: &str) {
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stderr.contains(message), "{output:?}");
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
    wait_for_three_voters(&nodes[2]).await;
    (nodes, tokens)
}

async fn wait_for_three_voters(node: &Node) {
    eventually("the cluster has three voters", async || {
        let output = node.command(&["cluster", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let nodes = status["nodes"].as_array()?;
        let votes = |node: &Value| node["role"] == "leader" || node["role"] == "voter";
        (nodes.len() == 3 && nodes.iter().all(votes)).then_some(())
    })
    .await;
}

async fn wait_for_write(node: &Node) {
    eventually("a write succeeds", async || {
        (node.client().create(json!({})).await.status == 201).then_some(())
    })
    .await;
}

fn unix_seconds() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64()
}

/// Waits until an expiry, which is in whole seconds, has passed.
async fn wait_until_expired(expiry: f64) {
    eventually("the expiry has passed", async || {
        (unix_seconds() > expiry + 1.0).then_some(())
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
    assert_succeeds(nodes[1].command(&["cluster", "remove", "three"]).await);
    wait_for_write(&nodes[0]).await;
    let late = setup_with_name(shared.path(), "late").prepare();
    for token in &used {
        assert_fails(try_join(&late, token).await, "has already been used");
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
        assert_fails(output, "has already been used");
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
    assert_fails(
        try_join(&second, &token).await,
        "cannot join: node.data_dir",
    );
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
    assert_fails(try_join(&new, &token).await, "has this name");
    std::fs::write(new.folder().join("token"), format!("{token}\n")).unwrap();
    assert_succeeds(
        new.command(&["cluster", "join", "--replace", "--token-file", "token"])
            .await,
    );
    new.restart().await;
    wait_for_three_voters(&second).await;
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
    assert_fails(
        first.command(&["cluster", "init"]).await,
        "cluster.listen is empty",
    );
    first.configure("cluster.listen", format!("127.0.0.1:{}", free_port()));
    let tokens = issue_tokens(&first, "init").await;
    assert_fails(
        first.command(&["cluster", "init"]).await,
        "already has a cluster CA",
    );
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
    assert_succeeds(
        first
            .command(&["cluster", "snapshot", "save", "saved"])
            .await,
    );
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
    assert_succeeds(first.command(&["cluster", "init", "--replace-ca"]).await);
    first.configure("cluster.token_lifetime", "2s");
    let short_lived = issue_tokens(&first, "token").await.remove(0);
    let expiry = unix_seconds() + 2.0;
    let second = setup_with_name(shared.path(), "two").prepare();
    assert_fails(
        try_join(&second, &short_lived).await,
        "Check that the node is running",
    );
    first.restart().await;
    assert_fails(try_join(&second, &foreign).await, "the token was not sent");
    for incomplete in ["", "glimpse1-", &foreign[..foreign.len() - 4]] {
        assert_fails(
            try_join(&second, incomplete).await,
            "not a complete join token",
        );
    }
    wait_until_expired(expiry).await;
    assert_fails(try_join(&second, &short_lived).await, "has expired");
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
    let from = json!({"raft_id": 7, "name": "two", "address": format!("127.0.0.1:{}", free_port()), "disk": "new"});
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
    assert_eq!(refused.code, Some(2));
    assert!(
        refused.stdout.contains("glimpse cluster init"),
        "{refused:?}"
    );
    issue_tokens(&new, "init").await;
    let checked = assert_succeeds(new.command(&["check"]).await);
    assert!(!checked.stdout.contains("cluster.tls"), "{checked:?}");
    // The CA is lost with the disk, so the node refuses to start even though no peer calls it.
    std::fs::remove_dir_all(new.data_dir()).unwrap();
    let refused = new.command(&["serve"]).await;
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(refused.stderr.contains("join --replace"), "{refused:?}");

    let old = named_setup(Setup::new(), "one").0.start().await;
    assert_succeeds(old.command(&["cluster", "snapshot", "save", "saved"]).await);
    let file = old.folder().join("saved");
    for line in ["cluster snapshot restore", "registry restore", "restore"] {
        let restored = beyond_loopback();
        let mut arguments: Vec<&str> = line.split(' ').collect();
        arguments.push(file.to_str().unwrap());
        assert_succeeds(restored.command(&arguments).await);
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
        let saved = assert_succeeds(first.command(&["cluster", "token", "-o", format]).await);
        let new = setup_with_name(shared.path(), format).prepare();
        std::fs::write(new.folder().join("token"), saved.stdout).unwrap();
        assert_succeeds(
            new.command(&["cluster", "join", "--token-file", "token"])
                .await,
        );
    }
}

#[tokio::test]
async fn join_commands_omit_the_first_nodes_config_path() {
    let shared = tempfile::tempdir().unwrap();
    let node = setup_with_name(shared.path(), "one").prepare();
    let printed = node.command_ok(&["cluster", "init"]).await;
    assert_eq!(printed.matches(" --config FILE\n").count(), 2, "{printed}");
}
