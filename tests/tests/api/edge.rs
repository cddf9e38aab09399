//! Tests for an edge in front of a Glimpse node or a misbehaving upstream. The `edge` stage covers real third-party
//! servers.

mod authorization;
mod boot_ranges;
mod boot_sets;
mod cut_downloads;
mod data;
mod delta;
mod glance_images;
pub(crate) mod holds;
mod large_site;
mod link;
mod mock_upstream;
pub(crate) mod nbd;
mod node_endpoints;
mod nova_seeding;
mod offline;
mod operating;
mod projects;
mod proxy;
mod qcow2_check;
mod sharing;
mod site;
mod site_certificates;
mod third_party_upstreams;
mod token_expiry;
mod unverified;
mod upgrade;

use bytes::Bytes;
use glimpse_tests::{Client, Fault, FaultProxy, Node, Persona, Setup, wait_until};
use serde_json::Value;

const MIB: usize = 1 << 20;

/// Returns the configuration for an edge that forwards identity headers to `upstream` and quickly notices a lost link.
pub(crate) fn edge_setup(upstream: &str) -> Setup {
    Setup::trusted()
        .set("edge.upstream", upstream)
        .set("edge.health_interval", "200ms")
        // The link proxy runs on the test's thread, which can be busy generating data for seconds.
        .set("edge.health_timeout", "1m")
        .set("edge.authorization_ttl", "10m")
        .set("cache.size", "128MiB")
        .set("cache.memory", "32MiB")
}

/// An upstream node and a link to it that the test can cut.
struct UpstreamNode {
    node: Node,
    link: FaultProxy,
}

impl UpstreamNode {
    async fn start() -> Self {
        Self::from_setup(Setup::trusted()).await
    }

    /// Starts an upstream that offers only the standard Image API, without Glimpse's chunk extensions.
    async fn without_chunk_api() -> Self {
        Self::from_setup(Setup::trusted().set("api.chunks", false)).await
    }

    async fn from_setup(setup: Setup) -> Self {
        let node = setup.start().await;
        let link = FaultProxy::start(node.address(), Fault::Cut, 0, 0).await;
        Self { node, link }
    }

    fn edge_setup(&self) -> Setup {
        edge_setup(&self.link.url())
    }

    fn admin(&self) -> Client {
        self.node.client_of(&Persona::admin())
    }

    /// Uploads an image of `length` random bytes in the project `owner`.
    async fn upload_image(&self, length: usize, seed: u64) -> (String, Bytes) {
        owner_client(&self.node).create_random(length, seed).await
    }

    async fn cut_link(&self, edge: &Node) {
        self.link.fail_after(Fault::Cut, 0);
        wait_for_offline_state(edge, true).await;
    }

    async fn restore_link(&self, edge: &Node) {
        self.link.end_outage();
        wait_for_offline_state(edge, false).await;
    }
}

fn owner_client(node: &Node) -> Client {
    node.client_of(&Persona::member("owner"))
}

async fn status(edge: &Node) -> Value {
    edge.admin().get_json("/status").await["edge"].take()
}

pub(crate) async fn wait_for_offline_state(edge: &Node, wanted: bool) {
    wait_until("the edge knows how its link is", || async {
        status(edge).await["offline_seconds"].is_number() == wanted
    })
    .await;
}

/// Returns the number of whole chunks that the edge has fetched over the link.
async fn chunks_fetched(edge: &Node) -> usize {
    edge.metric("edge_link_bytes_total").await as usize / MIB
}

/// Waits until downloading the image returns the given status.
async fn wait_for_download_status(client: &Client, id: &str, status: u16) {
    wait_until("the download's status", || async {
        client.download(id).await.status == status
    })
    .await;
}

/// Returns a `Range` header value for the first 100 bytes of a chunk.
fn chunk_start_range(chunk: usize) -> String {
    format!("bytes={}-{}", chunk * MIB, chunk * MIB + 99)
}
