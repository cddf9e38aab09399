//! The cold downloads of the `headline` suite. A node verifies what it reads, so its peer is the store's own client
//! piped into `b3sum`.

use std::rc::Rc;

use anyhow::Result;

use super::{
    fixture::{StoreContainers, StoreFixture},
    store::Store,
};
use crate::{
    load::cold_reads,
    process,
    rows::headline::{Figure, Goal, Run},
};

/// Each row's ID, its store, the store's client, and its goal.
const ROWS: [(&str, Store, &str, f64); 3] = [
    ("cold-s3", Store::S3, "curl", 0.85),
    ("cold-rbd", Store::Rbd, "rbd export", 0.85),
    ("cold-http", Store::Http, "curl", 0.9),
];

pub(in crate::rows) fn measure_cold_downloads(run: &Run) -> Result<()> {
    process::install("b3sum", &["b3sum"])?;
    let selected = ROWS.into_iter().filter(|(id, ..)| run.is_selected(id));
    let stores = selected.map(|(_, store, ..)| store).collect();
    let containers = Rc::new(StoreContainers::create(&run.options, stores)?);
    let size = run.options.object_bytes();
    for (id, store, client, goal) in ROWS {
        run.measure_row(id, |rounds| {
            let nodes = run.start_builds(|build| {
                let fixture = StoreFixture::start(build, Rc::clone(&containers), false)?;
                let image = fixture.image(fixture.node.api, store)?;
                fixture.wait_until_idle()?;
                Ok((fixture, image))
            })?;
            let words = ["hashed_download", nodes[0].1.object.as_str()];
            // Each side first waits for the writeback that the previous one has caused.
            let seconds = rounds.compare(
                &nodes,
                |(fixture, image)| {
                    rustix::fs::sync();
                    let download =
                        || cold_reads::download_whole(fixture.node.api, &image.path, size);
                    Ok(fixture.measure_cold(size, download)?.1.seconds)
                },
                || {
                    rustix::fs::sync();
                    containers.run_native_client::<f64>(store, &words)
                },
            )?;
            let what = format!("Cold download from {}", store.name().to_uppercase());
            let figure = Figure::new(
                &what,
                "MB/s",
                seconds.map(|seconds| size as f64 / 1e6 / seconds),
            );
            let peer = format!("`{client}` into `b3sum`");
            Ok(vec![figure.with_peer(&peer).with_goal(Goal::AtLeast(goal))])
        });
    }
    Ok(())
}
