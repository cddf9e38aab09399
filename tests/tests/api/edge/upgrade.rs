//! Tests for a site in which an edge of a release runs among edges of this build.

use futures_util::future::join_all;
use glimpse_tests::{TestAuthority, earlier_binary};

use super::{
    MIB, UpstreamNode,
    large_site::{free_addresses, member_setup, wait_for_all},
    owner_client,
    site::fetched_by,
    wait_for_download_status,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn from_release_edge_works_in_mixed_site() {
    let before = earlier_binary();
    let upstream = UpstreamNode::start().await;
    let ca = TestAuthority::generate();
    // With six current edges, none of them has all the others as neighbours.
    let peers = free_addresses(7);
    let setup = |listen: &String| member_setup(&upstream, &ca, listen, &peers);
    let mut edges = vec![setup(&peers[0]).binary(&before).start().await];
    edges.extend(join_all(peers[1..].iter().map(|listen| setup(listen).start())).await);
    wait_for_all(&edges).await;

    let (id, data) = upstream.upload_image(24 * MIB, 1).await;
    let downloads = edges
        .iter()
        .map(async |edge| owner_client(edge).download(&id).await);
    for response in join_all(downloads).await {
        assert!(response.expect(200).body == data);
    }
    assert_eq!(fetched_by(&edges).await, 24);

    // The edges cache authorizations for ten minutes, so an earlier refusal shows that they were notified.
    upstream.admin().remove(&id).await.expect(204);
    for edge in &edges {
        wait_for_download_status(&owner_client(edge), &id, 404).await;
    }
}
