//! The `quiet` benchmark measures how background workers affect client latency.
//!
//! Requests arrive at a fixed rate, half of the node's peak. Their latency is compared between runs with all workers
//! paused and runs in which every worker is triggered repeatedly. A second paused series is a control that shows the
//! noise on this machine.
//!
//! There is only one node. The auditor reads a large image, and the replicator copies it to a second store. That copy
//! is deleted before each busy run, so the replicator has work to do.

use std::{path::Path, time::Duration};

use anyhow::{Result, anyhow, ensure};

use super::{STORE_AUDITOR, WorkerHandle, pausable_workers, upload_image, wait_until};
use crate::{
    Options,
    glimpse::Glimpse,
    idle_poll::IdlePollGuard,
    load::{self, RequestPattern},
    row::{PassCriterion, Row, median},
    rows::{IMAGES, fresh_data_dir, object_file},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;
/// Clients read only this many bytes at the start of the image, which fit in the memory cache.
const HOT_BYTES: u64 = 128 << 20;
const REPLICATOR: &str = "replicator";
/// Length of one measurement in seconds.
const SECONDS: f64 = 3.0;
/// Seconds of the same load before each measurement. Workers are paused or resumed under this load, because they would
/// run at full speed without clients.
const WARM_UP: f64 = 1.5;
const RUN_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq)]
enum WorkerMode {
    Paused,
    Busy,
}

struct QuietRound {
    p99: f64,
    /// Bytes audited and bytes copied.
    bytes: [u64; 2],
    /// The fraction of CPU time that the hypervisor gave to other guests (steal time).
    stolen: f64,
}

/// Returns the average audit rate and copy rate, in MB/s.
fn average_worker_rates(runs: &[QuietRound]) -> [f64; 2] {
    let bytes = |worker: usize| runs.iter().map(|run| run.bytes[worker]).sum::<u64>();
    [0, 1].map(|worker| bytes(worker) as f64 / 1e6 / SECONDS / runs.len() as f64)
}

/// Total and stolen clock ticks of all CPUs since boot; see proc_stat(5).
struct CpuTicks {
    all: u64,
    stolen: u64,
}

impl CpuTicks {
    fn now() -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = ticks.collect::<Result<_, _>>()?;
        Ok(Self {
            all: ticks.iter().sum(),
            stolen: ticks.last().copied().unwrap_or(0),
        })
    }

    fn stolen_since(&self) -> Result<f64> {
        let now = Self::now()?;
        Ok((now.stolen - self.stolen) as f64 / (now.all - self.all).max(1) as f64)
    }
}

