//! The table `cache`: an object of a remote store, downloaded through the cache, beside servers of files and
//! other caches before the same origin, where servers and clients share one CPU and the origin has the other; what it costs
//! to hold chunks; several nodes; and who leaves.

mod cold;
mod eviction;
mod held;
mod together;
mod warm;

use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::side::Side;
use crate::{Options, api::Api, glimpse::Glimpse, process, row::Row, web::Server};

/// The CPU of origins.
const ORIGIN_CPU: Option<usize> = Some(1);

pub(crate) fn cache(options: &Options) -> Result<Vec<Row>> {
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    if options.wants("eviction") {
        eviction::run(&options.dir, &mut rows)?;
        if options.row == ["eviction"] {
            return Ok(rows);
        }
    }
    let stage = Stage::set(options)?;
    let mut told = |id, result| super::tell(&mut failed, id, result);
    told("warm", warm::run(options, &stage, &mut rows));
    told("cold", cold::run(options, &stage, &mut rows));
    process::pin(std::process::id(), None)?;
    let origin = stage.origin;
    drop(stage.node);
    told("held", held::run(options, &origin, &mut rows));
    told("cluster", together::run(options, &origin, &mut rows));
    rows.extend(failed.into_iter().map(Row::broken));
    Ok(rows)
}

/// Of a node with a store of files in that folder, and one of what lies elsewhere.
fn settings(images: &Path) -> String {
    format!(
        "show_multiple_locations = true\n[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []
[[stores]]\nname = \"local\"\ntype = \"file\"\npath = {images:?}\ndefault = true
[[stores]]\nname = \"web\"\ntype = \"http\"\n"
    )
}

/// A new image of what lies at that path of the origin.
pub(super) fn located(api: Api, origin: &Server, path: &str) -> Result<String> {
    let id = api.create("object")?;
    let url = format!("http://127.0.0.1:{}/{path}", origin.api.port);
    let add = json!([{"op": "add", "path": "/locations/-", "value": {"url": url, "metadata": {}}}]);
    let kind = "application/openstack-images-v2.1-json-patch";
    let image = format!("/v2/images/{id}");
    api.exchange("PATCH", &image, kind, add.to_string().as_bytes())?;
    Ok(id)
}

/// An origin, and a node with an image that lies there.
struct Stage {
    origin: Server,
    node: Glimpse,
    id: String,
}

impl Stage {
    fn set(options: &Options) -> Result<Self> {
        super::object(options)?;
        // Children are tied as their parent is.
        process::pin(std::process::id(), ORIGIN_CPU)?;
        let origin = Server::origin(&options.dir, &options.dir.join("www"))?;
        process::pin(std::process::id(), super::PINNED)?;
        let data = super::fresh(options, "glimpse-cache")?;
        let node = Glimpse::start_with(options, &data, &settings(&data.join("images")))?;
        let mut stage = Self {
            origin,
            node,
            id: String::new(),
        };
        stage.id = stage.image()?;
        Ok(stage)
    }

    /// Another image of the object, which nobody has read.
    fn image(&self) -> Result<String> {
        located(self.node.api, &self.origin, "object")
    }

    fn ours(&self, id: &str) -> Side {
        let path = format!("/v2/images/{id}/file");
        Side::of("glimpse", &self.node.process, self.node.api, &path)
    }
}
