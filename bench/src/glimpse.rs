//! Runs the Glimpse binary under test on a data directory, and fills large registries for it to serve.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use glimpse_base::{
    ImageId,
    clock::{Clock as _, SystemClock},
    data_dir::DataDir,
    formats::TABLE_FORMAT,
};
use glimpse_model::image::{Attributes, Visibility};
use glimpse_registry::Registry;
use tokio::task::JoinSet;

use crate::{
    Options,
    api::Api,
    process::{self, Process},
};

/// Turns off the access log, because the baseline servers do not write one either.
pub(crate) const NO_ACCESS_LOG: &str = "[log]\naccess = false\n";

/// A running node.
pub(crate) struct Glimpse {
    pub(crate) process: Process,
    pub(crate) api: Api,
    /// The admin endpoint, which serves the metrics.
    pub(crate) admin: Api,
    listen: Ipv4Addr,
    settings: String,
}

impl Glimpse {
    /// Starts a node on the directory `data`, with default settings apart from its name and addresses.
    pub(crate) fn start(options: &Options, data: &Path) -> Result<Self> {
        Self::start_with(options, data, "")
    }

    /// Starts a node on the directory `data`, with `settings` appended to its configuration file.
    pub(crate) fn start_with(options: &Options, data: &Path, settings: &str) -> Result<Self> {
        let glimpse = Self::start_on_address(options, data, Ipv4Addr::LOCALHOST, settings)?;
        glimpse.api.get("/versions")?;
        Ok(glimpse)
    }

    /// Starts a node whose API listens on `listen`, and returns as soon as it accepts connections.
    pub(crate) fn start_on_address(
        options: &Options,
        data: &Path,
        listen: Ipv4Addr,
        settings: &str,
    ) -> Result<Self> {
        let ports @ [port, admin] = process::free_ports()?;
        let mut glimpse = Self {
            process: spawn(options, data, listen, ports, settings)?,
            api: Api::from_port(port),
            admin: Api::from_port(admin),
            listen,
            settings: settings.to_owned(),
        };
        glimpse.process.wait_port(port, Duration::from_secs(60))?;
        glimpse.process.wait_port(admin, Duration::from_secs(60))?;
        // The node writes the token before it binds the admin port. An older baseline binary has no token.
        if let Ok(token) = std::fs::read_to_string(data.join("ADMIN_TOKEN")) {
            let header = format!("Authorization: Bearer {}\r\n", token.trim());
            glimpse.admin = glimpse.admin.with_headers(header);
        }
        Ok(glimpse)
    }

    /// Restarts a killed node with the same ports and settings.
    pub(crate) fn respawn(&mut self, options: &Options, data: &Path) -> Result<()> {
        self.process = spawn(options, data, self.listen, self.ports(), &self.settings)?;
        self.process
            .wait_port(self.api.port, Duration::from_secs(120))
    }

    fn ports(&self) -> [u16; 2] {
        [self.api.port, self.admin.port]
    }

    /// Kills and restarts the node, and returns the seconds from the restart to the first response. Fails unless `GET
    /// path` returns `expected`.
    pub(crate) fn measure_restart(
        &mut self,
        options: &Options,
        data: &Path,
        path: &str,
        expected: &[u8],
    ) -> Result<f64> {
        self.process.kill();
        let begin = std::time::Instant::now();
        self.process = spawn(options, data, self.listen, self.ports(), &self.settings)?;
        self.process
            .wait_port(self.api.port, Duration::from_secs(120))?;
        let answer = self.api.get_bytes(path)?;
        let took = begin.elapsed().as_secs_f64();
        anyhow::ensure!(answer == expected, "other bytes came back");
        Ok(took)
    }
}

/// Writes a node's configuration file next to its data directory and returns the file's path. The node is named after
/// the directory. `ports` holds the API port and the admin port.
pub(crate) fn write_config(data: &Path, ports: [u16; 2], settings: &str) -> Result<PathBuf> {
    write_config_with_listener(data, Ipv4Addr::LOCALHOST, ports, settings)
}

fn write_config_with_listener(
    data: &Path,
    listen: Ipv4Addr,
    ports: [u16; 2],
    settings: &str,
) -> Result<PathBuf> {
    let [port, admin] = ports;
    let config = data.with_extension("toml");
    let name = data.file_name().unwrap_or_default();
    std::fs::write(
        &config,
        format!(
            "[node]\nname = {name:?}\ndata_dir = {data:?}\n[admin]\nlisten = \"127.0.0.1:{admin}\"\n[api]\nlisten = \"{listen}:{port}\"\n{settings}"
        ),
    )?;
    Ok(config)
}

/// Builds a command that runs the Glimpse binary with the arguments `words` and the given configuration file.
pub(crate) fn command(options: &Options, words: &[&str], config: &Path) -> Command {
    let mut command = Command::new(&options.glimpse);
    // The node rejects unknown `GLIMPSE_` variables, so remove them from its environment. Keep those that contain `__`,
    // because they override a configuration key.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("GLIMPSE_") && !text.contains("__") {
            command.env_remove(name);
        }
    }
    command.args(words).arg("--config").arg(config);
    command
}

