//! Tests for who is in a group, and for what its hosts get from each other.

use glimpse_tests::{Setup, random_bytes};
use serde_json::json;

use super::{
    CHUNKS, COMPUTE, Host, Image, TOKEN_PREFIX, client_in, mock_host::MockHost, start_node,
};
use crate::edge::{MIB, chunks_fetched};

#[tokio::test(flavor = "multi_thread")]
async fn other_project_or_label_forms_separate_group() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let first = Host::start(&node).await;
    first.wait_for_image(&image).await;

    for (project, label) in [("tenant", ""), (COMPUTE, "rack-2")] {
        let with_label = |setup: Setup| setup.set("edge.sharing.group", label);
        let one = Host::start_with(&node.url(), project, with_label).await;
        one.wait_for_image(&image).await;
        assert_eq!(one.bytes_from_peers().await, 0);

        let two = Host::start_with(&node.url(), project, with_label).await;
        two.wait_for_image(&image).await;
        two.wait_for_group(1).await;
        assert!(one.bytes_to_peers().await >= MIB);
    }
    assert_eq!(first.bytes_to_peers().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_learns_no_address_and_gets_no_connection() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let host = Host::start(&node).await;
    host.wait_for_image(&image).await;
    host.wait_for_group(0).await;

    let tenant = MockHost::with_wrong_data();
    let group = tenant.announce(&node, "tenant").await;
    assert!(group["peers"] == 0 && group["check"].is_null(), "{group}");
    for index in 0..CHUNKS {
        assert_eq!(tenant.fetch(&node, "tenant", &image, index).await, None);
    }

    // The tenant is the latest caller of every chunk, so it would be the next host's source.
    let next = Host::start(&node).await;
    next.wait_for_image(&image).await;
    next.wait_for_group(1).await;
    assert_eq!(tenant.requests(), Vec::<String>::new());

    // With the hosts' project, the same requests do give the address.
    let member = MockHost::unreachable();
    let referrals = member.fetch(&node, COMPUTE, &image, 0).await.unwrap();
    assert!(referrals.contains(&host.address), "{referrals}");
    assert_eq!(member.announce(&node, COMPUTE).await["peers"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_lone_host_gets_parts_and_nobody_is_referred_to_it() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let [first, second] = [(); 2].map(|()| MockHost::unreachable());

    assert!(first.gets_parts(&node, &image, 0).await);
    assert!(first.gets_parts(&node, &image, 0).await);
    assert!(!second.gets_parts(&node, &image, 0).await);
    assert_eq!(second.fetch(&node, COMPUTE, &image, 0).await, None);
    assert!(first.fetch(&node, COMPUTE, &image, 0).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn download_through_host_announces_nothing() {
    let node = start_node(Setup::new()).await;
    let hosts = [Host::start(&node).await, Host::start(&node).await];
    hosts[1].wait_for_group(1).await;

    // The hosts seed only public images.
    let data = random_bytes(CHUNKS * MIB, 2);
    let attributes = json!({"visibility": "community"});
    let id = client_in("tenant", &node)
        .create_active(attributes, data.clone())
        .await;
    for host in &hosts {
        let response = client_in("tenant", &host.edge).download(&id).await;
        assert!(response.expect(200).body == data);
        assert_eq!(chunks_fetched(&host.edge).await, CHUNKS);
        assert_eq!(host.bytes_from_peers().await, 0);
    }

    // The node has put the hosts neither into the tenant's group, nor into their own as holders of this image.
    let (image, caller) = (Image { id, data }, MockHost::unreachable());
    assert_eq!(caller.announce(&node, "tenant").await["peers"], 0);
    for project in ["tenant", COMPUTE] {
        assert_eq!(caller.fetch(&node, project, &image, 0).await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_port_needs_ticket_for_caller_and_chunk() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let host = Host::start(&node).await;
    host.wait_for_image(&image).await;

    let (member, stranger) = (MockHost::unreachable(), MockHost::unreachable());
    let referrals = member.fetch(&node, COMPUTE, &image, 0).await.unwrap();
    let ticket = referrals.split_whitespace().nth(2).unwrap();
    let ticket = format!("glimpse-peer-ticket: {ticket}\r\n");
    let token = format!("x-auth-token: {TOKEN_PREFIX}{COMPUTE}\r\n");

    for (caller, index, header) in [
        (&member, 0, ""),
        (&member, 0, token.as_str()),
        (&member, 1, ticket.as_str()),
        (&stranger, 0, ticket.as_str()),
    ] {
        let response = caller.ask_peer(&host.address, &image, index, header).await;
        assert!(response.starts_with(b"HTTP/1.1 403"), "{index} {header}");
    }
    assert_eq!(host.bytes_to_peers().await, 0);

    let response = member.ask_peer(&host.address, &image, 0, &ticket).await;
    assert!(response.starts_with(b"HTTP/1.1 200") && response.len() > MIB);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_token_reaches_peer() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let peer = MockHost::with_wrong_data();
    peer.fetch_all(&node, &image).await;

    let host = Host::start(&node).await;
    host.wait_for_image(&image).await;
    let requests = peer.requests().concat().to_ascii_lowercase();
    assert!(requests.contains("get /v1/chunks/"), "{requests}");
    for secret in [TOKEN_PREFIX, "-token:", "authorization:", "glimpse-host:"] {
        assert!(!requests.contains(secret), "{requests}");
    }
}
