//! An operator's daily tasks after a switch: a node serves Glance's own database and store, beside that Glance. Both
//! check tokens with the same Keystone, and neither writes an access log.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::{Figure, Goal, Rounds, Run, local, rounds::Samples};
use crate::{
    Options,
    api::Api,
    glance::Glance,
    glimpse::{self, Glimpse, NO_ACCESS_LOG},
    keystone::Keystone,
    load::{self, RequestPattern},
    process,
    rows::{
        create_images, fresh_data_dir,
        fresh_image::hash_seconds,
        object_file,
        stores::{ServerStore, wait_until},
        write_random,
    },
    web::HttpServer,
};

const CONNECTIONS: usize = 8;
const PAGE: &str = "/v2/images?limit=25";
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// The published disk is this many times as large as its data.
const DISK_FACTOR: u64 = 8;

const NODE_SETTINGS: &str =
    "[import]\nmethods = [\"web-download\"]\nplugins = [\"image_conversion\"]
[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []\n";
const GLANCE_SETTINGS: &str = "[import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = []
[image_import_opts]\nimage_import_plugins = ['image_conversion']\n[image_conversion]\noutput_format = raw\n";

/// A node of each build, and Glance.
struct Services {
    nodes: Vec<Glimpse>,
    glance: Glance,
    keystone: Keystone,
}

impl Services {
    /// Starts the services on one database, and on `store` or else on Glance's directory.
    fn start(run: &Run, store: Option<&ServerStore>) -> Result<Self> {
        process::install("qemu-img", &["qemu-utils"])?;
        let keystone = Keystone::start(&run.options)?;
        let (our_store, their_store) = store.map(ServerStore::settings).transpose()?.unzip();
        let theirs = format!(
            "{GLANCE_SETTINGS}{}{}",
            their_store.unwrap_or_default(),
            keystone.glance_settings()
        );
        let glance = Glance::start_with(&run.options.dir, &theirs, "{}\n")?;

        let our_store = match our_store {
            Some(settings) => settings,
            None => share_directory(&glance.store_dir)?,
        };
        let ours = format!(
            "{NODE_SETTINGS}{NO_ACCESS_LOG}{our_store}{}[registry]\ntype = \"mysql\"\nurl = {:?}\n",
            keystone.glimpse_settings(),
            glance.database.url()
        );
        Ok(Self {
            nodes: run.start_builds(|build| start_node(build, &ours))?,
            glance,
            keystone,
        })
    }

    /// Waits for the writeback of earlier samples, and returns `api` with a new token.
    fn begin_sample(&self, api: Api) -> Result<Api> {
        rustix::fs::sync();
        self.keystone.with_admin_token(api)
    }

    /// Calls `measure` with the process ID and the API of each side, in each round.
    fn compare<T: Default>(
        &self,
        rounds: Rounds,
        measure: impl Fn(u32, Api) -> Result<T>,
    ) -> Result<Samples<T>> {
        let measure = |pid: u32, api: Api| measure(pid, self.begin_sample(api)?);
        rounds.compare(
            &self.nodes,
            |node| measure(node.process.pid(), node.api),
            || measure(self.glance.process.pid(), self.glance.api),
        )
    }
}

/// Lets nodes use the directory of Glance's file store, and returns their settings for it.
fn share_directory(dir: &Path) -> Result<String> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join(".glimpse-store"), "")?;
    Ok(format!(
        "[[stores]]\nname = \"local\"\ntype = \"file\"\npath = {dir:?}\nthin_provisioning = false\n"
    ))
}

/// Adds Glimpse's tables to the database that `settings` name, and starts a node on it.
fn start_node(build: &Options, settings: &str) -> Result<Glimpse> {
    // A node is named after its directory, and the builds' nodes need different names in one database.
    let name = build
        .dir
        .file_name()
        .context("the build has no directory")?;
    let data = fresh_data_dir(build, &name.to_string_lossy())?;
    let config = glimpse::write_config(&data, process::free_ports()?, settings)?;
    process::run(&mut glimpse::command(
        build,
        &["registry", "migrate"],
        &config,
    ))?;

    let node = Glimpse::start_on_address(build, &data, Ipv4Addr::LOCALHOST, settings)?;
    wait_until("the node serves", || Ok(node.api.get("/versions").is_ok()))?;
    Ok(node)
}

pub(super) fn measure_requests(run: &Run) -> Result<()> {
    run.measure_row("glance", |rounds| {
        let services = Services::start(run, None)?;
        create_images(services.begin_sample(services.glance.api)?)?;
        let mut figures = measure_transfers(run, rounds, &services)?;
        figures.extend(measure_metadata(run, rounds, &services)?);

        let memory = services.compare(rounds.once(), |pid, _| {
            Ok(process::rss_anon(pid) as f64 / 1e6)
        })?;
        figures.push(Figure::new("Memory after these requests", "MB", memory));
        Ok(Vec::from_iter(
            figures.into_iter().map(|figure| figure.with_peer("Glance")),
        ))
    });
    Ok(())
}

