//! Tests that `glimpse doctor` fails on an edge whose port is blocked, and not on one whose peer is switched off. The
//! Ansible role stops if it fails on the first host.

use glimpse_tests::{Node, Setup, TestAuthority, eventually};
use serde_json::json;

use super::{COMPUTE, Host, mock_host::MockHost, start_node};
use crate::edge::{
    UpstreamNode,
    large_site::{free_addresses, member_setup},
};

/// Waits until `doctor` prints `text`, and returns its exit code.
async fn wait_for_doctor(edge: &Node, text: &str) -> Option<i32> {
    eventually(text, async || {
        let output = edge.command(&["doctor"]).await;
        output.stdout.contains(text).then_some(output.code)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn host_reports_unreachable_peer_and_passes() {
    let node = start_node(Setup::new()).await;
    let peer = MockHost::unreachable();
    peer.announce(&node, COMPUTE).await;

    let host = Host::start(&node).await;
    eventually("the peer learns that it is unreachable", async || {
        (peer.announce(&node, COMPUTE).await["is_unreachable"] == true).then_some(())
    })
    .await;
    host.edge.command_ok(&["doctor"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_port_of_group_is_named() {
    let node = start_node(Setup::new()).await;
    let host = Host::start(&node).await;
    host.wait_for_group(0).await;
    host.edge.command_ok(&["doctor"]).await;

    // Loopback has no firewall, so the mock reports what a host behind one would.
    let mut peer = MockHost::unreachable();
    let group = peer.announce(&node, COMPUTE).await;
    peer.announcement["complaint"] = json!({"host": group["check"], "is_unreachable": true});
    peer.announce(&node, COMPUTE).await;
    let problem = format!("cannot connect to {}", host.address);
    assert_eq!(wait_for_doctor(&host.edge, &problem).await, Some(1));

    // One request from another host shows that the port has been opened.
    peer.check_port(&host.address).await;
    host.edge.command_ok(&["doctor"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_edge_of_site_passes_while_peer_is_off() {
    let upstream = UpstreamNode::start().await;
    let peers = free_addresses(2);
    let edge = member_setup(&upstream, &TestAuthority::generate(), &peers[0], &peers)
        .start()
        .await;
    let note = format!("{}  is down", peers[1]);
    assert_eq!(wait_for_doctor(&edge, &note).await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_port_of_site_is_named() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let addresses = free_addresses(3);
    let (blocked_address, open_address) = (&addresses[0], &addresses[1]);

    // The second edge knows the first by an address at which nothing listens.
    let blocked = member_setup(&upstream, &authority, blocked_address, &addresses[..2]);
    let blocked = blocked.set("edge.health_interval", "50ms").start().await;
    let open = member_setup(&upstream, &authority, open_address, &addresses[1..]);
    let open = open.start().await;

    let problem = format!("none connects to {blocked_address}");
    assert_eq!(wait_for_doctor(&blocked, &problem).await, Some(1));
    open.command_ok(&["doctor"]).await;
}
