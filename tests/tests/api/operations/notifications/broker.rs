//! Tests the AMQP connection against a server that accepts it and never replies.

use std::{fs, time::Duration};

use glimpse_tests::{Node, Setup, wait_until};
use tokio::{io::AsyncReadExt as _, net::TcpListener, time::timeout};

use super::{create, with_webhooks};

const PROTOCOL_HEADER: &[u8] = b"AMQP\x00\x00\x09\x01";

/// Counts the node's threads that serve an AMQP connection.
fn count_connection_threads(node: &Node) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok())
        .filter(|name| name.starts_with("lapin"))
        .count()
}

#[tokio::test]
async fn silent_broker_leaks_no_resources() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("rabbit://a:b@{}/", listener.local_addr().unwrap());
    let mut node = with_webhooks(Setup::new(), Vec::new())
        .set("notifications.amqp.transport_url", url)
        .set("notifications.timeout", "1s")
        .start()
        .await;
    create(&node, "a").await;
    let three_attempts = async {
        let mut closed = 0;
        while closed < 3 {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut received = Vec::new();
            socket.read_to_end(&mut received).await.unwrap();
            closed += usize::from(received.starts_with(PROTOCOL_HEADER));
        }
    };
    timeout(Duration::from_secs(60), three_attempts)
        .await
        .expect("the node did not open and close three connections");
    node.wait_for_log("no reply within notifications.timeout")
        .await;
    // One thread serves the current attempt, and that of the previous attempt may still be ending.
    wait_until("the end of the old connections' threads", async || {
        (1..=2).contains(&count_connection_threads(&node))
    })
    .await;
    assert_eq!(node.metric("notifications_backlog").await, 1.0);
    assert!(node.stop().await.success());
}
