//! Tests for compute hosts that share chunks (`[edge.sharing]`). They use seeded images, which need no mount.

mod access;
mod doctor;
mod ipv6;
mod list_of_edges;
mod mock_host;

use std::{fs, os::unix::fs::PermissionsExt as _, time::Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Balancer, Client, Database, MockReply, MockRequest, Node, Setup, Signal, TestAuthority,
    free_address, mock_http, random_bytes, wait_until,
};
use serde_json::json;
use tokio::net::TcpStream;

use self::mock_host::MockHost;
use super::{
    MIB, chunks_fetched,
    nova_seeding::{Instances, SEED_ALL, own_files::damage_chunk, wait_for_state},
    site::wait_for_peers,
    status,
};
use crate::auth::keystone::token_body;

/// The number of chunks in each image.
const CHUNKS: usize = 8;

/// The project of the hosts' logins.
const COMPUTE: &str = "compute";

/// A project's token is this prefix and the project's name.
const TOKEN_PREFIX: &str = "token-of-";

/// Responds as a Keystone that accepts each project's token. The project `admin` has that role.
fn keystone_response(request: MockRequest) -> MockReply {
    let (status, project) = match request.head.split_once(TOKEN_PREFIX) {
        Some((_, rest)) => (200, rest.lines().next().unwrap()),
        // This is the node's own login.
        None => (201, "admin"),
    };
    let mut fields =
        json!({"project": {"id": project, "name": project, "domain": {"id": "default"}}});
    if project != "admin" {
        fields["roles"] = json!([{"id": "2", "name": "member"}, {"id": "3", "name": "reader"}]);
    }
    let body = token_body(fields).to_string();
    (status, "x-subject-token: own\r\n".to_owned(), body.into())
}

async fn start_node(setup: Setup) -> Node {
    let setup = setup
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", mock_http(keystone_response).await)
        .set("auth.keystone.password", "secret");
    setup.start().await
}

fn client_in(project: &str, server: &Node) -> Client {
    let token = format!("{TOKEN_PREFIX}{project}");
    server.client().with_header("x-auth-token", &token)
}

struct Image {
    id: String,
    data: Bytes,
}

impl Image {
    /// Uploads a public image, which all hosts then seed.
    async fn publish(node: &Node) -> Self {
        let data = random_bytes(CHUNKS * MIB, 1);
        let id = client_in("admin", node)
            .create_active(json!({"visibility": "public"}), data.clone())
            .await;
        Self { id, data }
    }
}

/// A compute host whose edge seeds all public images and shares their chunks.
struct Host {
    edge: Node,
    nova: Instances,
    /// The address of its port for other hosts.
    address: String,
}

impl Host {
    async fn start(node: &Node) -> Self {
        Self::start_with(&node.url(), COMPUTE, |setup| setup).await
    }

    /// Starts a host with a login in `project`, and with the settings that `change` adds.
    async fn start_with(
        upstream: &str,
        project: &str,
        change: impl FnOnce(Setup) -> Setup,
    ) -> Self {
        let nova = Instances::new();
        let setup = nova.edge_setup(upstream, SEED_ALL);

        let clouds = setup.folder().join("clouds.yaml");
        let auth = json!({"endpoint": upstream, "token": format!("{TOKEN_PREFIX}{project}")});
        let cloud = json!({"auth_type": "admin_token", "auth": auth});
        fs::write(&clouds, json!({"clouds": {"host": cloud}}).to_string()).unwrap();
        fs::set_permissions(&clouds, fs::Permissions::from_mode(0o600)).unwrap();

        let address = free_address();
        let setup = setup
            .set("edge.nova.credentials", clouds.to_str().unwrap())
            .set("edge.nova.cloud", "host")
            .set("edge.sharing.listen", address.as_str());
        Self {
            edge: change(setup).start().await,
            nova,
            address,
        }
    }

    /// Waits until the image is in Nova's cache, and checks its data.
    async fn wait_for_image(&self, image: &Image) {
        wait_for_state(&self.edge, &image.id, "seeded", "").await;
        assert!(fs::read(self.nova.entry(&image.id)).unwrap() == image.data);
    }

