//! Runs a Glimpse cluster with all nodes on this machine.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::{
    Options,
    api::Api,
    glimpse::{self, Glimpse},
    process,
};

/// A running cluster in which every node is a voter.
pub(super) struct Nodes {
    pub(super) all: Vec<Glimpse>,
    pub(super) data_dirs: Vec<PathBuf>,
    /// The extra settings in each node's configuration.
    pub(super) settings: Vec<String>,
    /// The first node's `name@address`, which other nodes use to join.
    pub(super) join_address: String,
}

impl Nodes {
    /// Starts three nodes that share one store and have `images` images in their registry.
    pub(super) fn start_populated(options: &Options, images: usize) -> Result<Self> {
        let filled = glimpse::filled_data_dir(options, images)?;
        let settings = format!(
            "[cache]\nsize = \"64MiB\"\n[log]\naccess = false\n[[stores]]\npath = {:?}\n",
            options.dir.join("cluster").join("images")
        );
        Self::start(options, 3, Some(&filled), &settings)
    }

    /// Starts `count` nodes with the given settings and waits until all are voters. The first node uses a copy of the
    /// data directory `filled`, if given, and the others join it.
    pub(super) fn start(
        options: &Options,
        count: usize,
        filled: Option<&Path>,
        settings: &str,
    ) -> Result<Self> {
        Self::start_on_address(options, count, filled, Ipv4Addr::LOCALHOST, settings)
    }

    /// Starts a cluster as [`Self::start`] does, with APIs that listen on the address `api`.
    pub(super) fn start_on_address(
        options: &Options,
        count: usize,
        filled: Option<&Path>,
        api: Ipv4Addr,
        settings: &str,
    ) -> Result<Self> {
        let folder = options.dir.join("cluster");
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)?;
        let datas = (1..=count).map(|n| folder.join(format!("node-{n}")));
        let datas: Vec<PathBuf> = datas.collect();
        if let Some(filled) = filled {
            process::run(
                std::process::Command::new("cp")
                    .args(["-a", "--sparse=always"])
                    .arg(filled)
                    .arg(&datas[0]),
            )?;
        }
        let mut nodes = Self {
            all: Vec::new(),
            data_dirs: datas,
            settings: Vec::new(),
            join_address: String::new(),
        };
        let (before, after) = settings.split_once("[cluster]\n").unwrap_or((settings, ""));
        for data in &nodes.data_dirs {
            let listen = format!("127.0.0.1:{}", process::free_port()?);
            let settings = format!("{before}[cluster]\nlisten = {listen:?}\n{after}");
            if nodes.join_address.is_empty() {
                nodes.join_address = format!("node-1@{listen}");
            } else {
                let config = glimpse::write_config(data, process::free_ports()?, &settings)?;
                let join = ["cluster", "join", &nodes.join_address];
                process::run(&mut glimpse::command(options, &join, &config))?;
            }
            let node = Glimpse::start_on_address(options, data, api, &settings)?;
            node.api.get("/versions")?;
            nodes.all.push(node);
            nodes.settings.push(settings);
        }
        let deadline = Instant::now() + Duration::from_secs(600);
        while count_voters(options, &nodes.data_dirs[0])? < nodes.all.len() {
            if Instant::now() > deadline {
                bail!("not all nodes vote in time");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(nodes)
    }

    /// Returns the PID and API endpoint of each node.
    pub(super) fn servers(&self) -> Vec<(u32, Api)> {
        let all = self.all.iter();
        all.map(|one| (one.process.pid(), one.api)).collect()
    }

    /// Returns the API paths of all images. `count` is the expected number.
    pub(super) fn image_paths(&self, count: usize) -> Result<Vec<String>> {
        let mut paths = Vec::with_capacity(count);
        let mut next = "/v2/images?limit=1000".to_owned();
        loop {
            let page = self.all[0].api.get(&next)?;
            let images = page["images"].as_array().context("no images")?.iter();
            paths.extend(
                images.filter_map(|image| Some(format!("/v2/images/{}", image["id"].as_str()?))),
            );
            match page["next"].as_str() {
                Some(path) => path.clone_into(&mut next),
                None => return Ok(paths),
            }
        }
    }
}

/// Returns the JSON output of `glimpse cluster status`.
pub(super) fn status(options: &Options, data: &Path) -> Result<Value> {
    let config = data.with_extension("toml");
    let told = glimpse::command(options, &["cluster", "status", "-o", "json"], &config).output()?;
    Ok(serde_json::from_slice(&told.stdout)?)
}

pub(super) fn count_voters(options: &Options, data: &Path) -> Result<usize> {
    let status = status(options, data)?;
    let nodes = status["nodes"].as_array().context("no nodes")?.iter();
    Ok(nodes
        .filter(|node| node["role"] == "leader" || node["role"] == "voter")
        .count())
}
