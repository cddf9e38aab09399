//! Tests for a site that is too large for each edge to check every other one.

use std::time::Duration;

use futures_util::future::join_all;
use glimpse_tests::{Fault, FaultProxy, Node, Setup, TestAuthority, eventually, free_address};

use super::{
    MIB, UpstreamNode, chunks_fetched, owner_client,
    site::{fetched_by, wait_for_peers},
};

/// The number of peers that an edge checks regularly.
const NEIGHBOURS: usize = 4;

pub(super) fn free_addresses(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|_| free_address()))
}

pub(super) fn member_setup(
    upstream: &UpstreamNode,
    ca: &TestAuthority,
    listen: &str,
    peers: &[String],
) -> Setup {
    let setup = upstream
        .edge_setup()
        .set("edge.health_interval", "200ms")
        .set("edge.site.listen", listen)
        .set("edge.site.peers", peers.to_vec())
        .set("cache.peer_timeout", "2m");
    let tls = ca.write(setup.folder(), "edge.site");
    setup.set("edge.site.tls", tls)
}

/// Waits until some link has carried several health checks, and returns for each link whether it carried any.
async fn links_in_use(links: &[FaultProxy]) -> Vec<bool> {
    let before = Vec::from_iter(links.iter().map(FaultProxy::bytes_forwarded));
    eventually("several rounds of health checks", async || {
        let pairs = links.iter().zip(&before);
        let added = Vec::from_iter(pairs.map(|(link, before)| link.bytes_forwarded() - before));
        let is_enough = added.iter().any(|bytes| *bytes > 3000);
        is_enough.then(|| Vec::from_iter(added.iter().map(|bytes| *bytes > 0)))
    })
    .await
}

/// Waits until `edge` checks only its neighbours, and returns for each link whether it leads to one.
async fn wait_for_neighbours(edge: &Node, links: &[FaultProxy]) -> Vec<bool> {
    eventually("only the neighbours are checked", async || {
        wait_for_peers(edge, links.len()).await;
        let in_use = links_in_use(links).await;
        let count = in_use.iter().filter(|is_used| **is_used).count();
        (count == NEIGHBOURS).then_some(in_use)
    })
    .await
}

/// Starts seven edges with a link to each, and returns them with the setup of another edge that lists the links as its
/// peers. Only that edge uses the links, so no other edge can tell it that one of them has failed.
async fn site_behind_links(upstream: &UpstreamNode) -> (Vec<Node>, Vec<FaultProxy>, Setup) {
    let ca = TestAuthority::generate();
    let listen = free_addresses(8);
    let mut others = Vec::new();
    let mut links = Vec::new();
    for address in &listen[1..] {
        others.push(
            member_setup(upstream, &ca, address, &listen[1..])
                .start()
                .await,
        );
        links.push(FaultProxy::start(address.clone(), Fault::Cut, 0, 0).await);
    }
    let peers = Vec::from_iter(links.iter().map(|link| link.url().replace("http://", "")));
    (
        others,
        links,
        member_setup(upstream, &ca, &listen[0], &peers),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_edge_rediscovers_surviving_peers() {
    let upstream = UpstreamNode::start().await;
    let (others, links, setup) = site_behind_links(&upstream).await;
    let edge = setup.start().await;
    let is_neighbour = wait_for_neighbours(&edge, &links).await;

    // The edge is cut off from the whole site, and its neighbours do not return.
    for link in &links {
        link.fail_after(Fault::Cut, 0);
    }
    wait_for_peers(&edge, 0).await;
    let mut remaining = Vec::new();
    for (mut other, is_neighbour) in others.into_iter().zip(is_neighbour) {
        if is_neighbour {
            other.kill()
        } else {
            remaining.push(other)
        }
    }
    wait_for_all(&remaining).await;
    links.iter().for_each(FaultProxy::end_outage);
    wait_for_peers(&edge, remaining.len()).await;

    let (id, data) = upstream.upload_image(8 * MIB, 3).await;
    for reader in [&remaining[0], &edge] {
        assert!(owner_client(reader).download(&id).await.expect(200).body == data);
    }
    assert_eq!(fetched_by(&remaining).await, 8);
    assert_eq!(chunks_fetched(&edge).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn download_completes_when_unmonitored_peer_hangs() {
    let upstream = UpstreamNode::start().await;
    let (_others, links, setup) = site_behind_links(&upstream).await;
    let edge = setup.set("edge.health_timeout", "3s").start().await;
    let is_neighbour = wait_for_neighbours(&edge, &links).await;
    let unchecked = is_neighbour
        .iter()
        .position(|condition| !*condition)
        .unwrap();

    let (id, data) = upstream.upload_image(24 * MIB, 1).await;
    links[unchecked].pause_after(0);
    // Without a health check, a request to the silent peer would wait for two minutes.
    let client = owner_client(&edge);
    let response = tokio::time::timeout(Duration::from_secs(60), client.download(&id)).await;
    assert!(response.unwrap().expect(200).body == data);
}

pub(super) async fn wait_for_all(edges: &[Node]) {
    for edge in edges {
        wait_for_peers(edge, edges.len() - 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_state_spreads_through_large_site() {
    let upstream = UpstreamNode::start().await;
    let ca = TestAuthority::generate();
    let peers = free_addresses(12);
    let start = |listen: &String| member_setup(&upstream, &ca, listen, &peers).start();
    let mut edges = join_all(peers.iter().map(start)).await;
    wait_for_all(&edges).await;
    edges[0].kill();
    wait_for_all(&edges[1..]).await;
    edges[0].restart().await;
    wait_for_all(&edges).await;

    let (id, data) = upstream.upload_image(4 * MIB, 2).await;
    let downloads = edges
        .iter()
        .map(async |edge| owner_client(edge).download(&id).await);
    for response in join_all(downloads).await {
        assert!(response.expect(200).body == data);
    }
    assert_eq!(fetched_by(&edges).await, 4);
}
