//! Tests how a node or an edge tries and reports its own Keystone logins.

use std::{
    fs,
    sync::{Arc, Mutex},
};

use glimpse_tests::{
    Node, Setup, TestAuthority, free_port, mock_s3, mock_server, serve_mock, wait_until,
};
use serde_json::json;
use tokio::net::TcpListener;

use super::keystone::{client_with_new_token, token_body};
use crate::cluster::{
    durable_uploads::start_two, health::wait_for_healthcheck, with_long_election_timeout,
};

/// The only account of the mock Keystone.
struct Account {
    password: &'static str,
    refusals: usize,
}

async fn start_keystone(port: u16) -> Arc<Mutex<Account>> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let account = Arc::new(Mutex::new(Account {
        password: "right",
        refusals: 0,
    }));
    let shared = Arc::clone(&account);
    serve_mock(listener, move |request| {
        // The token is the password, so a new password revokes it.
        let password = shared.lock().unwrap().password;
        let is_right = request.head.contains(password) || request.text().contains(password);
        let status = match (request.method == "POST", is_right) {
            (true, true) => 201,
            (false, true) => 200,
            (is_login, false) => {
                shared.lock().unwrap().refusals += usize::from(is_login);
                401
            }
        };
        let body = token_body(json!({})).to_string();
        let header = format!("x-subject-token: {password}\r\n");
        std::future::ready((status, header, body.into_bytes()))
    });
    account
}

fn with_account(section: &str, port: u16, password: &str) -> Setup {
    let setup = Setup::new();
    let file = setup.folder().join("password");
    fs::write(&file, password).unwrap();
    setup
        .set(
            &format!("{section}.keystone.auth_url"),
            format!("http://127.0.0.1:{port}"),
        )
        .set(
            &format!("{section}.keystone.password_file"),
            file.to_str().unwrap(),
        )
}

fn keystone_node(port: u16, password: &str) -> Setup {
    with_account("auth", port, password).set("auth.mode", "keystone")
}

/// Starts a node whose login Keystone refuses, and which therefore is not ready.
async fn start_refused(setup: Setup) -> Node {
    let mut node = setup.prepare();
    restart_until_not_ready(&mut node, "refused the login").await;
    node
}

async fn wait_for_login_faults(node: &Node, count: f64) {
    wait_until("the metric shows the state of the login", async || {
        node.metric_with_labels("node_faults", &["login"]).await == count
    })
    .await;
}