fn measure_transfers(run: &Run, rounds: Rounds, services: &Services) -> Result<Vec<Figure>> {
    let bytes = run.options.object_bytes();
    let rate = |seconds: f64| bytes as f64 / 1e6 / seconds;

    let file = object_file(&run.options)?;
    let uploads = services.compare(rounds, |_, api| {
        local::make_warm(&file)?;
        let id = api.create("object")?;
        let begun = Instant::now();
        api.upload(&id, &file)?;
        let seconds = begun.elapsed().as_secs_f64();
        api.delete(&id)?;
        Ok(rate(seconds))
    })?;

    // After a switch, all images are Glance's. Each sample has new data, of which a node knows no chunk or digest.
    let file = run.builds[0].dir.join("new-object");
    let downloads = services.compare(rounds, |_, api| {
        write_random(&file, bytes)?;
        let glance = services.begin_sample(services.glance.api)?;
        let id = glance.create("object")?;
        glance.upload(&id, &file)?;
        local::make_cold(services.glance.store_dir.join(&id))?;

        let path = format!("/v2/images/{id}/file");
        let first = load::time_download(api, &path, DOWNLOAD_TIMEOUT)?;
        let second = load::time_download(api, &path, DOWNLOAD_TIMEOUT)?;
        api.delete(&id)?;
        Ok([rate(first), rate(second)])
    })?;

    Ok(vec![
        Figure::new("Upload", "MB/s", uploads),
        Figure::new(
            "First download of an image that Glance stored",
            "MB/s",
            downloads.map(|rates| rates[0]),
        ),
        Figure::new("Second download", "MB/s", downloads.map(|rates| rates[1])),
    ])
}

fn measure_metadata(run: &Run, rounds: Rounds, services: &Services) -> Result<Vec<Figure>> {
    let page = services.begin_sample(services.nodes[0].api)?.get(PAGE)?;
    let image = page["images"][24]["self"]
        .as_str()
        .context("the node does not list Glance's images")?;

    let mut figures = Vec::new();
    for (what, path) in [("Show an image", image), ("List 25 of 1,000 images", PAGE)] {
        let request = RequestPattern::Same(path.to_owned());
        let rates = services.compare(rounds, |pid, api| {
            let stats = load::run_load(pid, api, CONNECTIONS, run.options.seconds(), &request)?;
            Ok(stats.requests_per_second())
        })?;
        figures.push(Figure::new(what, "requests/s", rates));
    }
    Ok(figures)
}

pub(super) fn measure_publishing(run: &Run) -> Result<()> {
    run.measure_row("publish", |rounds| {
        let seconds = publish(run, rounds, None, |raw| {
            local::hash_or_write_seconds(run, raw)
        })?;
        Ok(vec![
            Figure::new(
                "Publish a qcow2 file as raw",
                "s",
                seconds.map(|pair| pair[0]),
            )
            .with_peer("Glance")
            .with_goal(Goal::AtMost(0.37)),
            Figure::new("The same", "s", seconds.map(|pair| pair[1]))
                .with_peer(local::HASHES_OR_DISK)
                .with_goal(Goal::AtMost(1.33)),
        ])
    });
    run.measure_row("publish-rbd", |rounds| {
        let store = ServerStore::thin_rbd(&run.options)?;
        let seconds = publish(run, rounds, Some(&store), hash_seconds)?;
        Ok(vec![
            Figure::new("Publish into RBD", "s", seconds.map(|pair| pair[0])).with_peer("Glance"),
            Figure::new("The same", "s", seconds.map(|pair| pair[1]))
                .with_peer("OpenSSL's two hashes"),
        ])
    });
    Ok(())
}

/// Measures the time from a `web-download` to an active raw image. The peer's sample has Glance's time, followed by
/// what `limit_seconds` returns for the raw file.
fn publish(
    run: &Run,
    rounds: Rounds,
    store: Option<&ServerStore>,
    limit_seconds: impl Fn(&Path) -> Result<f64>,
) -> Result<Samples<[f64; 2]>> {
    let services = Services::start(run, store)?;
    let raw = write_disk(run)?;
    let size = fs::metadata(&raw)?.len();
    let mirror = HttpServer::nginx(&run.options.dir, &run.builds[0].dir)?;
    let url = format!("http://{}/disk.qcow2", mirror.api.address());

    let import_seconds = |api: Api| -> Result<f64> {
        let api = services.begin_sample(api)?;
        let id = api.create_as("published", "qcow2")?;
        let begun = Instant::now();
        api.web_download(&id, &url)?;
        let seconds = begun.elapsed().as_secs_f64();
        let image = api.get(&format!("/v2/images/{id}"))?;
        ensure!(
            image["size"] == size,
            "the image was not converted: {image}"
        );
        api.delete(&id)?;
        Ok(seconds)
    };
    rounds.once().compare(
        &services.nodes,
        |node| Ok([import_seconds(node.api)?; 2]),
        || {
            let glance = import_seconds(services.glance.api)?;
            rustix::fs::sync();
            local::make_warm(&raw)?;
            Ok([glance, limit_seconds(&raw)?])
        },
    )
}

/// Writes a mostly empty disk with this machine's programs, raw and as compressed qcow2. Returns the raw file.
fn write_disk(run: &Run) -> Result<PathBuf> {
    let dir = &run.builds[0].dir;
    if !dir.join("disk.qcow2").exists() {
        let data = run.options.object_bytes();
        let script = format!(
            "truncate -s 1M disk.raw\ntar -c /usr | head -c {data} >>disk.raw\ntruncate -s {} disk.raw
qemu-img convert -c -W -f raw -O qcow2 disk.raw disk.qcow2",
            data * DISK_FACTOR
        );
        process::run(Command::new("sh").args(["-ec", &script]).current_dir(dir))?;
    }
    Ok(dir.join("disk.raw"))
}
