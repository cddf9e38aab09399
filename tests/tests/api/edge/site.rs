//! Tests for several edges that act as one shared cache.

use futures_util::future::join_all;
use glimpse_tests::{Node, Persona, Setup, TestAuthority, eventually, free_port, wait_until};
use serde_json::json;
use tokio::net::TcpStream;

use super::{MIB, UpstreamNode, chunks_fetched, owner_client, status, wait_for_offline_state};

/// Starts one edge for each CA in `authorities`. All the edges list each other as peers.
async fn start_site(upstream: &UpstreamNode, authorities: &[&TestAuthority]) -> Vec<Node> {
    start_site_with(|| upstream.edge_setup(), authorities).await
}

pub(super) async fn start_site_with(
    edge: impl Fn() -> Setup,
    authorities: &[&TestAuthority],
) -> Vec<Node> {
    let ports: Vec<_> = authorities.iter().map(|_| free_port()).collect();
    let peers: Vec<_> = ports
        .iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect();
    let names: Vec<_> = ports
        .iter()
        .map(|port| format!("localhost:{port}"))
        .collect();
    let starts = authorities.iter().zip(&peers).map(|(authority, listen)| {
        let setup = edge()
            .set("edge.site.listen", listen.as_str())
            .set("edge.site.peers", names.clone())
            .set("cache.peer_timeout", "30s");
        let tls = authority.write(setup.folder(), "edge.site");
        setup.set("edge.site.tls", tls).start()
    });
    join_all(starts).await
}

pub(super) async fn wait_for_peers(edge: &Node, others: usize) {
    wait_until("the edge knows its site", || async {
        let reported = status(edge).await;
        let up = reported["site"]["peers"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|peer| peer["up"] == true);
        up.count() == others
    })
    .await;
}

pub(super) async fn fetched_by(edges: &[Node]) -> usize {
    join_all(edges.iter().map(chunks_fetched))
        .await
        .into_iter()
        .sum()
}

#[tokio::test]
async fn stopped_peer_does_not_fail_doctor() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let mut edges = start_site(&upstream, &[&authority; 2]).await;
    wait_for_peers(&edges[0], 1).await;
    edges[1].kill();
    wait_for_peers(&edges[0], 0).await;

    let doctor = ["doctor", "configuration", "site"];
    let shown = edges[0].command_ok(&doctor).await;
    assert!(shown.contains("is down"), "{shown}");
}

#[tokio::test]
async fn link_carries_each_chunk_once_for_whole_site() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let authority = TestAuthority::generate();
        let edges = start_site(&upstream, &[&authority; 3]).await;
        join_all(edges.iter().map(|edge| wait_for_peers(edge, 2))).await;
        let (id, data) = upstream.upload_image(24 * MIB, 1).await;
        for response in join_all(
            edges
                .iter()
                .map(async |edge| owner_client(edge).download(&id).await),
        )
        .await
        {
            assert!(response.expect(200).body == data);
        }
        assert_eq!(fetched_by(&edges).await, 24);
        for edge in &edges {
            edge.client_of(&Persona::member("other"))
                .download(&id)
                .await
                .expect(404);
        }
    }
}

