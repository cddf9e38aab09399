//! Tests that `glimpse doctor` fails on an edge whose port is blocked or whose peer's responses stall, and not on one
//! whose peer is switched off. The Ansible role stops if it fails on the first host.

use glimpse_tests::{Fault, FaultProxy, Node, Setup, TestAuthority, eventually, wait_until};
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
    wait_until("the peer learns that it is unreachable", async || {
        peer.announce(&node, COMPUTE).await["is_unreachable"] == true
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
    let shown = host.edge.command_ok(&["edge", "status"]).await;
    assert!(shown.contains(&problem), "{shown}");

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

/// Starts a link to `address` on which every connection stalls after a few kilobytes, as with a wrong MTU.
async fn start_narrow_link(address: &str) -> FaultProxy {
    FaultProxy::start(address.to_owned(), Fault::Stall, 8 << 10, usize::MAX).await
}

/// Checks that `doctor` and the status report the link, and that they stop once it is repaired.
async fn assert_stall_is_reported_until_repair(edge: &Node, link: &FaultProxy) {
    assert_eq!(wait_for_doctor(edge, "the same MTU").await, Some(1));
    let shown = edge.command_ok(&["edge", "status"]).await;
    let problem = format!("{}: responds, but", link.url().replace("http:", "https:"));
    assert!(
        shown.contains(&problem) && shown.contains("the same MTU"),
        "{shown}"
    );

    link.cancel_remaining_faults();
    wait_until("the status has no problem", async || {
        let shown = edge.command_ok(&["edge", "status"]).await;
        !shown.contains("peer problem")
    })
    .await;
    edge.command_ok(&["doctor"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_responses_in_group_are_reported_until_repair() {
    let node = start_node(Setup::new()).await;
    let host = Host::start(&node).await;
    host.wait_for_group(0).await;

    // A real host announces its own address, so the mock announces the link. It leads to the host's own listener.
    let link = start_narrow_link(&host.address).await;
    let mut peer = MockHost::unreachable();
    peer.announcement["host"]["address"] = json!(link.url().replace("http://", ""));
    let group = peer.announce(&node, COMPUTE).await;
    peer.announcement["host"]["key"] = group["check"]["key"].clone();
    peer.announce(&node, COMPUTE).await;

    assert_stall_is_reported_until_repair(&host.edge, &link).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_responses_in_site_are_reported_until_repair() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let addresses = free_addresses(2);
    let other = member_setup(&upstream, &authority, &addresses[1], &addresses);
    let _other = other.start().await;

    let link = start_narrow_link(&addresses[1]).await;
    let peers = [link.url().replace("http://", "")];
    let edge = member_setup(&upstream, &authority, &addresses[0], &peers);
    assert_stall_is_reported_until_repair(&edge.start().await, &link).await;
}
