//! The `cache` benchmark suite.
//!
//! Its main benchmarks download an object from a remote store through Glimpse's cache, and compare that with file
//! servers and with other caches in front of the same origin. Servers and clients share one CPU, and the origin uses
//! the other. Further benchmarks cover the cost of keeping chunks, caching across several nodes, and eviction.

mod cluster;
mod cold;
mod eviction;
mod overhead;
mod warm;

use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::side::Side;
use crate::{Options, api::Api, glimpse::Glimpse, process, row::Row, web::HttpServer};

/// The CPU to which the origin is pinned.
const ORIGIN_CPU: Option<usize> = Some(1);

pub(crate) fn cache(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&[
        "eviction",
        "warm-local",
        "warm-1",
        "warm-8",
        "warm-64",
        "ranges-64k",
        "ranges-1m",
        "cold-storm",
        "fill",
        "first",
        "verify",
        "idle-readers",
        "memory",
        "cluster-storm",
        "dedup",
        "sparse",
    ])?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    if options.is_row_selected("eviction") {
        if is_measured_in_process(options, "eviction") {
            eviction::run(&options.dir, &mut rows)?;
        }
        if options.row == ["eviction"] {
            return Ok(rows);
        }
    }
    let stage = CacheFixture::start(options)?;
    let mut record = |id, result| super::finish_benchmark(options, &mut failed, id, result);
    record("warm", warm::run(options, &stage, &mut rows));
    record("cold", cold::run(options, &stage, &mut rows));
    process::pin_to_cpu(std::process::id(), None)?;
    let origin = stage.origin;
    drop(stage.node);
    record("held", overhead::run(options, &origin, &mut rows));
    record("cluster", cluster::run(options, &origin, &mut rows));
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}

/// Returns whether to run a benchmark that uses the cache library inside this process. It is skipped when two builds
/// are compared, because it would measure neither of them.
fn is_measured_in_process(options: &Options, row: &str) -> bool {
    if options.take_turns {
        println!("{row}: left out, because it does not run the binary");
    }
    !options.take_turns
}

/// Returns the settings of a node with a file store in `images` and an HTTP store.
pub(super) fn settings(images: &Path) -> String {
    format!(
        "show_multiple_locations = true\n[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []
[[stores]]\nname = \"local\"\ntype = \"file\"\npath = {images:?}\ndefault = true
[[stores]]\nname = \"web\"\ntype = \"http\"\n"
    )
}

/// Creates an image whose location is `path` on the origin, and returns its ID.
pub(super) fn create_remote_image(api: Api, origin: &HttpServer, path: &str) -> Result<String> {
    let id = api.create("object")?;
    let url = format!("http://127.0.0.1:{}/{path}", origin.api.port);
    let add = json!([{"op": "add", "path": "/locations/-", "value": {"url": url, "metadata": {}}}]);
    let kind = "application/openstack-images-v2.1-json-patch";
    let image = format!("/v2/images/{id}");
    api.exchange("PATCH", &image, kind, add.to_string().as_bytes())?;
    Ok(id)
}

/// The fixture of the cache benchmarks: an origin, and a node with one image that is stored at the origin.
struct CacheFixture {
    origin: HttpServer,
    node: Glimpse,
    id: String,
}

impl CacheFixture {
    fn start(options: &Options) -> Result<Self> {
        super::object_file(options)?;
        // Child processes inherit the CPU affinity of their parent.
        process::pin_to_cpu(std::process::id(), ORIGIN_CPU)?;
        let origin = HttpServer::origin(&options.dir, &options.dir.join("www"))?;
        process::pin_to_cpu(std::process::id(), super::PINNED_CPU)?;
        let data = super::fresh_data_dir(options, "glimpse-cache")?;
        let node = Glimpse::start_with(options, &data, &settings(&data.join("images")))?;
        let mut stage = Self {
            origin,
            node,
            id: String::new(),
        };
        stage.id = stage.create_unread_image()?;
        Ok(stage)
    }

    /// Creates a new, unread image that points to the same object.
    fn create_unread_image(&self) -> Result<String> {
        create_remote_image(self.node.api, &self.origin, "object")
    }

    fn glimpse_side(&self, id: &str) -> Side {
        let path = format!("/v2/images/{id}/file");
        Side::from_process("glimpse", &self.node.process, self.node.api, &path)
    }
}
