//! An operator's daily tasks on a node and on Glance. Both check tokens with the same Keystone.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{Figure, Goal, Rounds, Run, rounds::Samples};
use crate::{
    api::Api,
    glance::Glance,
    glimpse::Glimpse,
    keystone::Keystone,
    load::{self, RequestPattern},
    process,
    rows::{
        create_images, fresh_data_dir, fresh_image::hash_seconds, object_file, stores::ServerStore,
    },
    web::HttpServer,
};

const LIST_CONNECTIONS: usize = 8;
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
    /// Starts the services on `store`, or else each on its own directory.
    fn start(run: &Run, store: Option<&ServerStore>) -> Result<Self> {
        process::install("qemu-img", &["qemu-utils"])?;
        let keystone = Keystone::start(&run.options)?;
        let (ours, theirs) = store
            .map(ServerStore::settings)
            .transpose()?
            .unwrap_or_default();
        let ours = format!("{NODE_SETTINGS}{ours}{}", keystone.glimpse_settings());
        let theirs = format!("{GLANCE_SETTINGS}{theirs}{}", keystone.glance_settings());
        Ok(Self {
            nodes: run.start_builds(|build| {
                Glimpse::start_with(build, &fresh_data_dir(build, "glimpse-daily")?, &ours)
            })?,
            glance: Glance::start_with(&run.options.dir, &theirs, "{}\n")?,
            keystone,
        })
    }

    /// Calls `measure` with the process ID and the API of each side, in each round.
    fn compare(
        &self,
        rounds: Rounds,
        measure: impl Fn(u32, Api) -> Result<f64>,
    ) -> Result<Samples<f64>> {
        let measure = |pid: u32, api: Api| {
            rustix::fs::sync();
            measure(pid, self.keystone.with_admin_token(api)?)
        };
        rounds.compare(
            &self.nodes,
            |node| measure(node.process.pid(), node.api),
            || measure(self.glance.process.pid(), self.glance.api),
        )
    }
}

pub(super) fn measure_requests(run: &Run) -> Result<()> {
    run.measure_row("glance", |rounds| {
        let services = Services::start(run, None)?;
        for api in services
            .nodes
            .iter()
            .map(|node| node.api)
            .chain([services.glance.api])
        {
            create_images(services.keystone.with_admin_token(api)?)?;
        }
        let file = object_file(&run.options)?;
        let megabytes = run.options.object_bytes() as f64 / 1e6;

        let uploads = services.compare(rounds, |_, api| {
            let id = api.create("object")?;
            let begun = Instant::now();
            api.upload(&id, &file)?;
            let seconds = begun.elapsed().as_secs_f64();
            api.delete(&id)?;
            Ok(megabytes / seconds)
        })?;

        let downloads = services.compare(rounds, |pid, api| {
            let id = api.create("object")?;
            api.upload(&id, &file)?;
            rustix::fs::sync();
            let path = format!("/v2/images/{id}/file");
            load::fan_in(&[(pid, api)], 1, &path, DOWNLOAD_TIMEOUT)?;
            let second = load::fan_in(&[(pid, api)], 1, &path, DOWNLOAD_TIMEOUT)?;
            api.delete(&id)?;
            Ok(megabytes / second.last)
        })?;

        let page = RequestPattern::Same("/v2/images?limit=25".to_owned());
        let lists = services.compare(rounds, |pid, api| {
            let stats = load::run_load(pid, api, LIST_CONNECTIONS, run.options.seconds(), &page)?;
            Ok(stats.requests_per_second())
        })?;
        let memory = services.compare(rounds.once(), |pid, _| {
            Ok(process::rss_anon(pid) as f64 / 1e6)
        })?;

        let figures = [
            Figure::new("Upload", "MB/s", uploads),
            Figure::new("Warm download", "MB/s", downloads),
            Figure::new("List 25 of 1,000 images", "requests/s", lists),
            Figure::new("Memory after these requests", "MB", memory),
        ];
        Ok(Vec::from(figures.map(|figure| figure.with_peer("Glance"))))
    });
    Ok(())
}

pub(super) fn measure_publishing(run: &Run) -> Result<()> {
    run.measure_row("publish", |rounds| {
        let [glance, hashes] = publish(run, rounds, "Publish a qcow2 file as raw", None)?;
        Ok(vec![
            glance.with_goal(Goal::AtMost(0.37)),
            hashes.with_goal(Goal::AtMost(1.33)),
        ])
    });
    run.measure_row("publish-rbd", |rounds| {
        let store = ServerStore::thin_rbd(&run.options)?;
        Ok(publish(run, rounds, "Publish into RBD", Some(&store))?.into())
    });
    Ok(())
}

/// Measures the time from a `web-download` to an active raw image, against Glance and against the hashes of that image.
fn publish(
    run: &Run,
    rounds: Rounds,
    what: &str,
    store: Option<&ServerStore>,
) -> Result<[Figure; 2]> {
    let services = Services::start(run, store)?;
    let raw = write_disk(run)?;
    let size = fs::metadata(&raw)?.len();
    let mirror = HttpServer::nginx(&run.options.dir, &run.builds[0].dir)?;
    let url = format!("http://{}/disk.qcow2", mirror.api.address());

    let seconds = services.compare(rounds, |_, api| {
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
    })?;

    let mut hashes = seconds.clone();
    for sample in &mut hashes.peer {
        *sample = hash_seconds(&raw)?;
    }
    Ok([
        Figure::new(what, "s", seconds).with_peer("Glance"),
        Figure::new("The same", "s", hashes).with_peer("OpenSSL's two hashes"),
    ])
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
