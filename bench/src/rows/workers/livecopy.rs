//! The `livecopy` and `livecopy-ref` benchmarks copy images that share most of their chunks from one site to another.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use anyhow::{Result, ensure};

use crate::{
    Options,
    api::Api,
    glance::Glance,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
    rows::fresh_data_dir,
};

const MIB: u64 = 1 << 20;
const IMAGE: u64 = 64 * MIB;

/// Copies images between two nodes and measures the traffic to the source and to the target separately.
pub(super) fn between_nodes(options: &Options) -> Result<Vec<Row>> {
    let source = Glimpse::start(options, &fresh_data_dir(options, "livecopy-source")?)?;
    let target = Glimpse::start(options, &fresh_data_dir(options, "livecopy-target")?)?;
    let ids = upload_similar_images(options, source.api)?;
    let from = CountingProxy::start(source.api)?;
    let to = CountingProxy::start(target.api)?;
    run_livecopy(options, from.api, to.api, ids.len())?;
    let all = [(ids.len() as u64 * IMAGE / MIB) as f64];
    let row = |(line, which): (CountingProxy, &str)| {
        let what = format!(
            "{} images, 90 % shared: on the line to the {which}",
            ids.len()
        );
        let moved = line.bytes_forwarded.load(Ordering::Relaxed) as f64 / MIB as f64;
        Row::new(
            "livecopy",
            what,
            "MiB",
            &[moved],
            &all,
            PassCriterion::AtMost(0.15),
        )
    };
    drop((source, target));
    fresh_data_dir(options, "livecopy-source")?;
    fresh_data_dir(options, "livecopy-target")?;
    Ok([(from, "source"), (to, "target")].map(row).into())
}

/// Copies images from Glance to an empty node, in rounds that alternate between `livecopy` and the `openstack` client.
pub(super) fn from_glance(options: &Options) -> Result<Vec<Row>> {
    let packages = ["python-openstackclient==10.5.0"];
    let clients = process::ensure_venv(&options.dir, "venv-openstack", "openstack", &packages)?;
    let reference = Glance::start(&options.dir)?;
    let ids = upload_similar_images(options, reference.api)?;
    let rate = |copy: &dyn Fn(Api) -> Result<()>| -> Result<f64> {
        let target = Glimpse::start(options, &fresh_data_dir(options, "livecopy-target")?)?;
        let begun = Instant::now();
        copy(target.api)?;
        Ok((ids.len() as u64 * IMAGE) as f64 / 1e6 / begun.elapsed().as_secs_f64())
    };
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    for _ in 0..options.rounds {
        ours.push(rate(&|to| {
            run_livecopy(options, reference.api, to, ids.len())
        })?);
        let each = |to| {
            ids.iter()
                .try_for_each(|id| copy_through_cli_pipe(&clients, reference.api, to, id))
        };
        peer.push(rate(&each)?);
    }
    fresh_data_dir(options, "livecopy-target")?;
    let what = format!(
        "{} images from the reference; save | create, one by one",
        ids.len()
    );
    Ok(vec![Row::new(
        "livecopy-ref",
        what,
        "MB/s",
        &ours,
        &peer,
        PassCriterion::AtLeast(3.0),
    )])
}

/// Uploads images that share most of their data. On average, a tenth of each image's chunks are unique.
fn upload_similar_images(options: &Options, api: Api) -> Result<Vec<String>> {
    let path = options.dir.join("livecopy-image");
    let mut file = File::create(&path)?;
    let mut renew = |from: u64| {
        file.seek(SeekFrom::Start(from))?;
        io::copy(
            &mut File::open("/dev/urandom")?.take(IMAGE - from),
            &mut file,
        )
    };
    renew(0)?;
    let mut ids = Vec::new();
    for number in 0..if options.quick { 25 } else { 100 } {
        renew(IMAGE - MIB * if number % 5 < 2 { 7 } else { 6 })?;
        let id = api.create(&format!("image-{number}"))?;
        api.upload(&id, &path)?;
        ids.push(id);
    }
    std::fs::remove_file(path)?;
    Ok(ids)
}

fn url(api: Api) -> String {
    format!("http://127.0.0.1:{}", api.port)
}

fn run_livecopy(options: &Options, from: Api, to: Api, images: usize) -> Result<()> {
    let mut command = Command::new(&options.glimpse);
    command.args(["replicate", "livecopy", &url(from), &url(to), "-o", "json"]);
    let report: serde_json::Value = serde_json::from_str(&process::output(&mut command)?)?;
    ensure!(
        report["counts"]["copied"] == images,
        "not all were copied: {report}"
    );
    Ok(())
}

fn copy_through_cli_pipe(clients: &Path, from: Api, to: Api, id: &str) -> Result<()> {
    let script = r#"set -o pipefail
        "$0" --os-auth-type none --os-endpoint "$1" image save "$3" |
        "$0" --os-auth-type none --os-endpoint "$2" image create --id "$3" --disk-format raw "$3""#;
    let mut shell = Command::new("bash");
    shell
        .args(["-c", script])
        .arg(clients.join("bin/openstack"));
    process::run(shell.args([&url(from), &url(to), id]))?;
    ensure!(
        to.get(&format!("/v2/images/{id}"))?["size"] == IMAGE,
        "{id} has not arrived"
    );
    Ok(())
}

/// A TCP proxy to a server that counts the bytes in both directions.
struct CountingProxy {
    api: Api,
    bytes_forwarded: Arc<AtomicU64>,
}

impl CountingProxy {
    fn start(server: Api) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let api = Api::from_port(listener.local_addr()?.port());
        let moved = Arc::default();
        let counter = Arc::clone(&moved);
        std::thread::spawn(move || -> io::Result<()> {
            loop {
                let (near, _) = listener.accept()?;
                let far = TcpStream::connect(("127.0.0.1", server.port))?;
                for (from, to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
                    let counter = Arc::clone(&counter);
                    std::thread::spawn(move || forward_bytes(from, to, &counter));
                }
            }
        });
        Ok(Self {
            api,
            bytes_forwarded: moved,
        })
    }
}

fn forward_bytes(mut from: TcpStream, mut to: TcpStream, moved: &AtomicU64) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 256 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        moved.fetch_add(count as u64, Ordering::Relaxed);
        io::Write::write_all(&mut to, &buffer[..count])?;
    }
    to.shutdown(Shutdown::Write)
}
