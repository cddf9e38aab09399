//! Tests that `0.0.0.0` and `[::]` both work as the address for other edges, whichever family the cloud uses.

use futures_util::future::join_all;
use glimpse_tests::{Node, Setup, TestAuthority, free_port};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use super::{COMPUTE, Host, Image, start_node};
use crate::edge::{UpstreamNode, large_site::member_setup, site::wait_for_peers, status};

/// Forwards an IPv6 address to the node, and returns its URL.
async fn ipv6_url(node: &Node) -> String {
    let listener = TcpListener::bind("[::1]:0")
        .await
        .expect("IPv6 on loopback");
    let own = listener.local_addr().unwrap();
    let target = node.address();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await.ok() });
        }
    });
    format!("http://{own}")
}

/// Checks that two hosts that listen on `wildcard` give each other the address `announced`, and share an image.
async fn assert_hosts_share(node: &Node, upstream: &str, wildcard: &str, announced: &str) {
    let image = Image::publish(node).await;
    let mut hosts = Vec::new();
    for others in 0..2 {
        let port = free_port();
        let listen = |setup: Setup| setup.set("edge.sharing.listen", format!("{wildcard}:{port}"));
        let host = Host::start_with(upstream, COMPUTE, listen).await;
        host.wait_for_group(others).await;
        host.wait_for_image(&image).await;

        let shown = status(&host.edge).await;
        assert_eq!(shown["sharing"]["address"], format!("{announced}:{port}"));
        hosts.push(host);
    }
    assert!(hosts[1].bytes_from_peers().await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_on_ipv4_wildcard_share_in_ipv6_cloud() {
    let node = start_node(Setup::new()).await;
    assert_hosts_share(&node, &ipv6_url(&node).await, "0.0.0.0", "[::1]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_on_either_wildcard_share_in_ipv4_cloud() {
    for wildcard in ["0.0.0.0", "[::]"] {
        let node = start_node(Setup::new()).await;
        assert_hosts_share(&node, &node.url(), wildcard, "127.0.0.1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn site_on_ipv4_wildcard_forms_over_ipv6() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let ports = [free_port(), free_port()];
    let peers = ports.map(|port| format!("[::1]:{port}"));
    let start =
        |port: u16| member_setup(&upstream, &authority, &format!("0.0.0.0:{port}"), &peers).start();
    for edge in &join_all(ports.map(start)).await {
        wait_for_peers(edge, 1).await;
    }
}
