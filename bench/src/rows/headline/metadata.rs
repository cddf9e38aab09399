//! The rows without image data: shows on MariaDB, the reports on a large registry, and the import from Glance.

use std::{cell::Cell, process::Command, time::Instant};

use anyhow::{Context as _, Result};

use super::{Figure, Goal, Run};
use crate::{
    process,
    rows::{
        database, migration,
        side::Side,
        usage::{self, UsageFixture},
    },
};

pub(super) fn measure_show(run: &Run) -> Result<()> {
    run.measure_row("show-sql", |rounds| {
        let count = run.options.large_image_count() / 100;
        let nodes = run.start_builds(|build| {
            let mariadb = migration::filled_database(build, count)?;
            let (node, api) = database::start_node(build, "mysql", &mariadb.url())?;
            let page = api.get("/v2/images?limit=1")?;
            let path = page["images"][0]["self"].as_str().context("no image")?;
            Ok((
                Side::from_process("glimpse", &node, api, path),
                node,
                mariadb,
            ))
        })?;
        let rates = rounds.repeat(&nodes, |(side, ..)| {
            let stats = side.download_whole(database::CONNECTIONS, run.options.seconds() / 2.0)?;
            Ok(stats.requests_per_second())
        })?;
        Ok(vec![Figure::new(
            "Image show on MariaDB",
            "requests/s",
            rates,
        )])
    });
    Ok(())
}

pub(super) fn measure_usage(run: &Run) -> Result<()> {
    run.measure_row("usage", |rounds| {
        let filled = usage::fill_registry(&run.builds[0])?;
        if let Some(baseline) = run.builds.get(1) {
            process::run(Command::new("cp").arg("-a").arg(filled).arg(&baseline.dir))?;
        }
        let nodes = run.start_builds(UsageFixture::start)?;
        let report = rounds.repeat(&nodes, UsageFixture::time_usage)?;
        let plain = rounds.repeat(&nodes, |node| node.time_unused_list(""))?;
        let sorted = rounds.repeat(&nodes, |node| node.time_unused_list("--sort last_use:asc"))?;
        let figures = [
            Figure::new("`glimpse usage`", "s", report),
            Figure::new(
                "`glimpse image list --unused-for`, first 1,000 matches",
                "s",
                plain,
            ),
            Figure::new("That list, sorted by last use", "s", sorted),
        ];
        Ok(Vec::from(figures.map(|figure| {
            figure.with_goal(Goal::AtMost(usage::MAX_SECONDS))
        })))
    });
    Ok(())
}

pub(super) fn measure_import(run: &Run) -> Result<()> {
    run.measure_row("import", |rounds| {
        let count = run.options.large_image_count() / 10;
        let mariadb = migration::filled_database(&run.builds[0], count)?;
        // Every side must find a database that no node has used.
        let is_used = Cell::new(false);
        let reset = || -> Result<()> {
            if is_used.take() {
                migration::undo_import(&run.builds[0], &mariadb)?;
            }
            rustix::fs::sync();
            Ok(())
        };
        let seconds = rounds.once().compare(
            &run.builds,
            |build| {
                reset()?;
                is_used.set(true);
                migration::time_import(build, &mariadb, count)
            },
            || {
                reset()?;
                let begun = Instant::now();
                mariadb.dump()?;
                Ok(begun.elapsed().as_secs_f64())
            },
        )?;
        let figure = Figure::new("Import from MariaDB into three nodes", "s", seconds);
        Ok(vec![
            figure
                .with_peer("`mariadb-dump`")
                .with_goal(Goal::AtMost(5.0)),
        ])
    });
    Ok(())
}
