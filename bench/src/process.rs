//! Manages child processes. Each runs in its own process group and is signalled only through that group. CPU and memory
//! use are read from `/proc`.

use std::{
    fs::{self, File},
    net::TcpStream,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
pub(crate) use glimpse_harness::process::{
    cpu_seconds, ended_children_cpu_seconds, own_cpu_seconds, process_tree, rss, rss_anon,
};
use rustix::process::{Pid, Signal, kill_process_group};

/// A running child process, which is stopped on drop.
pub(crate) struct Process {
    child: Child,
}

impl Process {
    /// Starts `command` in its own process group, with its output redirected to `log`.
    pub(crate) fn start(mut command: Command, log: &Path) -> Result<Self> {
        let out = File::create(log)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {command:?}"))?;
        Ok(Self { child })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the process has exited. The error points to `log`.
    pub(crate) fn ensure_running(&mut self, log: &Path) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("a process ended early ({status}); see {}", log.display()),
            None => Ok(()),
        }
    }

    /// Waits until `port` accepts connections. Fails if the process exits or the deadline passes first.
    pub(crate) fn wait_port(&mut self, port: u16, deadline: Duration) -> Result<()> {
        let end = Instant::now() + deadline;
        while Instant::now() < end {
            if TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("it ended before it listened on port {port}: {status}");
            }
            // Poll often, because the interval adds error to measured startup times.
            std::thread::sleep(Duration::from_micros(200));
        }
        bail!("port {port} did not open within {deadline:?}")
    }

    /// Sends SIGKILL to the process group and waits for the child to exit.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }

    /// Sends SIGTERM to the process group, followed by SIGKILL if the child has not exited after 15 seconds.
    pub(crate) fn stop(&mut self) {
        self.signal(Signal::TERM);
        let end = Instant::now() + Duration::from_secs(15);
        while Instant::now() < end {
            if matches!(self.child.try_wait(), Ok(Some(_))) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.kill();
    }

    /// Stops the process group, and fails unless the child exits with code 0.
    pub(crate) fn stop_normally(&mut self) -> Result<()> {
        self.stop();
        match self.child.wait()? {
            status if status.success() => Ok(()),
            status => bail!("a process did not exit normally ({status})"),
        }
    }

    /// Suspends the process group while `meanwhile` runs.
    pub(crate) fn while_paused<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        self.signal(Signal::STOP);
        let result = meanwhile();
        self.signal(Signal::CONT);
        result
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(pid, signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.stop();
        }
    }
}

/// Returns the bytes that a process has written to disks, including those that are still in the page cache.
pub(crate) fn written_bytes(pid: u32) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let bytes = text
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(bytes.context("the kernel does not count writes")?.parse()?)
}

/// Pins every thread of a process and its descendants to one CPU, or allows all CPUs if `cpu` is `None`.
pub(crate) fn pin_to_cpu(root: u32, cpu: Option<usize>) -> Result<()> {
    let mut set = rustix::thread::CpuSet::new();
    match cpu {
        Some(cpu) => set.set(cpu),
        None => (0..rustix::thread::CpuSet::MAX_CPU).for_each(|c| set.set(c)),
    }
    for pid in process_tree(root) {
        for task in fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            if let Some(tid) = task
                .file_name()
                .to_string_lossy()
                .parse()
                .ok()
                .and_then(Pid::from_raw)
            {
                // A thread may end between the listing and this call.
                let _ = rustix::thread::sched_setaffinity(Some(tid), &set);
            }
        }
    }
    Ok(())
}

/// Runs a command to completion. If it fails, the error includes its output.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    output(command).map(drop)
}

/// Runs a command to completion and returns its standard output. If it fails, the error includes its output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("starting {command:?}"))?;
    if !output.status.success() {
        bail!(
            "{command:?}: {}\n{}{}",
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the path of the Python virtual environment `name` in `dir`. Unless it already contains `program`, it is
/// created and `packages` are installed from PyPI.
pub(crate) fn ensure_venv(
    dir: &Path,
    name: &str,
    program: &str,
    packages: &[&str],
) -> Result<PathBuf> {
    let venv = dir.join(name);
    let bin = venv.join("bin");
    if !bin.join(program).exists() {
        println!("installing {}", packages.join(" "));
        run(Command::new("python3").args(["-m", "venv"]).arg(&venv))?;
        run(Command::new(bin.join("pip"))
            .args(["install", "-q"])
            .args(packages))?;
    }
    Ok(venv)
}

/// Installs Debian packages unless `program` is already installed.
pub(crate) fn install(program: &str, packages: &[&str]) -> Result<()> {
    if ["/usr/bin", "/usr/sbin", "/usr/local/bin"]
        .iter()
        .any(|d| Path::new(d).join(program).exists())
    {
        return Ok(());
    }
    println!("installing {}", packages.join(" "));
    run(Command::new("apt-get").args(["update", "-qq"]))?;
    run(Command::new("apt-get")
        .env("DEBIAN_FRONTEND", "noninteractive")
        .env("RUNLEVEL", "1")
        .args(["install", "-y", "-qq"])
        .args(packages))
}

/// Reserves two loopback ports, for a node's API and admin endpoints.
pub(crate) fn free_ports() -> Result<[u16; 2]> {
    Ok([free_port()?, free_port()?])
}

/// Reserves a loopback port until this process exits: the socket stays bound, and `SO_REUSEADDR` lets a server listen there.
pub(crate) fn free_port() -> Result<u16> {
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    socket.set_reuseaddr(true)?;
    let port = socket.local_addr()?.port();
    std::mem::forget(socket);
    Ok(port)
}
