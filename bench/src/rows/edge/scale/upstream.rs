//! The upstream of the `scale` benchmark: three nodes on one simulated host, and a web server that is their store.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use anyhow::{Context, Result};
use serde_json::json;

use crate::{
    Options,
    rows::{
        edge::{MIB, client::EdgeImage, network::Host, nodes::ALL_ADMINS, wait_until},
        fresh_data_dir,
        nodes::Nodes,
    },
    web::{self, HttpServer},
};

const IMAGE_BYTES: u64 = 16 * MIB;

/// Keeps the nodes from rejecting requests or electing a new leader because they have waited for a CPU.
const LONG_TIMEOUTS: &str = r#"[limits]
max_scheduling_delay = "0s"
[api.events]
timeout = "1m"
[registry]
timeout = "1m"
election_ticks = 50
[cache]
peer_timeout = "1m"
"#;

pub(super) struct Upstream {
    host: Host,
    nodes: Nodes,
    pub(super) store: HttpServer,
    /// The image to boot, which no node has cached at first.
    pub(super) image: EdgeImage,
}

impl Upstream {
    pub(super) fn start(options: &Options, host: Host) -> Result<Self> {
        let root = fresh_data_dir(options, "scale-store")?;
        fs::create_dir_all(&root)?;
        let stores = store_settings(&options.dir.join("cluster").join("images"));
        let settings = format!("{stores}{ALL_ADMINS}{LONG_TIMEOUTS}");
        // The simulated host cannot reach a package server.
        web::install_nginx()?;
        let (nodes, store, image) = host.enter(|| {
            let listen = Ipv4Addr::UNSPECIFIED;
            let nodes = Nodes::start_on_address(options, 3, None, listen, &settings)?;
            let store = HttpServer::origin(&options.dir, &root)?;
            let image = add_image(&nodes, &store, &root)?;
            Ok((nodes, store, image))
        })?;
        Ok(Self {
            host,
            nodes,
            store,
            image,
        })
    }

    /// Returns the addresses at which other hosts reach the nodes.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let ports = self.nodes.all.iter().map(|node| node.api.port);
        Vec::from_iter(ports.map(|port| SocketAddr::from((self.host.address, port))))
    }

    /// Returns how many health checks the nodes have answered, and how many other requests.
    pub(super) fn count_requests(&self) -> Result<(u64, u64)> {
        let mut health_checks = 0_u64;
        let mut others = 0_u64;
        for admin in self.nodes.all.iter().map(|node| node.admin) {
            let metrics = String::from_utf8(self.host.enter(|| admin.get_bytes("/metrics"))?)?;
            let lines = metrics.lines();
            for line in lines.filter(|line| line.starts_with("http_requests_total{")) {
                let (labels, count) = line.rsplit_once(' ').context("a metric without a value")?;
                if labels.contains("route=\"/versions\"") {
                    health_checks += count.parse::<u64>()?;
                } else {
                    others += count.parse::<u64>()?;
                }
            }
        }
        Ok((health_checks, others))
    }
}

/// Returns the settings of a node with a file store in `images` and an HTTP store.
fn store_settings(images: &Path) -> String {
    format!(
        "show_multiple_locations = true\n[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []
[[stores]]\nname = \"local\"\ntype = \"file\"\npath = {images:?}\ndefault = true
[[stores]]\nname = \"web\"\ntype = \"http\"\n"
    )
}

/// Adds an image whose data is in `root`, the directory of `store`. Like an upload, it gets hashes and a manifest.
fn add_image(nodes: &Nodes, store: &HttpServer, root: &Path) -> Result<EdgeImage> {
    let api = nodes.all[0].api;
    let mut image = EdgeImage::create(api, IMAGE_BYTES)?;
    image.save(&root.join("object"))?;
    image.id = api.create("object")?;
    let record = format!("/v2/images/{}", image.id);
    let location =
        json!({"url": format!("http://127.0.0.1:{}/object", store.api.port)}).to_string();
    api.exchange(
        "POST",
        &format!("{record}/locations"),
        "application/json",
        location.as_bytes(),
    )?;
    wait_until("the image's hash", || {
        Ok(api.get(&record)?["os_hash_value"].is_string())
    })?;
    api.get_bytes(&image.path())?;
    for node in &nodes.all {
        node.api.exchange("DELETE", "/v2/cache", "", b"")?;
    }
    Ok(image)
}
