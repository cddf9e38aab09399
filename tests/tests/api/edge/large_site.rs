//! Tests for a site that is too large for each edge to check every other one.

use std::time::Duration;

use futures_util::future::join_all;
use glimpse_tests::{Fault, FaultProxy, Node, Setup, TestAuthority, eventually, free_port};

use super::{
    MIB, UpstreamNode, owner,
    site::{fetched_by, wait_for_peers},
};

/// The number of peers that an edge checks regularly.
const NEIGHBOURS: usize = 4;

fn addresses(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|_| format!("127.0.0.1:{}", free_port())))
}

fn member(centre: &UpstreamNode, ca: &TestAuthority, listen: &str, peers: &[String]) -> Setup {
    let setup = centre
        .edge()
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

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_edge_checks_only_its_neighbours_and_still_gives_up_on_another_silent_peer() {
    let (centre, ca) = (UpstreamNode::start().await, TestAuthority::generate());
    let (listen, mut others, mut links) = (addresses(8), Vec::new(), Vec::new());
    for address in &listen[1..] {
        others.push(member(&centre, &ca, address, &listen[1..]).start().await);
        links.push(FaultProxy::start(address.clone(), Fault::Cut, 0, 0).await);
    }
    // Only this edge uses the links, so no other edge can tell it that one of them has failed.
    let peers = Vec::from_iter(links.iter().map(|link| link.url().replace("http://", "")));
    let setup = member(&centre, &ca, &listen[0], &peers);
    let edge = setup.set("edge.health_timeout", "3s").start().await;
    let unchecked = eventually("only the neighbours are checked", async || {
        wait_for_peers(&edge, links.len()).await;
        let in_use = links_in_use(&links).await;
        let count = in_use.iter().filter(|is_used| **is_used).count();
        let unused = in_use.iter().position(|is_used| !*is_used);
        unused.filter(|_| count == NEIGHBOURS)
    })
    .await;

    let (id, data) = centre.image(24 * MIB, 1).await;
    links[unchecked].pause_after(0);
    // Without a health check, a request to the silent peer would wait for two minutes.
    let client = owner(&edge);
    let answer = tokio::time::timeout(Duration::from_secs(60), client.download(&id)).await;
    assert!(answer.unwrap().expect(200).body == data);
}

async fn wait_for_all(edges: &[Node]) {
    for edge in edges {
        wait_for_peers(edge, edges.len() - 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_edge_of_a_large_site_learns_that_one_has_stopped_or_returned() {
    let (centre, ca) = (UpstreamNode::start().await, TestAuthority::generate());
    let peers = addresses(12);
    let start = |listen: &String| member(&centre, &ca, listen, &peers).start();
    let mut edges = join_all(peers.iter().map(start)).await;
    wait_for_all(&edges).await;
    edges[0].kill();
    wait_for_all(&edges[1..]).await;
    edges[0].restart().await;
    wait_for_all(&edges).await;

    let (id, data) = centre.image(4 * MIB, 2).await;
    let downloads = edges
        .iter()
        .map(async |edge| owner(edge).download(&id).await);
    for answer in join_all(downloads).await {
        assert!(answer.expect(200).body == data);
    }
    assert_eq!(fetched_by(&edges).await, 4);
}
