//! The `reconnect` and `keep-alive` benchmarks measure goodput when 1,000 clients want small ranges at three times a
//! node's peak rate. The node gets a twentieth of a CPU, so that one client thread can overload it. Each round measures
//! the peak and then the overload, with the same kind of client.

mod clients;

use std::{fs::File, io::Read as _, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use rustix::process::{Resource, getrlimit, setrlimit};

use super::cgroup::Cgroup;
use crate::{
    Options,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
};
use clients::{Load, Outcome, TIMEOUT, Target};

const IMAGE_BYTES: usize = 16 << 20;
const CPU_PERCENT: u32 = 5;
const CLIENT_CPU: Option<usize> = Some(1);
const PEAK_CLIENTS: u32 = 32;
const OVERLOAD_CLIENTS: u32 = 1000;
const OVERLOAD_FACTOR: f64 = 3.0;

/// The ID of each row, and whether its clients keep their connections until a request times out.
const ROWS: [(&str, bool); 2] = [("reconnect", false), ("keep-alive", true)];

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    for (id, keeps_alive) in ROWS {
        if options.is_row_selected(id) {
            let row = measure_row(options, id, keeps_alive);
            process::pin_to_cpu(std::process::id(), None)?;
            rows.push(row?);
        }
    }
    Ok(())
}

fn measure_row(options: &Options, id: &'static str, keeps_alive: bool) -> Result<Row> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    // The cgroup is declared first, so that it is dropped after the node has ended.
    let quota = Cgroup::with_cpu_quota(CPU_PERCENT)?;
    let (node, target) = start_node(options)?;
    quota.add(node.process.pid())?;
    let duration = Duration::from_secs(if options.quick { 3 } else { 10 });
    let mut peaks = Vec::new();
    let mut goodputs = Vec::new();
    for _ in options.each_round() {
        let load = Load {
            clients: PEAK_CLIENTS,
            rate: None,
            keeps_alive,
            warm_up: Duration::from_secs(2),
            duration,
        };
        let [peak, rejected, failed] = measure_rates(&target, load)?;
        ensure!(
            peak > 0.0 && rejected + failed == 0.0,
            "a request failed without overload"
        );
        let overload = Load {
            clients: OVERLOAD_CLIENTS,
            rate: Some(OVERLOAD_FACTOR * peak),
            keeps_alive,
            // By the end of this time, the queues are full and the first clients may have timed out.
            warm_up: TIMEOUT + load.warm_up,
            // An overloaded node responds in bursts, so it needs a longer measurement.
            duration: 2 * duration,
        };
        let [goodput, rejected, failed] = measure_rates(&target, overload)?;
        println!(
            "{id}: peak {peak:.0}/s; overloaded: {goodput:.0}/s served, {rejected:.0}/s rejected, {failed:.0}/s failed"
        );
        peaks.push(peak);
        goodputs.push(goodput);
        // This request waits behind the connections that the clients have abandoned.
        node.api.get("/versions")?;
    }
    let what = "goodput of 1,000 clients at 3 x the peak, peak";
    let goal = PassCriterion::AtLeast(0.9);
    Ok(Row::new(id, what, "1/s", &goodputs, &peaks, goal))
}

/// Returns the number of served, rejected and failed requests per second.
fn measure_rates(target: &Arc<Target>, load: Load) -> Result<[f64; 3]> {
    let outcomes = clients::measure(target, load)?;
    let rate = |wanted: Outcome| {
        let count = outcomes.iter().filter(|&&found| found == wanted).count();
        count as f64 / load.duration.as_secs_f64()
    };
    Ok([Outcome::Served, Outcome::Rejected, Outcome::Failed].map(rate))
}

/// Starts a node with default settings and one cached image, and moves this process to another CPU.
fn start_node(options: &Options) -> Result<(Glimpse, Arc<Target>)> {
    // Pin before starting the node, so that it sizes its thread pools for one CPU.
    process::pin_to_cpu(std::process::id(), super::PINNED_CPU)?;
    let data = super::fresh_data_dir(options, "glimpse-reconnect")?;
    let node = Glimpse::start(options, &data)?;
    let file = data.with_extension("image");
    let mut content = vec![0; IMAGE_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut content)?;
    std::fs::write(&file, &content)?;
    let id = node.api.create("object")?;
    node.api.upload(&id, &file)?;
    let path = format!("/v2/images/{id}/file");
    for _ in 0..3 {
        node.api.get_bytes(&path)?;
    }
    // This also pins the node, which is a child process, so move the node back afterwards.
    process::pin_to_cpu(std::process::id(), CLIENT_CPU)?;
    process::pin_to_cpu(node.process.pid(), super::PINNED_CPU)?;
    let target = Target {
        address: node.api.address(),
        path,
        content,
    };
    Ok((node, Arc::new(target)))
}
