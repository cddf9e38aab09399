//! The migration benchmarks of the `database` suite: moving from MariaDB to the replicated registry, and back.

use std::{
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::Value;

use super::fresh_data_dir;
use crate::{
    Options,
    api::Api,
    glimpse,
    mariadb::MariaDb,
    process::{self, Process},
    row::{PassCriterion, Row},
};

const PROPERTIES: usize = 10;
const WRITE_EVERY: Duration = Duration::from_millis(10);
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
const WAIT_TIMEOUT: Duration = Duration::from_secs(1800);

/// The configuration and endpoints of a node, which may or may not be running.
struct NodeSetup<'o> {
    options: &'o Options,
    config: PathBuf,
    api: Api,
    admin: Api,
}

impl<'o> NodeSetup<'o> {
    fn new(options: &'o Options, name: &str, settings: &str) -> Result<Self> {
        let ports = process::free_ports()?;
        Ok(Self {
            options,
            config: glimpse::write_config(&fresh_data_dir(options, name)?, ports, settings)?,
            api: Api::from_port(ports[0]),
            admin: Api::from_port(ports[1]),
        })
    }

    fn from_database(options: &'o Options, database: &MariaDb) -> Result<Self> {
        let settings = format!("[registry]\ntype = \"mysql\"\nurl = {:?}\n", database.url());
        Self::new(options, "move-sql", &settings)
    }

    fn from_cluster_port(options: &'o Options, name: &str, port: u16) -> Result<Self> {
        Self::new(
            options,
            name,
            &format!("[cluster]\nlisten = \"127.0.0.1:{port}\"\n"),
        )
    }

    fn command(&self, words: &[&str]) -> Command {
        glimpse::command(self.options, words, &self.config)
    }

    /// Runs `glimpse registry` with the given arguments and returns the seconds that it reports for each step.
    fn time_registry_command(&self, words: &[&str]) -> Result<Value> {
        let output =
            process::output(&mut self.command(&[&["registry", "-o", "json"], words].concat()))?;
        Ok(serde_json::from_str::<Value>(&output)?["seconds"].take())
    }

    fn serve(&self) -> Result<Process> {
        Process::start(self.command(&["serve"]), &self.config.with_extension("log"))
    }

    /// Waits until the node is ready and has at least `images` images.
    fn wait_for_images(&self, images: usize) -> Result<()> {
        let begun = Instant::now();
        let is_there = |status: Value| {
            status["not_ready"] == Value::Array(Vec::new())
                && status["registry"]["images"].as_u64() >= Some(images as u64)
        };
        while !self.admin.get("/status").is_ok_and(is_there) {
            ensure!(
                begun.elapsed() < WAIT_TIMEOUT,
                "{} is not ready",
                self.config.display()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}

/// Starts a MariaDB with a Glance database that no node has used. It holds `count` images with properties, pseudorandom
/// IDs and creation times one minute apart.
pub(super) fn filled_database(options: &Options, count: usize) -> Result<MariaDb> {
    let dir = fresh_data_dir(options, "move-database")?;
    std::fs::create_dir(&dir)?;
    let database = MariaDb::start(&dir, "4G")?;
    let site = NodeSetup::from_database(options, &database)?;
    site.time_registry_command(&["migrate"])?;
    site.time_registry_command(&["unmigrate", "--yes"])?;
    let id =
        "INSERT(INSERT(INSERT(INSERT(MD5(i.seq), 21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')";
    let time = "'2020-01-01' + INTERVAL i.seq MINUTE";
    database.sql(&format!(
        "SET foreign_key_checks = 0, unique_checks = 0; \
         INSERT INTO images (id, name, status, created_at, updated_at, deleted, min_disk, min_ram, visibility, owner, disk_format, \
         container_format) SELECT {id}, CONCAT('image-', seq), 'queued', {time}, {time}, 0, 0, 0, 'public', \
         CONCAT('project-', seq % 100), 'qcow2', 'bare' FROM seq_1_to_{count} i; \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         SELECT {id}, CONCAT('property-', p.seq), CONCAT('value-', (i.seq + p.seq) % 100), {time}, 0 \
         FROM seq_1_to_{count} i STRAIGHT_JOIN seq_1_to_{PROPERTIES} p ORDER BY i.seq, p.seq; \
         ANALYZE TABLE images, image_properties"
    ))?;
    Ok(database)
}

/// Runs `work` while another thread calls `beside` in a loop.
fn with_background_loop<T>(mut beside: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                beside();
            }
        });
        let done = work();
        is_done.store(true, Ordering::Relaxed);
        done
    })
}

