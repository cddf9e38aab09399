//! The `database` benchmark suite compares a node that uses a SQL backend with Glance, first on a shared MariaDB and
//! then on separate SQLite files. It also runs the migration benchmarks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::{finish_benchmark, fresh_data_dir, migration};
use crate::{
    Options,
    api::Api,
    glance::{ALL_ADMINS, Glance},
    glimpse,
    load::{self, LoadStats, RequestPattern},
    process::{self, Process},
    row::{PassCriterion, Row},
};

pub(super) const CONNECTIONS: usize = 8;
/// Minimum number of responses per client for a round of measurement to count. A round with fewer is repeated with a
/// longer duration, up to `MAX_ROUND_SECONDS`.
const MIN_RESPONSES: u64 = 3;
const MAX_ROUND_SECONDS: f64 = 100.0;
const PAGE: &str = "/v2/images?limit=25";

pub(crate) fn database(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&[
        "show-sql",
        "list-sql",
        "list-queries",
        "sqlite",
        "import-1m",
        "cutover",
    ])?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    if ["show-sql", "list-sql", "list-queries"]
        .iter()
        .any(|row| options.is_row_selected(row))
    {
        finish_benchmark(
            options,
            &mut failed,
            "show-sql",
            measure_on_mariadb(options, &mut rows),
        );
    }
    if options.is_row_selected("sqlite") {
        finish_benchmark(
            options,
            &mut failed,
            "sqlite",
            measure_on_sqlite(options, &mut rows),
        );
    }
    if options.is_row_selected("import-1m") {
        finish_benchmark(
            options,
            &mut failed,
            "import-1m",
            migration::measure_import(options, &mut rows),
        );
    }
    if options.is_row_selected("cutover") {
        finish_benchmark(
            options,
            &mut failed,
            "cutover",
            migration::measure_cutover(options, &mut rows),
        );
    }
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}

/// Migrates the database at `url` and starts a node on it.
pub(super) fn start_node(options: &Options, kind: &str, url: &str) -> Result<(Process, Api)> {
    let data = fresh_data_dir(options, &format!("glimpse-{kind}"))?;
    let settings = format!("[registry]\ntype = {kind:?}\nurl = {url:?}\n");
    let ports = process::free_ports()?;
    let config = glimpse::write_config(&data, ports, &settings)?;
    let begun = Instant::now();
    process::run(&mut glimpse::command(
        options,
        &["registry", "migrate"],
        &config,
    ))?;
    let migrated = begun.elapsed();
    let serve = glimpse::command(options, &["serve"], &config);
    let mut process = Process::start(serve, &data.with_extension("log"))?;
    let api = Api::from_port(ports[0]);
    process.wait_port(api.port, Duration::from_secs(60))?;
    // The node accepts connections while it takes over the existing images, but responds only afterwards.
    while api.get("/versions").is_err() {
        ensure!(
            begun.elapsed() < Duration::from_secs(1800),
            "the node does not answer"
        );
        process.wait_port(api.port, Duration::from_secs(1))?;
    }
    println!(
        "{kind}: migrated in {migrated:.1?}, serving after {:.1?}",
        begun.elapsed()
    );
    Ok((process, api))
}

/// Measures Glimpse and Glance in interleaved rounds.
fn measure_both(
    options: &Options,
    sides: [(u32, Api); 2],
    clients: usize,
    ask: &RequestPattern,
) -> Result<[Vec<LoadStats>; 2]> {
    let mut all = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        for ((pid, api), rounds) in sides.iter().zip(&mut all) {
            let mut seconds = options.seconds();
            // With this many images, Glance needs seconds for one page. Lengthen the round until it has enough
            // responses.
            let figures = loop {
                let figures = load::run_load(*pid, *api, clients, seconds, ask)?;
                if figures.requests >= MIN_RESPONSES * clients as u64 {
                    break figures;
                }
                ensure!(
                    seconds < MAX_ROUND_SECONDS,
                    "hardly any answer in {seconds} s"
                );
                seconds *= 4.0;
            };
            // Wait for leftover requests to finish, or they would slow the next round.
            api.get("/versions")?;
            rounds.push(figures);
        }
    }
    Ok(all)
}

fn stat_per_round(
    rounds: &[Vec<LoadStats>; 2],
    figure: impl Fn(&LoadStats) -> f64,
) -> [Vec<f64>; 2] {
    rounds
        .each_ref()
        .map(|side| side.iter().map(&figure).collect())
}

