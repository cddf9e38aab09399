//! Tests for an edge of a release that runs among edges of this build, or is upgraded to this build.

use futures_util::future::join_all;
use glimpse_tests::{Setup, TestAuthority, earlier_binary};

use super::{
    MIB, UpstreamNode,
    large_site::{free_addresses, member_setup, wait_for_all},
    owner_client,
    site::fetched_by,
    wait_for_download_status, wait_for_offline_state,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn edge_works_in_mixed_site() {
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

/// Upgrades an edge and its single upstream node, rolls both back and upgrades them again. Only the binaries change.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn edge_keeps_cache_through_upgrade_and_rollback() {
    let before = earlier_binary();
    let mut upstream = UpstreamNode::from_setup(Setup::trusted().binary(&before)).await;
    let mut edge = upstream.edge_setup().binary(&before).start().await;
    let mut images = Vec::new();

    for (seed, binary) in [(1, None), (2, Some(&*before)), (3, None)] {
        let (id, data) = upstream.upload_image(2 * MIB, seed).await;
        assert!(owner_client(&edge).download(&id).await.expect(200).body == data);
        images.push((id, data));

        // Without its link, the edge can serve only the chunks and authorizations that the other version has stored.
        upstream.cut_link(&edge).await;
        for node in [&mut edge, &mut upstream.node] {
            assert!(node.stop().await.success());
            node.set_binary(binary);
            node.restart().await;
        }
        wait_for_offline_state(&edge, true).await;
        for node in [&edge, &upstream.node] {
            for (id, data) in &images {
                assert!(owner_client(node).download(id).await.expect(200).body == *data);
            }
        }
        upstream.restore_link(&edge).await;
    }
}
