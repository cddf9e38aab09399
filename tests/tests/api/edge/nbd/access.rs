//! Tests which images an NBD client may read, and when its access ends.

use std::{
    os::unix::fs::PermissionsExt as _,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use glimpse_tests::{
    Fault, FaultProxy, Node, Setup, command, free_address, glimpse, mock_http, wait_until,
};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    sync::Mutex,
};
use toml::toml;

use super::{MIB, client::*, connect, edge_setup, sparse_image_data};
use crate::auth::keystone::token_body;

/// Starts a node from which an open disk can be read only for as long as the login has access.
async fn start_without_holds() -> Node {
    Setup::new().set("api.hold_ttl", "0s").start().await
}

/// Waits until reading the first bytes fails with `EPERM`.
async fn wait_until_denied(nbd: NbdClient) -> NbdClient {
    let nbd = Mutex::new(nbd);
    wait_until("reads are denied", async || {
        nbd.lock().await.read(0, 9).await == Err(EPERM)
    })
    .await;
    nbd.into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_image_listener_exports_only_that_image() {
    let origin = start_without_holds().await;
    let id = origin
        .client()
        .create_active(json!({}), sparse_image_data())
        .await;
    let other = origin
        .client()
        .create_active(json!({}), sparse_image_data())
        .await;
    let listen = free_address();
    let image = id.as_str();
    let nbd = toml! { listen = listen image = image };
    let address = nbd["listen"].as_str().unwrap().to_owned();
    let edge = Setup::new()
        .set("edge.upstream", origin.url())
        .set("edge.authorization_ttl", "1s")
        .set("edge.nbd", vec![nbd]);
    let _edge = edge.start().await;
    let mut request = NbdClient::connect_tcp(&address).await.handshake(3).await;
    assert_eq!(
        request.exchange_option(LIST, &[]).await,
        [(2, encode_string(&id)), (ACK, vec![])]
    );
    assert_eq!(
        request
            .final_reply_type(GO, &encode_export_option(&other))
            .await,
        UNKNOWN
    );
    assert_eq!(
        request
            .final_reply_type(INFO, &encode_export_option(&id))
            .await,
        ACK
    );

    let mut nbd = NbdClient::connect_tcp(&address).await.open("").await;
    assert!(nbd.read(0, MIB).await.unwrap() == sparse_image_data()[..MIB]);
    origin.client().remove(&id).await.expect(204);
    let mut nbd = wait_until_denied(nbd).await;
    assert_eq!(nbd.read(MIB, 9).await, Err(EPERM), "not even its zeros");
    assert_eq!(
        nbd.send_command(STATUS, 0, 0, MIB).await,
        [ReplyPart::End(EPERM)]
    );
    assert_eq!(
        request
            .final_reply_type(GO, &encode_export_option(&id))
            .await,
        UNKNOWN
    );
}

/// Starts a mock Keystone whose tokens are numbers. Tokens below the returned counter are invalid. Every token belongs
/// to a member of project `p`, except the token `stranger`.
pub(crate) async fn start_mock_keystone() -> (String, Arc<AtomicUsize>) {
    let valid_from = Arc::new(AtomicUsize::new(0));
    let minimum = Arc::clone(&valid_from);
    let url = mock_http(move |request| {
        let minimum = minimum.load(Ordering::SeqCst);
        let asked = request.headers.get("x-subject-token").map(String::as_str);
        let (status, project) = match asked {
            None => (201, "p"),
            Some("stranger") => (200, "q"),
            Some(number) if number.parse::<usize>().unwrap() >= minimum => (200, "p"),
            Some(_) => (404, "p"),
        };
        let roles = json!([{"id": "2", "name": "member"}, {"id": "3", "name": "reader"}]);
        let project = json!({"id": project, "name": project, "domain": {"id": "default"}});
        let body = token_body(json!({"roles": roles, "project": project})).to_string();
        (
            status,
            format!("x-subject-token: {minimum}\r\n"),
            body.into(),
        )
    });
    (url.await, valid_from)
}

#[tokio::test(flavor = "multi_thread")]
async fn nbd_listener_renews_expired_token_during_connection() {
    let (keystone, valid_from) = start_mock_keystone().await;
    let data = sparse_image_data();
    let origin = Setup::new()
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", keystone.as_str())
        .set("auth.keystone.password", "secret")
        .set("auth.keystone.token_cache_time", "0s")
        .set("api.hold_ttl", "0s");
    let origin = origin.start().await;
    let private = async |token| {
        let client = origin.client().with_header("x-auth-token", token);
        client
            .create_active(json!({"visibility": "private"}), data.clone())
            .await
    };
    let (own, foreign) = (private("0").await, private("stranger").await);
    let clouds = origin.folder().join("clouds.yaml");
    let login =
        |auth: &str| std::fs::write(&clouds, format!("clouds:\n  host:\n    auth: {{{auth}}}\n"));
    login(&format!(
        "auth_url: '{keystone}', username: u, password: w, project_name: p"
    ))
    .unwrap();
    let keys = [("credentials", clouds.to_str().unwrap()), ("cloud", "host")];
    let edge = edge_setup(&origin.url(), &keys)
        .set("edge.authorization_ttl", "1s")
        .set("edge.nbd_limits.min_login_interval", "10ms");
    let edge = edge.start().await;
    let stranger = edge.client().with_header("x-auth-token", "stranger");
    stranger.download(&foreign).await.expect(200);

    let mut request = connect(&edge).await.handshake(3).await;
    assert_eq!(
        request
            .final_reply_type(GO, &encode_export_option(&foreign))
            .await,
        UNKNOWN
    );
    let mut nbd = connect(&edge).await.open(&own).await;
    assert!(nbd.read(4 * MIB, 9).await.unwrap() == data[4 * MIB..][..9]);
    valid_from.store(1, Ordering::SeqCst);
    assert!(nbd.read(0, 9).await.unwrap() == data[..9]);

    // The next login uses another project's token.
    login("token: stranger").unwrap();
    valid_from.store(2, Ordering::SeqCst);
    wait_until_denied(nbd).await;
    assert!(!edge.complete_log().await.contains("stranger"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_or_unusable_nbd_listeners_are_rejected() {
    let listeners = vec![
        toml! { listen = "0.0.0.0:10809" },
        toml! { listen = "127.0.0.1:10809" socket = "nbd" },
        toml! { socket = "nbd" image = "cirros" },
        toml! { socket = "nbd" credentials = "missing.yaml" cloud = "host" },
        toml! { listen = "0.0.0.0:10809" allow_insecure = true },
    ];
    let edge = Setup::new().set("edge.upstream", "http://127.0.0.1:1");
    let output = edge
        .set("edge.nbd", listeners)
        .prepare()
        .command(&["check"])
        .await;
    let message = output.stdout + &output.stderr;
    assert_eq!(output.code, Some(2));
    for key in ["[0].listen", "[1].listen", "[2].image", "[3].credentials"] {
        assert!(
            message.contains(&format!("edge.nbd{key}")),
            "{key}: {message}"
        );
    }
    assert!(!message.contains("edge.nbd[4]"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nbd_command_exports_image_by_name() {
    let origin = start_without_holds().await;
    let data = sparse_image_data();
    let id = origin
        .client()
        .create_active(json!({"name": "disk"}), data.clone())
        .await;
    let edge = Setup::new().set("edge.upstream", origin.url());
    let edge = edge.set("edge.authorization_ttl", "1s").start().await;
    let endpoint = edge.url();
    let path = edge.folder().join("export");
    let args = |image, how, place| {
        [
            "edge",
            "export",
            image,
            how,
            place,
            "--endpoint",
            endpoint.as_str(),
        ]
    };
    let open = glimpse(edge.folder(), &args("disk", "--listen", "0.0.0.0:0"), &[]).await;
    assert_eq!(open.code, Some(2), "{open:?}");
    let none = glimpse(edge.folder(), &args("none", "--socket", "export"), &[]).await;
    assert!(none.code == Some(1) && !path.exists(), "{none:?}");

    let mut export = command(edge.folder(), &args("disk", "--socket", "export"), &[])
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    let uri = lines.next_line().await.unwrap().unwrap();
    assert_eq!(uri, format!("nbd+unix:///?socket={}", path.display()));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let mut nbd = NbdClient::connect_unix(&path).await.open("").await;
    assert!(nbd.read(7, data.len() - 7).await.unwrap() == data[7..]);
    let map = ReplyPart::Extents(vec![(1 << 20, 0), (2 << 20, 3), (1, 0)]);
    assert_eq!(nbd.send_command(STATUS, 0, 0, 3 * MIB + 1).await, [map]);
    origin.client().remove(&id).await.expect(204);
    let nbd = wait_until_denied(nbd).await;

    let pid = rustix::process::Pid::from_raw(export.id().unwrap() as i32).unwrap();
    rustix::process::kill_process(pid, glimpse_tests::Signal::TERM).unwrap();
    assert_eq!(nbd.wait_for_close().await, 0);
    assert!(export.wait().await.unwrap().success() && !path.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn read_waits_for_authorization_during_outage() {
    let origin = Setup::new().set("api.chunks", false).start().await;
    let data = sparse_image_data();
    let id = origin.client().create_active(json!({}), data.clone()).await;
    let proxy = FaultProxy::start(origin.address(), Fault::Cut, 0, 0).await;
    let edge = edge_setup(&proxy.url(), &[])
        .set("edge.health_interval", "100ms")
        .set("edge.authorization_ttl", "1s")
        .set("edge.offline_grace", "0s")
        .set("edge.unverified", "serve");
    let edge = edge.start().await;
    let mut nbd = connect(&edge).await.open(&id).await;
    // A chunk that has not been fetched yet is not reported as zeros.
    assert_eq!(
        nbd.send_command(STATUS, 0, MIB, MIB).await,
        [ReplyPart::Extents(vec![(1 << 20, 0)])]
    );
    assert!(nbd.read(0, 2 * MIB).await.unwrap() == data[..2 * MIB]);
    assert_eq!(
        nbd.send_command(STATUS, 0, MIB, MIB).await,
        [ReplyPart::Extents(vec![(1 << 20, 3)])]
    );

    proxy.fail_after(Fault::Cut, 0);
    wait_until("the right has ended", async || {
        edge.client().range(&id, "bytes=0-0").await.status == 503
    })
    .await;
    nbd.send(&encode_request(READ, 0, 5, 9)).await;
    // This invalid command needs no authorization, so it is answered before the pending read.
    assert_eq!(
        nbd.send_command(99, 0, 0, 0).await,
        [ReplyPart::End(EINVAL)]
    );
    proxy.end_outage();
    assert_eq!(
        nbd.read_reply().await,
        (5, vec![ReplyPart::Data(5, data[5..14].to_vec())])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nbd_read_waits_for_the_whole_image_unless_edge_serves_unverified() {
    let origin = Setup::new().set("api.chunks", false).start().await;
    let id = origin
        .client()
        .create_active(json!({}), sparse_image_data())
        .await;
    let data = sparse_image_data();
    for (unverified, chunks) in [("serve", 1), ("downloads", 4), ("hold", 4)] {
        let edge = edge_setup(&origin.url(), &[]).set("edge.unverified", unverified);
        let edge = edge.start().await;
        let mut nbd = connect(&edge).await.open(&id).await;
        assert_eq!(nbd.read(5, 9).await.unwrap(), data[5..14]);
        let received = edge.metric("edge_link_bytes_total").await as usize;
        assert_eq!(received / MIB, chunks, "{unverified}");
    }
}