/// Inserts `count` images into Glance's database, with creation times one minute apart. Each has three properties and
/// one tag.
fn insert_images(reference: &Glance, count: usize) -> Result<()> {
    let statements = format!(
        "INSERT INTO images (id, name, status, created_at, updated_at, deleted, min_disk, min_ram, visibility, owner, disk_format, \
         container_format) SELECT UUID(), CONCAT('image-', seq), 'queued', '2024-01-01' + INTERVAL seq MINUTE, \
         '2024-01-01' + INTERVAL seq MINUTE, 0, 0, 0, 'public', CONCAT('project-', seq % 100), 'qcow2', 'bare' FROM seq_1_to_{count}; \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         SELECT id, CONCAT('property-', seq), 'value', created_at, 0 FROM images, seq_1_to_3; \
         INSERT INTO image_tags (image_id, value, created_at, deleted) SELECT id, 'golden', created_at, 0 FROM images; \
         ANALYZE TABLE images, image_properties, image_tags"
    );
    reference.database.sql(&statements).map(drop)
}

fn measure_on_mariadb(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let reference = Glance::start(&options.dir)?;
    let count = options.large_image_count() / 10;
    insert_images(&reference, count)?;
    let (ours, api) = start_node(options, "mysql", &reference.database.url())?;
    let page = api.get(PAGE)?;
    ensure!(
        page["images"] == reference.api.get(PAGE)?["images"],
        "the two show different pages"
    );
    let show = page["images"][0]["self"].as_str().context("no image")?;
    let sides = [(ours.pid(), api), (reference.process.pid(), reference.api)];
    for (id, what, path, most) in [
        ("show-sql", "show", show, 2.0),
        ("list-sql", "page of 25", PAGE, 3.0),
    ] {
        if options.is_row_selected("list-queries") {
            let [we, they] = sides.map(|(_, api)| statements_per_request(&reference, api, path));
            let text = format!("statements for a {what}, one client, reference");
            rows.push(Row::new(
                "list-queries",
                text,
                "",
                &[we?],
                &[they?],
                PassCriterion::Below(most),
            ));
        }
        if options.is_row_selected(id) {
            let rounds = measure_both(
                options,
                sides,
                CONNECTIONS,
                &RequestPattern::Same(path.to_owned()),
            )?;
            let [we, they] = stat_per_round(&rounds, |round| round.cpu_per_request() * 1e6);
            let text = format!("{what} among {count}, CPU without the database's, reference");
            rows.push(Row::new(
                id,
                text,
                "us",
                &we,
                &they,
                PassCriterion::AtMost(0.05),
            ));
            let [we, they] = stat_per_round(&rounds, LoadStats::requests_per_second);
            let text = format!("{what} among {count}, requests, reference");
            rows.push(Row::new(
                id,
                text,
                "1/s",
                &we,
                &they,
                PassCriterion::AtLeast(3.0),
            ));
        }
    }
    Ok(())
}

/// Returns the average number of SQL statements per request from a single client, as counted by the database. This
/// includes the background queries of an idle node.
fn statements_per_request(reference: &Glance, api: Api, path: &str) -> Result<f64> {
    const REQUESTS: u32 = 20;
    let count = || -> Result<f64> {
        let output = reference
            .database
            .sql("SHOW GLOBAL STATUS LIKE 'Questions'")?;
        Ok(output
            .split_whitespace()
            .nth(1)
            .context("no count")?
            .parse()?)
    };
    let (first, before) = (count()?, count()?);
    for _ in 0..REQUESTS {
        api.get(path)?;
    }
    // Subtract the statements that the counting itself causes.
    Ok((count()? - before - (before - first)) / f64::from(REQUESTS))
}

fn measure_on_sqlite(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let folder = fresh_data_dir(options, "sqlite")?;
    std::fs::create_dir(&folder)?;
    let url = |name: &str| format!("sqlite:///{}", folder.join(name).display());
    let theirs = format!(
        "[database]\nconnection = {}?timeout=60\n",
        url("reference.db")
    );
    let reference = Glance::start_with(&options.dir, &theirs, ALL_ADMINS)?;
    let (ours, api) = start_node(options, "sqlite", &url("glimpse.db"))?;
    let ask = RequestPattern::Post {
        path: "/v2/images".to_owned(),
        body: r#"{"name":"bench","disk_format":"raw","container_format":"bare"}"#.to_owned(),
    };
    let sides = [(ours.pid(), api), (reference.process.pid(), reference.api)];
    for clients in [1, 16] {
        let [we, they] = stat_per_round(
            &measure_both(options, sides, clients, &ask)?,
            LoadStats::requests_per_second,
        );
        let text = format!("durable creates on SQLite, {clients} clients, reference");
        rows.push(Row::new(
            "sqlite",
            text,
            "1/s",
            &we,
            &they,
            PassCriterion::AtLeast(3.0),
        ));
    }
    Ok(())
}
