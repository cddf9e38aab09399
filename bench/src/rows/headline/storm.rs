//! Many clients download one uncached image from five nodes, compared with the same clients on one node.

use anyhow::Result;

use super::{Figure, Goal, Run};
use crate::{
    Options, load,
    rows::{
        cache::{
            cluster::{self, CLIENTS, DEADLINE, MEMORY_ONLY},
            create_remote_image,
        },
        nodes::Nodes,
        object_file,
        stores::{wait_for_cache_writes, wait_until},
    },
    web::HttpServer,
};

const NODES: usize = 5;

pub(super) fn measure(run: &Run) -> Result<()> {
    let options = &run.options;
    object_file(options)?;
    let origin = HttpServer::origin(&options.dir, &options.dir.join("www"))?;
    let last_byte_seconds = |nodes: &Nodes| -> Result<f64> {
        let id = create_remote_image(nodes.all[0].api, &origin, "slow/object")?;
        let expected = origin.bytes_sent()? + options.object_bytes();
        let path = format!("/v2/images/{id}/file");
        let times = load::fan_in(&nodes.servers(), CLIENTS, &path, DEADLINE)?;
        wait_until("the origin has sent the image", || {
            Ok(origin.bytes_sent()? >= expected)
        })?;
        for node in &nodes.all {
            wait_for_cache_writes(node)?;
            node.api.exchange("DELETE", "/v2/cache", "", b"")?;
        }
        rustix::fs::sync();
        Ok(times.last)
    };
    let single = Options {
        dir: run.builds[0].dir.join("single"),
        ..run.builds[0].clone()
    };
    for (id, place, settings) in [
        ("storm", "on one disk", ""),
        ("storm-memory", "in memory", MEMORY_ONLY),
    ] {
        run.measure_row(id, |rounds| {
            let clusters = run.start_builds(|build| cluster::start(build, NODES, settings))?;
            let alone = cluster::start(&single, 1, settings)?;
            let seconds =
                rounds.compare(&clusters, last_byte_seconds, || last_byte_seconds(&alone))?;
            let what = format!("{CLIENTS} clients, cold image, {NODES} nodes that cache {place}");
            Ok(vec![
                Figure::new(&what, "s", seconds)
                    .with_peer("one node")
                    .with_goal(Goal::AtMost(1.3)),
            ])
        });
    }
    Ok(())
}