async fn assert_all_checks_report(node: &Node, cause: &str, is_ready: bool) {
    wait_for_login_faults(node, 1.0).await;
    for (args, code) in [
        (&["check"][..], 0),
        (&["status"], i32::from(!is_ready)),
        (&["doctor", "node"], 1),
    ] {
        let output = node.command(args).await;
        assert!(
            output.code == Some(code) && output.stdout.contains(cause),
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_password_is_reported_and_not_repeated() {
    let port = free_port();
    let account = start_keystone(port).await;
    let node = start_refused(keystone_node(port, "wrong")).await;
    assert_all_checks_report(&node, "refused the login", false).await;
    for _ in 0..10 {
        client_with_new_token(&node).list("").await.expect(503);
    }
    // One login is the node's, and one that of `check`.
    assert_eq!(account.lock().unwrap().refusals, 2);

    fs::write(node.folder().join("password"), "right\n").unwrap();
    wait_for_login_faults(&node, 0.0).await;
    assert!(!node.command_ok(&["status"]).await.contains("Keystone"));
    client_with_new_token(&node).list("").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_password_that_never_worked_fails_the_health_check() {
    let port = free_port();
    let account = start_keystone(port).await;
    let node = start_refused(keystone_node(port, "wrong")).await;
    wait_for_healthcheck(&node, 503, "KEYSTONE LOGIN REFUSED").await;
    fs::write(node.folder().join("password"), "right").unwrap();
    wait_for_healthcheck(&node, 200, "OK").await;

    // A new password reaches all nodes at once, and they can still serve the tokens that they know.
    let known = client_with_new_token(&node);
    known.list("").await.expect(200);
    account.lock().unwrap().password = "second";
    client_with_new_token(&node).list("").await.expect(503);
    wait_for_login_faults(&node, 1.0).await;
    node.client().get("/healthcheck").await.expect(200);
    known.list("").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_retries_login_and_rotation_needs_no_restart() {
    let port = free_port();
    let account = start_keystone(port).await;
    let node = start_refused(keystone_node(port, "second")).await;
    wait_for_login_faults(&node, 1.0).await;
    account.lock().unwrap().password = "second";
    node.command_ok(&["reload"]).await;
    wait_for_login_faults(&node, 0.0).await;

    fs::write(node.folder().join("password"), "third").unwrap();
    client_with_new_token(&node).list("").await.expect(200);
    account.lock().unwrap().password = "third";
    client_with_new_token(&node).list("").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_application_credential_is_retried_without_a_reload() {
    let port = free_port();
    let account = start_keystone(port).await;
    let setup = Setup::new();
    let secret = setup.folder().join("secret");
    fs::write(&secret, "second").unwrap();
    let setup = setup
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", format!("http://127.0.0.1:{port}"))
        .set("auth.keystone.application_credential_id", "0123")
        .set(
            "auth.keystone.application_credential_secret_file",
            secret.to_str().unwrap(),
        );
    let node = start_refused(setup).await;
    wait_for_login_faults(&node, 1.0).await;

    account.lock().unwrap().password = "second";
    wait_for_login_faults(&node, 0.0).await;
    node.admin().get("/ready").await.expect(200);
    client_with_new_token(&node).list("").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn swift_store_repeats_refused_application_credential() {
    let port = free_port();
    let account = start_keystone(port).await;
    let store = format!(
        "name = 'swift'\ntype = 'swift'\nswift = {{ auth_url = 'http://127.0.0.1:{port}/v3', application_credential_id = '0123', key = 'wrong' }}"
    );
    let node = Setup::new()
        .with_store(store.parse().unwrap())
        .start()
        .await;
    wait_until("the store has tried another login", async || {
        node.admin().get("/status").await;
        account.lock().unwrap().refusals > 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_keystone_is_reported_until_it_returns() {
    let port = free_port();
    let node = keystone_node(port, "right").start().await;
    assert_all_checks_report(&node, "no connection", true).await;
    node.client().get("/healthcheck").await.expect(200);
    start_keystone(port).await;
    wait_for_login_faults(&node, 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_keystone_ca_is_reported() {
    // Any TLS server will do, because the handshake fails.
    let server = Setup::new();
    let server = server.with_tls(&glimpse_tests::TestCertificate::generate());
    let server = server.start().await;

    let setup = keystone_node(1, "right");
    let other = TestAuthority::generate().write(setup.folder(), "other");
    let setup = setup
        .set(
            "auth.keystone.auth_url",
            format!("https://{}", server.address()),
        )
        .set("auth.keystone.cafile", other["ca"].clone());
    assert_all_checks_report(&setup.start().await, "Keystone's certificate", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_account_is_checked_with_its_own_file() {
    let port = free_port();
    start_keystone(port).await;
    let node = with_account("limits", port, "wrong")
        .set("limits.unified", true)
        .start()
        .await;
    assert_all_checks_report(&node, "cannot read quotas", true).await;
    fs::write(node.folder().join("password"), "right").unwrap();
    wait_for_login_faults(&node, 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_reports_refused_login_without_repeating_it() {
    let port = free_port();
    let account = start_keystone(port).await;
    let setup = Setup::new().set("edge.upstream", format!("http://127.0.0.1:{}", free_port()));
    let clouds = setup.folder().join("clouds.yaml");
    let auth = json!({"auth_url": format!("http://127.0.0.1:{port}"), "username": "u", "password": "wrong", "project_name": "p"});
    let text = json!({"clouds": {"host": {"auth": auth}}}).to_string();
    fs::write(&clouds, &text).unwrap();
    let listener = format!(
        "socket = {:?}\ncredentials = {clouds:?}\ncloud = 'host'",
        setup.folder().join("nbd")
    );
    let listener: toml::Table = listener.parse().unwrap();
    let edge = setup.set("edge.nbd", vec![listener]).start().await;

    edge.wait_for_log("cannot log in").await;
    let doctor = edge.command(&["doctor", "upstream"]).await.stdout;
    assert!(
        doctor.contains("edge.nbd[0].credentials") && doctor.contains("401"),
        "{doctor}"
    );
    assert_eq!(account.lock().unwrap().refusals, 1);
    assert!(edge.command_ok(&["check"]).await.contains("cannot log in"));

    fs::write(&clouds, text.replace("wrong", "right")).unwrap();
    let doctor = edge.command(&["doctor", "upstream"]).await.stdout;
    assert!(!doctor.contains("cannot log in"), "{doctor}");
}

#[tokio::test(flavor = "multi_thread")]
async fn swift_store_does_not_repeat_refused_password() {
    let port = free_port();
    let account = start_keystone(port).await;
    let store = format!(
        "name = 'swift'\ntype = 'swift'\nswift = {{ auth_url = 'http://127.0.0.1:{port}/v3', user = 'p:u', key = 'wrong' }}"
    );
    let node = Setup::new()
        .with_store(store.parse().unwrap())
        .start()
        .await;
    wait_until("the store has skipped a login", async || {
        let status = node.admin().get("/status").await.text();
        status.contains("correct the password file")
    })
    .await;
    assert_eq!(account.lock().unwrap().refusals, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_validation_is_a_fault_until_the_role_is_granted() {
    let status = Arc::new(Mutex::new(200));
    let shared = Arc::clone(&status);
    let keystone = mock_server("x-subject-token: own", move |method, _| {
        let mut body = token_body(json!({"roles": [{"name": "member"}]}));
        body["error"] = json!({"message": "Not authorized: identity:validate_token."});
        let validation = *shared.lock().unwrap();
        (
            if method == "POST" { 201 } else { validation },
            body.to_string(),
        )
    })
    .await;
    let node = keystone_node(1, "right")
        .set("auth.keystone.auth_url", keystone)
        .start()
        .await;
    let check = node.command_ok(&["check"]).await;
    assert!(check.contains("neither the role `service`"), "{check}");

    *status.lock().unwrap() = 403;
    client_with_new_token(&node).list("").await.expect(503);
    wait_for_login_faults(&node, 1.0).await;

    // No client calls a node that has left the load balancer.
    *status.lock().unwrap() = 200;
    wait_for_login_faults(&node, 0.0).await;
    assert!(!node.command_ok(&["status"]).await.contains("Keystone"));
}

/// Starts a stopped member, and waits until `/ready` fails with `cause`.
async fn restart_until_not_ready(node: &mut Node, cause: &str) {
    node.restart_until(503).await;
    wait_until(cause, async || {
        let ready = node.admin().get("/ready").await.json();
        ready["reasons"].to_string().contains(cause)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_not_ready_while_its_first_login_gets_no_answer() {
    let port = free_port();
    start_keystone(port).await;
    let [_peer, mut node] =
        start_two(|_| with_long_election_timeout(keystone_node(port, "right"))).await;

    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    node.stop().await;
    node.configure(
        "auth.keystone.auth_url",
        format!("http://{}", silent.local_addr().unwrap()),
    );
    node.configure("auth.keystone.timeout", "2m");
    restart_until_not_ready(&mut node, "has not answered").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_not_ready_while_a_store_refuses_its_credentials() {
    let bucket = |url: &str| -> toml::Table {
        let text = format!(
            "name = 'bucket'\ntype = 's3'\ns3 = {{endpoint = '{url}', bucket = 'b', access_key = 'a', secret_key = 's'}}"
        );
        text.parse().unwrap()
    };
    let (accepting, _) = mock_s3().await;
    let [_peer, mut node] = start_two(|_| {
        with_long_election_timeout(Setup::new()).set("stores", vec![bucket(&accepting)])
    })
    .await;

    let refusing = mock_server("server: mock", |_, _| (403, String::new())).await;
    node.stop().await;
    node.configure("stores", vec![bucket(&refusing)]);
    restart_until_not_ready(&mut node, "403").await;
}