/// Imports `database` into a new node and lets two more join. Returns the seconds until all have `count` images.
pub(super) fn time_import(options: &Options, database: &MariaDb, count: usize) -> Result<f64> {
    let port = process::free_port()?;
    let nodes = [
        NodeSetup::from_cluster_port(options, "move-0", port)?,
        NodeSetup::from_cluster_port(options, "move-1", process::free_port()?)?,
        NodeSetup::from_cluster_port(options, "move-2", process::free_port()?)?,
    ];
    let [first, others @ ..] = &nodes;
    let begun = Instant::now();
    let steps =
        first.time_registry_command(&["import", "--from", &database.url(), "--cut-over"])?;
    println!("import: the command took {:.1?}: {steps}", begun.elapsed());
    let mut running = vec![first.serve()?];
    first.wait_for_images(count)?;
    let address = format!("move-0@127.0.0.1:{port}");
    for other in others {
        process::run(&mut other.command(&["cluster", "join", &address]))?;
        running.push(other.serve()?);
    }
    for other in others {
        other.wait_for_images(count)?;
    }
    let seconds = begun.elapsed().as_secs_f64();
    println!("import: three nodes were ready after {seconds:.1} s");
    running.iter_mut().for_each(Process::kill);
    for node in &nodes {
        std::fs::remove_dir_all(node.config.with_extension(""))?;
    }
    Ok(seconds)
}

/// Removes all that an import has added to `database`.
pub(super) fn undo_import(options: &Options, database: &MariaDb) -> Result<()> {
    let site = NodeSetup::from_database(options, database)?;
    site.time_registry_command(&["reopen", "--yes"])?;
    site.time_registry_command(&["unmigrate", "--yes"])?;
    Ok(())
}

