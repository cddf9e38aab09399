//! Starts one instance and times it: Nova's own code makes the disk (`tests/nova/spawn.py`), and QEMU boots it
//! (`tests/nova/boot.sh`).

use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    time::Instant,
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use super::{images::FileImage, tools};
use crate::{Options, rows::edge::network::Host};

/// The kinds of boot that `boot.sh` offers: a short shell script as the first process, and systemd.
pub(super) const INITS: [&str; 2] = ["minimal", "systemd"];

/// The time after which Nova or QEMU is considered to hang, in the syntax of timeout(1).
const PROGRAM_TIMEOUT: &str = "30m";

/// The programs that start instances.
pub(super) struct Launcher {
    python: PathBuf,
    qemu_dir: PathBuf,
    log_dir: PathBuf,
}

/// Where an instance starts, and where Nova downloads images that are not in its cache.
pub(super) struct Placement<'a> {
    pub(super) host: &'a Host,
    pub(super) instances: &'a Path,
    pub(super) image_api: SocketAddr,
}

/// The output of `spawn.py disk`.
#[derive(Deserialize)]
pub(super) struct InstanceDisk {
    disk: PathBuf,
    /// The backing file in Nova's image cache.
    pub(super) base: PathBuf,
    pub(super) downloaded: bool,
}

/// The two consecutive parts of an instance's start.
#[derive(Clone, Copy)]
pub(super) struct BootTime {
    /// From the call of Nova's `cache()` until the disk exists.
    pub(super) disk_seconds: f64,
    /// From then until the guest's ready line.
    pub(super) guest_seconds: f64,
}

impl BootTime {
    pub(super) fn total(self) -> f64 {
        self.disk_seconds + self.guest_seconds
    }
}

impl Launcher {
    pub(super) fn install(options: &Options) -> Result<Self> {
        Ok(Self {
            python: tools::nova_python(options)?,
            qemu_dir: tools::qemu_and_nbd(options)?,
            log_dir: options.dir.clone(),
        })
    }

    /// Starts an instance of `image`, and stops it when the guest is ready. `init` is one of [`INITS`].
    pub(super) fn boot(
        &self,
        place: &Placement,
        image: &FileImage,
        init: &str,
    ) -> Result<(InstanceDisk, BootTime)> {
        let mut command = with_timeout(&self.python);
        command.arg("-u").arg(tools::script("nova/spawn.py"));
        command
            .args(["disk", "--wait", "--instances"])
            .arg(place.instances);
        command.arg(format!("--endpoint=http://{}", place.image_api));
        command.arg(&image.id).env("no_proxy", "*");
        let log = self.log_dir.join("boot-nova.log");
        let mut nova = place.host.enter(|| PipedProgram::start(command, log))?;
        nova.read_until("imported")?;
        // Writeback from earlier measurements must not disturb this one.
        rustix::fs::sync();

        let begun = Instant::now();
        nova.child
            .stdin
            .take()
            .context("Nova has no input")?
            .write_all(b"\n")?;
        let disk: InstanceDisk = serde_json::from_str(&nova.read_until("\"cache_seconds\"")?)?;
        drop(nova);
        let disk_seconds = begun.elapsed().as_secs_f64();

        let mut command = with_timeout(&tools::script("nova/boot.sh"));
        command.args([&self.qemu_dir, &disk.disk]).arg(init);
        let mut qemu = PipedProgram::start(command, self.log_dir.join("boot-qemu.log"))?;
        qemu.read_until("guest is ready")?;
        let guest_seconds = begun.elapsed().as_secs_f64() - disk_seconds;
        Ok((
            disk,
            BootTime {
                disk_seconds,
                guest_seconds,
            },
        ))
    }
}

fn with_timeout(program: &Path) -> Command {
    let mut command = Command::new("timeout");
    command
        .args(["--foreground", "--kill-after=15s", PROGRAM_TIMEOUT])
        .arg(program);
    command
}

/// A child process that is stopped on drop. Its output is read from a pipe, because polling a file would add the
/// polling interval to the measured time.
struct PipedProgram {
    child: Child,
    output: BufReader<ChildStdout>,
    log: PathBuf,
}

impl PipedProgram {
    /// Starts `command`, with its standard error redirected to `log`.
    fn start(mut command: Command, log: PathBuf) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(&log)?).spawn()?;
        let output = BufReader::new(child.stdout.take().context("a child without pipes")?);
        Ok(Self { child, output, log })
    }

    /// Returns the next line of output that contains `text`.
    fn read_until(&mut self, text: &str) -> Result<String> {
        let mut skipped = String::new();
        for line in (&mut self.output).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if line.contains(text) {
                return Ok(line);
            }
            skipped.push_str(&line);
            skipped.push('\n');
        }
        bail!(
            "a program ended before it printed {text}; see {}\n{skipped}",
            self.log.display()
        )
    }
}

impl Drop for PipedProgram {
    fn drop(&mut self) {
        // timeout(1) passes the signal on, and follows it with SIGKILL if necessary.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}
