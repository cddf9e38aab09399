//! What nodes and edges report to systemd. A datagram socket takes the place of systemd's. Stage `package` runs the
//! units, including the mount's, under the real one.

use std::{io::ErrorKind, os::unix::net::UnixDatagram};

use glimpse_tests::{Setup, eventually, free_port};
use serde_json::json;

struct Systemd {
    socket: UnixDatagram,
}

impl Systemd {
    fn supervise(setup: Setup) -> (Self, Setup) {
        let path = setup.folder().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        let setup = setup.env("NOTIFY_SOCKET", path.to_str().unwrap());
        (Self { socket }, setup)
    }

    fn receive(&self) -> Option<String> {
        let mut buffer = [0; 4096];
        match self.socket.recv(&mut buffer) {
            Ok(length) => Some(String::from_utf8_lossy(&buffer[..length]).into_owned()),
            Err(cause) if cause.kind() == ErrorKind::WouldBlock => None,
            Err(cause) => panic!("{cause}"),
        }
    }

    /// Skips messages until one contains `text`, and returns that one.
    async fn wait_for(&self, text: &str) -> String {
        eventually(text, async || {
            self.receive().filter(|message| message.contains(text))
        })
        .await
    }
}

#[tokio::test]
async fn node_reports_its_lifecycle_to_systemd() {
    let (systemd, setup) = Systemd::supervise(Setup::new());
    let mut node = setup.prepare();
    node.spawn();
    systemd.wait_for("STATUS=Starting").await;
    systemd.wait_for("READY=1").await;
    node.client().create_queued(json!({})).await;
    assert!(node.stop().await.success());
    systemd.wait_for("STOPPING=1").await;
}

#[tokio::test]
async fn node_and_edge_ask_systemd_for_time_while_an_upload_runs() {
    let upstream = Setup::new().start().await;
    let edge = Setup::new().set("edge.upstream", upstream.url());
    for setup in [Setup::new(), edge] {
        let (systemd, setup) = Systemd::supervise(setup);
        let mut node = setup.start().await;
        let id = node.client().create_queued(json!({})).await;
        let mut upload = node.stalled_upload(&id, 4).await;
        node.terminate();

        let message = systemd.wait_for("EXTEND_TIMEOUT_USEC=").await;
        assert!(message.contains("waiting for uploads"), "{message}");
        let (_, micros) = message.lines().next().unwrap().split_once('=').unwrap();
        assert!(micros.parse::<u64>().unwrap() > 60_000_000, "{message}");

        upload.send("d").await;
        let head = upload.read_head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 204"), "{head}");
        // A full socket would block the process's further messages.
        eventually("the process exits", || {
            while systemd.receive().is_some() {}
            std::future::ready((!node.is_running()).then_some(()))
        })
        .await;
    }
}

#[tokio::test]
async fn edge_reports_ready_while_its_upstream_is_down() {
    let upstream = format!("http://127.0.0.1:{}", free_port());
    let (systemd, setup) = Systemd::supervise(Setup::new().set("edge.upstream", upstream));
    let mut edge = setup.prepare();
    edge.spawn();
    systemd.wait_for("READY=1").await;
    edge.admin().call("GET", "/ready").send().await.expect(200);
    assert!(edge.stop().await.success());
    systemd.wait_for("STOPPING=1").await;
}

#[tokio::test]
async fn node_without_quorum_tells_systemd_it_is_waiting() {
    let ports = [free_port(), free_port()];
    let (systemd, setup) = Systemd::supervise(Setup::new().member(&ports, 0));
    let mut first = setup.prepare();
    first.spawn();
    let message = systemd.wait_for("READY=1").await;
    assert!(message.contains("Waiting for a quorum"), "{message}");
    let mut second = Setup::new().member(&ports, 1).start().await;
    systemd.wait_for("STATUS=Serving").await;

    second.kill();
    first.kill();
    while systemd.receive().is_some() {}
    first.spawn();
    let message = systemd.wait_for("READY=1").await;
    assert!(message.contains("to elect a leader"), "{message}");
    second.restart().await;
    systemd.wait_for("STATUS=Serving").await;
}

#[tokio::test]
async fn node_that_fails_to_start_never_reports_ready() {
    let (systemd, setup) = Systemd::supervise(Setup::new());
    let mut node = setup.prepare();
    let _taken = std::net::TcpListener::bind(node.address()).unwrap();
    node.spawn();
    assert!(!node.wait_for_exit().await.success());
    while let Some(message) = systemd.receive() {
        assert!(!message.contains("READY"), "{message}");
    }
}

#[tokio::test]
async fn missing_notify_socket_only_warns() {
    let setup = Setup::new();
    let missing = setup.folder().join("missing");
    let setup = setup.env("NOTIFY_SOCKET", missing.to_str().unwrap());
    let node = setup.start().await;
    node.wait_for_log("cannot report to systemd").await;
}