pub(super) fn measure_import(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let count = options.large_image_count();
    let database = filled_database(options, count)?;
    let begun = Instant::now();
    database.dump()?;
    let dump = begun.elapsed().as_secs_f64();
    let idle = {
        let site = NodeSetup::new(options, "move-idle", "")?;
        let process = site.serve()?;
        site.wait_for_images(0)?;
        process::rss_anon(process.pid()) as f64 / f64::from(1 << 20)
    };
    // Measure two imports. The first also has to add Glimpse's own records to the database; the second finds them
    // there, as in a database that nodes have served. The second needs a new node name, because the first import's node
    // remains a member in the database.
    for (what, name) in [
        ("that no node has seen", "move-0"),
        ("that has its records", "move-3"),
    ] {
        let port = process::free_port()?;
        let member = |name, port| NodeSetup::from_cluster_port(options, name, port);
        let first = member(name, port)?;
        let others = [
            member("move-1", process::free_port()?)?,
            member("move-2", process::free_port()?)?,
        ];
        let begun = Instant::now();
        let most = AtomicU64::new(0);
        let own = std::process::id();
        // The import is the only other child process, so its memory is the process tree's total minus the database's.
        let sample = || {
            let import =
                process::rss_anon(own).saturating_sub(process::rss_anon(database.process.pid()));
            most.fetch_max(import, Ordering::Relaxed);
            std::thread::sleep(SAMPLE_EVERY);
        };
        let steps = with_background_loop(sample, || {
            first.time_registry_command(&["import", "--from", &database.url(), "--cut-over"])
        })?;
        let imported = begun.elapsed();
        let mut running = vec![first.serve()?];
        first.wait_for_images(count)?;
        for other in &others {
            process::run(&mut other.command(&[
                "cluster",
                "join",
                &format!("{name}@127.0.0.1:{port}"),
            ]))?;
            running.push(other.serve()?);
        }
        let most_of_a_node = AtomicU64::new(0);
        let pids = Vec::from_iter(running.iter().map(Process::pid));
        let sample = || {
            for pid in &pids {
                most_of_a_node.fetch_max(process::rss_anon(*pid), Ordering::Relaxed);
            }
            std::thread::sleep(SAMPLE_EVERY);
        };
        with_background_loop(sample, || {
            others
                .iter()
                .try_for_each(|other| other.wait_for_images(count))
        })?;
        let took = begun.elapsed();
        println!("import: {steps}; two more nodes in {:.1?}", took - imported);
        // The two rows need different texts, because a comparison of two builds matches rows by their text.
        for (goal, bar) in [
            ("", PassCriterion::Below(180.0)),
            (", as a ratio", PassCriterion::AtMost(8.0)),
        ] {
            let text = format!(
                "{count} images into three nodes, compared, from a MariaDB {what}{goal}; mariadb-dump"
            );
            let took = [took.as_secs_f64()];
            rows.push(Row::new("import-1m", text, "s", &took, &[dump], bar));
        }
        for (who, most) in [
            ("that import", most),
            ("a node while two join", most_of_a_node),
        ] {
            let beyond = most.into_inner() as f64 / f64::from(1 << 20) - idle;
            let text = format!("anonymous memory of {who} beyond an idle node's; that");
            rows.push(Row::new(
                "import-1m",
                text,
                "MiB",
                &[beyond],
                &[idle],
                PassCriterion::Below(256.0),
            ));
        }
        drop(running);
        NodeSetup::from_database(options, &database)?
            .time_registry_command(&["reopen", "--yes"])?;
    }
    Ok(())
}

/// Returns the longest time, in seconds, without an acknowledged write while `work` runs. The client writes to
/// whichever of the two APIs accepts the request.
fn longest_gap(sides: [Api; 2], work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    let write = || {
        let begun = Instant::now();
        if sides.iter().any(|api| api.create("meanwhile").is_ok()) {
            longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
        std::thread::sleep(WRITE_EVERY.saturating_sub(begun.elapsed()));
    };
    with_background_loop(write, || {
        work()?;
        std::thread::sleep(Duration::from_secs(1));
        anyhow::Ok(())
    })?;
    Ok(longest.max(last.elapsed()).as_secs_f64())
}

pub(super) fn measure_cutover(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let count = options.large_image_count() / 10;
    let database = filled_database(options, count)?;
    let old = NodeSetup::from_database(options, &database)?;
    let url = database.url();
    old.time_registry_command(&["migrate"])?;
    let _old = old.serve()?;
    let mut calm = Vec::new();
    let mut there = Vec::new();
    let mut back = Vec::new();
    for _ in 0..options.rounds {
        old.wait_for_images(count)?;
        let new = NodeSetup::new(options, "move-0", "")?;
        let sides = [old.api, new.api];
        calm.push(longest_gap(sides, || Ok(()))?);
        new.time_registry_command(&["import", "--from", &url])?;
        let _new = new.serve()?;
        there.push(longest_gap(sides, || {
            println!(
                "import: {}",
                new.time_registry_command(&["import", "--from", &url, "--cut-over"])?
            );
            new.wait_for_images(count)
        })?);
        back.push(longest_gap(sides, || {
            println!(
                "export: {}",
                new.time_registry_command(&["export", "--to", &url, "--cut-over"])?
            );
            old.wait_for_images(count)
        })?);
    }
    for (what, gaps) in [("import", there), ("export", back)] {
        let text = format!(
            "longest time without a write at 100/s, {what} of {count} images; with no move"
        );
        rows.push(Row::new(
            "cutover",
            text,
            "s",
            &gaps,
            &calm,
            PassCriterion::Below(1.0),
        ));
    }
    Ok(())
}