fn spawn(
    options: &Options,
    data: &Path,
    listen: Ipv4Addr,
    ports: [u16; 2],
    settings: &str,
) -> Result<Process> {
    let config = write_config_with_listener(data, listen, ports, settings)?;
    let command = command(options, &["serve"], &config);
    Process::start(command, &data.with_extension("log"))
}

/// Returns a data directory with `count` images, creating it unless an earlier run already has. The images are written
/// through the registry itself, so the log and tables are the same as those of a running node.
pub(crate) fn filled_data_dir(options: &Options, count: usize) -> Result<PathBuf> {
    named_filled_dir(options, "glimpse", count)
}

/// The number of projects that own the images of a filled registry.
const OWNERS: usize = 100;

/// Returns a data directory called `name` with `count` images. It is for a benchmark that cannot share the default
/// directory, because it modifies the images.
pub(crate) fn named_filled_dir(options: &Options, name: &str, count: usize) -> Result<PathBuf> {
    let data = options.dir.join(format!("{name}-{count}-{TABLE_FORMAT}"));
    let done = data.with_extension("filled");
    if done.exists() {
        return Ok(data);
    }
    println!("filling a registry with {count} images");
    let _ = std::fs::remove_dir_all(&data);
    // Starting the node once initializes the directory.
    let mut node = Glimpse::start(options, &data)?;
    node.process.stop();
    populate_registry(&data, count, |registry, id, i| async move {
        registry
            .create_image(id, image_attributes(i, count))
            .await?;
        Ok(())
    })?;
    std::fs::write(done, b"")?;
    Ok(data)
}

/// Number of concurrent writers that fill a registry, so that many writes share each group commit.
const FILL_WRITERS: usize = 256;

/// Opens the registry of a stopped node and calls `make` `count` times, with a new image ID and the image's index.
#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
pub(crate) async fn populate_registry<F: Future<Output = Result<()>> + Send + 'static>(
    data: &Path,
    count: usize,
    make: impl Fn(Registry, ImageId, usize) -> F,
) -> Result<()> {
    let clock = SystemClock::default();
    let data = DataDir::open(data, clock.wall())?;
    let replication = glimpse_replication::Config {
        raft_id: data.identity().raft_id,
        beginning: glimpse_replication::Beginning::Over,
        tick: Duration::from_millis(100),
        election_ticks: 10,
        heartbeat_ticks: 1,
        queue: 4096,
        max_batch: 512,
        max_batch_bytes: 8 << 20,
        max_command_bytes: 1 << 20,
        timeout: Duration::from_secs(60),
        checkpoint_bytes: 256 << 20,
        checkpoint_interval: Duration::from_secs(60),
        keep_entries: 0,
        keep_bytes: 0,
        segment_bytes: 16 << 20,
    };
    let config = glimpse_registry::Config {
        dir: data.registry(),
        replication,
        upload_lease: Duration::from_secs(60),
        table_cache_bytes: 512 << 20,
        incarnation: uuid::Uuid::new_v4().as_u128(),
    };
    let registry = Registry::open(config, Arc::new(clock))?;
    let mut running = JoinSet::new();
    for i in 0..count {
        if running.len() >= FILL_WRITERS {
            running.join_next().await.context("no filler")???;
        }
        let id = ImageId(*uuid::Uuid::new_v4().as_bytes());
        running.spawn(make(registry.clone(), id, i));
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    registry.stop().await?;
    Ok(())
}

/// Number of images that match all three filters of the `list-flat` benchmark.
pub(crate) const IMAGES_MATCHING_ALL_FILTERS: usize = 30;

/// Returns the attributes of image `i` of `count`. Each of the `list-flat` benchmark's three filters matches about one
/// image in 90, and [`IMAGES_MATCHING_ALL_FILTERS`] images match all of them.
pub(crate) fn image_attributes(i: usize, count: usize) -> Attributes {
    let all = i.is_multiple_of(count / IMAGES_MATCHING_ALL_FILTERS)
        && i / (count / IMAGES_MATCHING_ALL_FILTERS) < IMAGES_MATCHING_ALL_FILTERS;
    let marked = |rest: usize| all || i % 90 == rest;
    let mut properties = BTreeMap::from([("architecture".to_owned(), Some("x86_64".to_owned()))]);
    if marked(1) {
        properties.insert("os_distro".to_owned(), Some("debian".to_owned()));
    }
    if marked(2) {
        properties.insert("hw_disk_bus".to_owned(), Some("scsi".to_owned()));
    }
    Attributes {
        name: Some(format!("image-{i}")),
        visibility: if i.is_multiple_of(4) {
            Visibility::Public
        } else {
            Visibility::Shared
        },
        protected: false,
        os_hidden: false,
        owner: Some(format!("project-{}", i % OWNERS)),
        disk_format: Some("qcow2".to_owned()),
        container_format: Some("bare".to_owned()),
        min_disk: 0,
        min_ram: 0,
        tags: if marked(3) {
            BTreeSet::from(["golden".to_owned()])
        } else {
            BTreeSet::new()
        },
        properties,
    }
}

/// The image list query of the `list-flat` benchmark that filters by a tag and two properties at once.
pub(crate) const THREE_PREDICATES: &str =
    "/v2/images?tag=golden&os_distro=debian&hw_disk_bus=scsi&limit=25";
