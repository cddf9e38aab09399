//! The `instructions` benchmark counts the user-space instructions of a warm range and of an image show with callgrind.
//! Other load on the machine hardly changes the counts, so they show differences that are too small to time.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{serve::SMALL_RANGE, side::Side};
use crate::{
    Options,
    api::Api,
    glimpse::{self, NO_ACCESS_LOG},
    load::{self, RequestPattern},
    process::{self, Process},
    row::{PassCriterion, Row},
};

pub(super) const ROW: &str = "instructions";

/// The size of the image. It is small because hashing is slow under Valgrind.
const IMAGE_BYTES: u64 = 16 << 20;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    // An older baseline crashes under Valgrind, so a comparison of two builds has this row only on request.
    if !options.is_row_selected(ROW) || (options.take_turns && options.row.is_empty()) {
        return Ok(());
    }
    process::install("valgrind", &["valgrind"])?;
    let dir = super::fresh_data_dir(options, "glimpse-instructions")?;
    fs::create_dir_all(&dir)?;
    let file = dir.join("image");
    super::write_random(&file, IMAGE_BYTES)?;
    super::with_pinned_cpu(|| {
        let (node, api) = start_node(options, &dir)?;
        let first = Side::upload("glimpse", &node, api, &file)?;
        first.warm_up()?;
        let len = SMALL_RANGE;
        let size = IMAGE_BYTES;
        let path = first.path.clone();
        let loads = [
            (
                "per warm 4 KiB range",
                RequestPattern::Ranges { path, len, size },
            ),
            (
                "per image show",
                RequestPattern::Same(first.image_path().to_owned()),
            ),
        ];
        control_callgrind(node.pid(), "--instr=on")?;
        for (dump, (what, pattern)) in (1..).zip(loads) {
            let send = || load::run_load(node.pid(), api, 1, options.seconds(), &pattern);
            // The first pass lets Valgrind translate the code, and the node fill its caches.
            send()?;
            control_callgrind(node.pid(), "--zero")?;
            let requests = send()?.requests;
            control_callgrind(node.pid(), "--dump")?;
            ensure!(requests > 0, "no request was completed");
            let count =
                instruction_count(&dir.join(format!("callgrind.out.{dump}")))? / requests as f64;
            rows.push(Row::new(
                ROW,
                what,
                "instr.",
                &[count],
                &[],
                PassCriterion::Unpaired,
            ));
        }
        Ok(())
    })
    .with_context(|| format!("see {}", dir.join("log").display()))
}

/// Starts a node in `dir` under callgrind, with counting off.
fn start_node(options: &Options, dir: &Path) -> Result<(Process, Api)> {
    let ports @ [port, _] = process::free_ports()?;
    // Valgrind slows the node down so much that its periodic work would count for far more than its real share, and
    // that it could consider itself overloaded.
    let settings = format!(
        "[cache]\nresidency_interval = \"5m\"\naudit_rate = 0
[limits]\nmax_scheduling_delay = \"1m\"\n{NO_ACCESS_LOG}"
    );
    let config = glimpse::write_config(&dir.join("node"), ports, &settings)?;
    let serve = glimpse::command(options, &["serve"], &config);
    let mut command = Command::new("valgrind");
    command.args([
        "--tool=callgrind",
        "--instr-atstart=no",
        "--read-inline-info=no",
    ]);
    command.arg(format!(
        "--callgrind-out-file={}/callgrind.out",
        dir.display()
    ));
    command.arg(serve.get_program()).args(serve.get_args());
    for (name, _) in serve.get_envs().filter(|(_, value)| value.is_none()) {
        command.env_remove(name);
    }
    let mut node = Process::start(command, &dir.join("log"))?;
    node.wait_port(port, Duration::from_secs(300))?;
    Ok((node, Api::from_port(port)))
}

/// Sends a command to the callgrind process `pid`, and waits until that process has run it.
fn control_callgrind(pid: u32, command: &str) -> Result<()> {
    process::run(Command::new("callgrind_control").args([command, &pid.to_string()]))
}

/// Returns the number of instructions in a dump of callgrind.
fn instruction_count(dump: &Path) -> Result<f64> {
    let text = fs::read_to_string(dump).with_context(|| dump.display().to_string())?;
    let count = text.lines().find_map(|line| line.strip_prefix("totals:"));
    Ok(count.context("the dump has no totals")?.trim().parse()?)
}