#[tokio::test]
async fn edges_that_prefetch_through_each_other_finish_and_fetch_each_chunk_once() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let edges = start_site(&upstream, &[&authority; 3]).await;
    join_all(edges.iter().map(|edge| wait_for_peers(edge, 2))).await;
    let (id, _) = upstream.upload_image(12 * MIB, 1).await;

    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    let prefetch = async |edge: &Node| {
        let response = owner_client(edge).call("POST", &path).send().await;
        assert!(response.expect(200).text().contains(r#""end":"ok""#));
    };
    join_all(edges.iter().map(prefetch)).await;
    assert_eq!(fetched_by(&edges).await, 12);
}

#[tokio::test]
async fn node_tells_a_prefetching_site_of_a_boot() {
    let upstream = UpstreamNode::start().await;
    let (id, _) = upstream.upload_image(1000, 1).await;
    let client = owner_client(&upstream.node);
    let path = format!("/v2/images/{id}/glimpse/v1/chunks?at=0");
    let is_told = async || {
        let request = client.call("GET", &path).header("priority", "u=7");
        let response = request.header("glimpse-boot-waiting", "?1").send().await;
        response
            .expect(200)
            .header("glimpse-boot-waiting")
            .is_some()
    };
    assert!(!is_told().await);

    wait_until("the node tells of the boot", async || {
        client.get(&path).await.expect(200);
        is_told().await
    })
    .await;
}

#[tokio::test]
async fn degraded_site_serves_chunks_from_remaining_edges() {
    let upstream = UpstreamNode::start().await;
    let authority = TestAuthority::generate();
    let mut edges = start_site(&upstream, &[&authority; 3]).await;
    join_all(edges.iter().map(|edge| wait_for_peers(edge, 2))).await;
    let (id, data) = upstream.upload_image(16 * MIB, 2).await;
    edges[2].kill();
    assert!(owner_client(&edges[0]).download(&id).await.body == data);
    assert_eq!(fetched_by(&edges[..2]).await, 16);
    owner_client(&edges[1])
        .range(&id, "bytes=0-9")
        .await
        .expect(206);
    upstream.cut_link(&edges[0]).await;
    wait_for_offline_state(&edges[1], true).await;
    assert!(owner_client(&edges[1]).download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn site_peers_require_valid_certificate() {
    let upstream = UpstreamNode::start().await;
    let ours = TestAuthority::generate();
    let theirs = TestAuthority::generate();
    let edges = start_site(&upstream, &[&ours, &ours, &theirs]).await;
    join_all(edges[..2].iter().map(|edge| wait_for_peers(edge, 1))).await;
    let (id, data) = upstream.upload_image(8 * MIB, 3).await;
    for edge in &edges {
        assert!(owner_client(edge).download(&id).await.body == data);
    }
    assert_eq!(
        [fetched_by(&edges[..2]).await, fetched_by(&edges[2..]).await],
        [8, 8]
    );
    // A client that accepts the site's certificate but presents none of its own is rejected too.
    let peers = status(&edges[0]).await["site"]["peers"].take();
    let peer = &peers
        .as_array()
        .unwrap()
        .iter()
        .find(|peer| peer["up"] == true)
        .unwrap()["url"];
    let careless = reqwest::Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .build()
        .unwrap();
    assert!(careless.get(peer.as_str().unwrap()).send().await.is_err());
}

#[tokio::test]
async fn stopping_edge_leaves_its_clients_to_the_site_and_finishes_its_upload() {
    let upstream = Node::start().await;
    let authority = TestAuthority::generate();
    let setup = || {
        Setup::new()
            .set("edge.upstream", upstream.url())
            .set("edge.health_interval", "50ms")
            .set("edge.health_timeout", "1m")
            .set("limits.drain_timeout", "10m")
    };
    let mut edges = start_site_with(setup, &[&authority, &authority]).await;
    wait_for_peers(&edges[0], 1).await;
    let id = upstream.client().create_queued(json!({})).await;
    let mut upload = edges[0].stalled_upload(&id, 4).await;

    edges[0].terminate();
    eventually("the edge refuses connections", async || {
        TcpStream::connect(edges[0].address()).await.err()
    })
    .await;

    assert!(upload.send("d").await);
    let head = upload.read_head().await.expect("a response");
    assert!(head.starts_with("HTTP/1.1 204"), "{head}");
    assert!(edges[0].wait_for_exit().await.success());
}

#[tokio::test]
async fn uploaded_data_is_shared_within_site() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let authority = TestAuthority::generate();
        let edges = start_site(&upstream, &[&authority; 4]).await;
        join_all(edges.iter().map(|edge| wait_for_peers(edge, 3))).await;
        let data = glimpse_tests::random_bytes(12 * MIB, 4);
        let id = owner_client(&edges[0])
            .create_active(json!({}), data.clone())
            .await;
        assert!(owner_client(&edges[1]).download(&id).await.body == data);
        assert_eq!(fetched_by(&edges).await, 0);
    }
}