    /// Waits until the upstream has told this host that its group has this many other hosts.
    async fn wait_for_group(&self, others: usize) {
        wait_until("the host knows its group", async || {
            status(&self.edge).await["sharing"]["peers"] == others
        })
        .await;
    }

    async fn bytes_from_peers(&self) -> usize {
        self.edge.metric("edge_from_site_bytes_total").await as usize
    }

    async fn bytes_to_peers(&self) -> usize {
        self.edge.metric("edge_to_site_bytes_total").await as usize
    }
}

/// Waits until all hosts have the image, and returns how many copies of it they have had from their upstream.
async fn copies_from_upstream(hosts: &[Host], image: &Image) -> f64 {
    let mut chunks = 0;
    for host in hosts {
        host.wait_for_image(image).await;
        chunks += chunks_fetched(&host.edge).await;
    }
    chunks as f64 / CHUNKS as f64
}

/// Returns the TCP ports on which a process listens, in ascending order.
fn listening_ports(node: &Node) -> Vec<u16> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let files = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let files = Vec::from_iter(files.map(|file| file.display().to_string()));

    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")));
    let mut ports = Vec::new();
    for line in tables.iter().flatten().flat_map(|table| table.lines()) {
        let fields = Vec::from_iter(line.split_whitespace());
        let (address, state, inode) = (fields[1], fields[3], fields[9]);
        if state == "0A" && files.contains(&format!("socket:[{inode}]")) {
            let (_, port) = address.split_once(':').unwrap();
            ports.push(u16::from_str_radix(port, 16).unwrap());
        }
    }
    ports.sort_unstable();
    ports.dedup();
    ports
}