fn settings(data: &Path) -> String {
    let second = data.join("second");
    format!(
        "[log]\naccess = false
[[stores]]\nname = \"local\"\ntype = \"file\"\ndefault = true
[[stores]]\nname = \"second\"\ntype = \"file\"\npath = {second:?}
[[placement]]\nstore = \"second\"\n"
    )
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let data = fresh_data_dir(options, "glimpse-quiet")?;
    let node = Glimpse::start_with(options, &data, &settings(&data))?;
    let id = upload_image(&node, &object_file(options)?)?;
    let path = format!("/v2/images/{id}/file");
    let records = (0..IMAGES).map(|_| Ok(format!("/v2/images/{}", node.api.create("record")?)));
    let shows = RequestPattern::Paths(records.collect::<Result<_>>()?);
    let ranges = RequestPattern::Ranges {
        path,
        len: RANGE,
        size: HOT_BYTES,
    };
    let names = pausable_workers(&node)?;
    let server = [(node.process.pid(), node.api)];
    let bytes = |name| WorkerHandle(&node, name).count("/done/bytes");
    let done = || anyhow::Ok([bytes(STORE_AUDITOR)?, bytes(REPLICATOR)?]);
    let mut rows = Vec::new();
    let _awake = IdlePollGuard::new()?;
    for (kind, ask) in [("ranges", ranges), ("shows", shows)] {
        set_worker_mode(&node, &names, WorkerMode::Paused)?;
        let peak = || load::load_servers(&server, CONNECTIONS, 1.0, &ask);
        // Take the best of several tries. The first one fills the cache, and the host may steal CPU time during any of
        // them.
        let mut rate = 0.0_f64;
        for _ in 0..5 {
            rate = rate.max(peak()?.requests_per_second() / 2.0);
        }
        let load = |seconds| load::load_at_rate(&server, CONNECTIONS, rate, seconds, &ask);
        let run = |workers| {
            let measure = || {
                load(WARM_UP)?;
                let before = done()?;
                let ticks = CpuTicks::now()?;
                let p99 = load(SECONDS)?.p99;
                let stolen = ticks.stolen_since()?;
                let after = done()?;
                let bytes = [0, 1].map(|worker| after[worker] - before[worker]);
                Ok(QuietRound { p99, bytes, stolen })
            };
            let prepare = || {
                set_worker_mode(&node, &names, workers)?;
                if workers != WorkerMode::Paused {
                    // Ignore errors: the request returns 404 if the copy does not exist yet.
                    let copy = format!("/v2/stores/second/{id}");
                    drop(node.api.exchange("DELETE", &copy, "", b""));
                }
                Ok(())
            };
            with_triggered_workers(&node, &names, prepare, measure)
        };
        let mut runs = [const { Vec::new() }; 3];
        for round in 0..options.rounds {
            // Alternate the order so that no series always follows the same one.
            for turn in 0..3 {
                let which = if round % 2 == 0 { turn } else { 2 - turn };
                let workers = [WorkerMode::Paused, WorkerMode::Busy, WorkerMode::Paused][which];
                runs[which].push(run(workers)?);
            }
        }
        let [paused, busy, control] = runs;
        ensure!(
            average_worker_rates(&busy).iter().all(|speed| *speed > 0.0),
            "busy workers have not worked"
        );
        // Tolerate a little work by paused workers: a step that began before the pause may finish after the warm-up.
        ensure!(
            average_worker_rates(&paused).iter().sum::<f64>() < 0.5,
            "paused workers have worked"
        );
        for (how, busy, bar) in [
            ("busy", busy, PassCriterion::AtMost(1.15)),
            ("paused", control, PassCriterion::Informational),
        ] {
            let [read, copied] = average_worker_rates(&busy);
            let both = Vec::from_iter(busy.iter().chain(&paused).map(|run| 100.0 * run.stolen));
            let stolen = median(&both).unwrap_or_default();
            let what = format!(
                "p99, {rate:.0} {kind}/s: {how} ({read:.0}+{copied:.0} MB/s) / paused; steal {stolen:.0} %"
            );
            let [ours, peer] =
                [&busy, &paused].map(|runs| Vec::from_iter(runs.iter().map(|run| run.p99)));
            rows.push(Row::new("quiet", what, "ms", &ours, &peer, bar));
        }
    }
    drop(node);
    std::fs::remove_dir_all(data)?;
    Ok(rows)
}

/// Pauses or resumes the named workers. Returns once the auditor and the replicator, whose steps take longest, have
/// complied.
fn set_worker_mode(node: &Glimpse, names: &[String], workers: WorkerMode) -> Result<()> {
    for name in names {
        let worker = WorkerHandle(node, name);
        worker.send_command(if workers == WorkerMode::Paused {
            "pause"
        } else {
            "resume"
        })?;
    }
    for name in [STORE_AUDITOR, REPLICATOR] {
        wait_until("a worker to heed its order", || {
            let is_paused = WorkerHandle(node, name).status()?["activity"] == "paused";
            Ok(is_paused == (workers == WorkerMode::Paused))
        })?;
    }
    Ok(())
}

/// Runs `load` on another thread. Meanwhile, calls `prepare` and then repeatedly triggers all workers. Paused workers
/// are triggered just as often, and refuse.
fn with_triggered_workers<T: Send>(
    node: &Glimpse,
    names: &[String],
    prepare: impl FnOnce() -> Result<()>,
    load: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    std::thread::scope(|threads| {
        let load = threads.spawn(load);
        prepare()?;
        while !load.is_finished() {
            for name in names {
                drop(WorkerHandle(node, name).send_command("run"));
            }
            std::thread::sleep(RUN_EVERY);
        }
        load.join().map_err(|_| anyhow!("the load has panicked"))?
    })
}
