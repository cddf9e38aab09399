//! Lazy images on a host whose only peer in the site has the image, and sends it slowly.

use std::time::Duration;

use bytes::Bytes;
use glimpse_tests::{Fault, FaultProxy, Node, Setup, TestAuthority, free_port, random_bytes};
use tokio::{
    task::spawn_blocking,
    time::{interval, timeout},
};

use crate::{
    host::{Host, MIB},
    lazy::{assert_block, chunks_fetched, open, reconfigure_edge},
};

struct Site {
    host: Host,
    /// The host's link to the peer.
    link: FaultProxy,
    _peer: Node,
    id: String,
    data: Bytes,
}

impl Site {
    async fn start() -> Self {
        let authority = TestAuthority::generate();
        let member = |setup: Setup, listen: &str| {
            let tls = authority.write(setup.folder(), "edge.site");
            setup
                .set("edge.site.listen", listen)
                .set("edge.site.tls", tls)
        };
        let [own_address, peer_address] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let link = FaultProxy::start(peer_address.clone(), Fault::Cut, 0, 0).await;

        let setup = member(Setup::on_disk(), &own_address)
            .set("edge.site.peers", vec![link.url().replace("http://", "")]);
        let mut host = Host::start_with_edge(setup, true).await;
        let peer = member(Setup::new(), &peer_address)
            .set(
                "edge.upstream",
                format!("http://{}", host.upstream.address()),
            )
            .start()
            .await;
        reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
        host.edge
            .wait_for_metric("edge_site_peers", |peers| peers == 1.0)
            .await;

        let data = random_bytes(16 * MIB, 1);
        let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
        assert!(peer.client().download(&id).await.expect(200).body == data);
        Self {
            host,
            link,
            _peer: peer,
            id,
            data,
        }
    }

    /// Runs `work` while the link to the peer carries about 64 KiB in each `period`.
    async fn with_slow_peer<T>(&self, period: Duration, work: impl Future<Output = T>) -> T {
        self.link.pause_after(0);
        tokio::select! {
            output = work => output,
            never = trickle(&self.link, period) => match never {},
        }
    }
}

async fn trickle(link: &FaultProxy, period: Duration) -> ! {
    let mut steps = interval(period);
    loop {
        steps.tick().await;
        link.pause_after(48 << 10);
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn lookup_waits_while_data_arrives_from_peer() {
    let site = Site::start().await;
    let host = &site.host;
    // The upstream can still authorize the host, but cannot get ahead of the peer.
    host.link.pause_after(16 << 10);
    let first_chunk = async {
        host.edge
            .wait_for_metric("edge_from_site_bytes_total", |bytes| bytes >= MIB as f64)
            .await;
        host.link.pause_after(u64::MAX);
    };

    // The chunk takes about ten seconds. Nova's second look must not be needed.
    let entry = host.nova.entry(&site.id);
    let look = async { tokio::join!(spawn_blocking(move || entry.exists()), first_chunk) };
    let (is_found, ()) = site.with_slow_peer(Duration::from_millis(600), look).await;
    assert!(is_found.unwrap());
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn guest_does_not_wait_for_slow_peer() {
    let site = Site::start().await;
    let host = &site.host;
    let file = open(host.nova.entry(&site.id)).await.unwrap();
    assert_block(&file, &site.data, 4 * MIB).await;
    assert!(host.edge.metric("edge_from_site_bytes_total").await >= MIB as f64);
    let before = chunks_fetched(host).await;

    // The peer would need more than two minutes for the chunk, and counts as up all the while.
    let read = timeout(
        Duration::from_secs(60),
        assert_block(&file, &site.data, 9 * MIB),
    );
    let read = site.with_slow_peer(Duration::from_secs(15), read).await;
    read.expect("the upstream sends the chunk");
    assert!(chunks_fetched(host).await > before);
    assert_eq!(host.edge.metric("edge_site_peers").await, 1.0);
}