#[tokio::test(flavor = "multi_thread")]
async fn node_sends_image_about_once_for_all_hosts() {
    let node = start_node(Setup::new()).await;
    let hosts = join_all((0..4).map(|_| Host::start(&node))).await;
    let image = Image::publish(&node).await;

    // On a busy machine, a host may find a peer slow and ask the node for a chunk again.
    let copies = copies_from_upstream(&hosts, &image).await;
    assert!((1.0..=1.5).contains(&copies), "{copies}");

    let late = Host::start(&node).await;
    late.wait_for_image(&image).await;
    assert!(late.bytes_from_peers().await >= CHUNKS * MIB / 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_gets_only_the_intact_chunks_of_a_hosts_file() {
    let node = start_node(Setup::new()).await;
    let first = Host::start(&node).await;
    let image = Image::publish(&node).await;
    first.wait_for_image(&image).await;
    damage_chunk(&first.nova.entry(&image.id), 2);

    let second = Host::start(&node).await;
    second.wait_for_image(&image).await;
    let sent = first.bytes_to_peers().await;
    assert!((CHUNKS / 2..CHUNKS).contains(&(sent / MIB)), "{sent}");
    assert!(chunks_fetched(&second.edge).await >= 1);
    for host in [first, second] {
        assert_eq!(host.edge.metric("cache_used_slots").await, 0.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_stores_nothing_of_image_that_it_does_not_use() {
    let node = start_node(Setup::new()).await;
    let rule: toml::Table = "name = 'another'\nmode = 'seed'".parse().unwrap();
    let bystander = Host::start_with(&node.url(), COMPUTE, |setup| {
        setup.set("edge.nova.images", vec![rule])
    })
    .await;
    let hosts = join_all((0..2).map(|_| Host::start(&node))).await;
    bystander.wait_for_group(2).await;

    let image = Image::publish(&node).await;
    assert!(copies_from_upstream(&hosts, &image).await < 2.0);
    assert_eq!(bystander.bytes_from_peers().await, 0);
    assert_eq!(chunks_fetched(&bystander.edge).await, 0);
    assert_eq!(bystander.edge.metric("cache_used_slots").await, 0.0);
    assert_eq!(bystander.nova.own_files(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_share_behind_balancer_of_unconnected_nodes() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for _ in 0..2 {
        let setup = Setup::new().set_store_key("path", store.path().to_str().unwrap());
        nodes.push(start_node(setup.with_database(&database)).await);
    }
    let balancer = Balancer::start(nodes.iter().map(Node::address).collect()).await;
    let upstream = balancer.url();
    let hosts = join_all((0..5).map(|_| Host::start_with(&upstream, COMPUTE, |setup| setup))).await;

    // Each node may send its own copy.
    let image = Image::publish(&nodes[0]).await;
    let copies = copies_from_upstream(&hosts, &image).await;
    assert!((1.0..=2.5).contains(&copies), "{copies}");
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_or_stopped_peer_is_replaced_by_node() {
    for signal in [Signal::KILL, Signal::STOP] {
        let node = start_node(Setup::new()).await;
        let image = Image::publish(&node).await;

        // A new host checks one peer's port at once, and is then not referred to it. So it takes two to be referred.
        let failing = join_all((0..2).map(|_| Host::start(&node))).await;
        join_all(failing.iter().map(|host| host.wait_for_image(&image))).await;
        failing.iter().for_each(|host| host.edge.signal(signal));

        let late = Host::start(&node).await;
        late.wait_for_image(&image).await;
        assert_eq!(chunks_fetched(&late.edge).await, CHUNKS);
        late.edge.wait_for_log("a peer does not respond").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_data_from_peer_is_not_used() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let liar = MockHost::with_wrong_data();
    liar.fetch_all(&node, &image).await;

    let host = Host::start(&node).await;
    host.wait_for_image(&image).await;
    assert!(host.bytes_from_peers().await >= MIB);
    assert_eq!(chunks_fetched(&host.edge).await, CHUNKS);
    host.edge.wait_for_log("a peer has sent wrong data").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_fetch_alone_from_upstream_without_chunk_api() {
    let node = start_node(Setup::new().set("api.chunks", false)).await;
    let hosts = join_all((0..2).map(|_| Host::start(&node))).await;
    let image = Image::publish(&node).await;
    assert_eq!(copies_from_upstream(&hosts, &image).await, 2.0);

    wait_until("doctor says why nothing is shared", async || {
        let shown = hosts[0].edge.command_ok(&["doctor"]).await;
        shown.contains("cannot announce itself")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_without_listen_key_opens_no_port() {
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let sharing = Host::start(&node).await;
    sharing.wait_for_image(&image).await;

    let alone = Host::start_with(&node.url(), COMPUTE, |setup| {
        setup.set("edge.sharing", toml::Table::new())
    })
    .await;
    alone.wait_for_image(&image).await;
    assert_eq!(alone.bytes_from_peers().await, 0);
    // Both have the Image API and the admin listener.
    assert_eq!(listening_ports(&alone.edge).len(), 2);
    assert_eq!(listening_ports(&sharing.edge).len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn site_takes_precedence_over_group() {
    let node = start_node(Setup::new()).await;
    let authority = TestAuthority::generate();
    let peers = super::large_site::free_addresses(2);
    let mut hosts = Vec::new();
    for listen in &peers {
        let in_site = |setup: Setup| {
            let tls = authority.write(setup.folder(), "edge.site");
            setup
                .set("edge.site.listen", listen.as_str())
                .set("edge.site.peers", peers.clone())
                .set("edge.site.tls", tls)
        };
        hosts.push(Host::start_with(&node.url(), COMPUTE, in_site).await);
    }
    for host in &hosts {
        wait_for_peers(&host.edge, 1).await;
        assert!(TcpStream::connect(&host.address).await.is_err());
    }

    let image = Image::publish(&node).await;
    assert_eq!(copies_from_upstream(&hosts, &image).await, 1.0);
    let group = MockHost::unreachable().announce(&node, COMPUTE).await;
    assert_eq!(group["peers"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_sends_no_more_than_its_rate() {
    const RATE: u32 = 64 << 10;
    let node = start_node(Setup::new()).await;
    let image = Image::publish(&node).await;
    let first = Host::start_with(&node.url(), COMPUTE, |setup| {
        setup.set("edge.sharing.rate", RATE)
    })
    .await;
    first.wait_for_image(&image).await;

    // A busy machine only raises the allowance. Without the limit, the first host would send the whole image.
    let began = Instant::now();
    let second = Host::start(&node).await;
    second.wait_for_image(&image).await;
    let sent = first.bytes_to_peers().await as f64;
    let allowed = f64::from(RATE) * (began.elapsed().as_secs_f64() + 2.0);
    assert!(0.0 < sent && sent <= allowed, "{sent} of {allowed} bytes");
}
