//! Runs a node in a separate process and lets a test start, kill and restart it.
//!
//! `setup` configures the node, `requests` talks to it, and `files` inspects what it has stored.

mod files;
mod requests;
mod setup;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, ExitStatus},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;
use toml::Value;

use self::setup::{command, write_config};
pub use self::{
    files::MARKER,
    setup::{Setup, StartFailure},
};
use crate::{
    command::{Output, glimpse},
    free_port,
    wait::{WAIT_TIMEOUT, pause_between_polls},
};

/// A node process that can be stopped and restarted. It is killed when dropped, and its log is printed if the test
/// fails.
pub struct Node {
    api: u16,
    admin: u16,
    setup: Setup,
    process: Option<Child>,
}

impl Node {
    /// Starts a node with the default configuration: there is no authentication, and every caller is an admin of the
    /// project `default`.
    pub async fn start() -> Self {
        Setup::new().start().await
    }

    /// Returns the directory that holds all of this node's files: `data`, `images`, `node.log` and `glimpse.toml`.
    pub fn folder(&self) -> &Path {
        self.setup.dir.path()
    }

    /// Returns the node's process ID.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("a running node").id()
    }

    /// A counter of `/proc/PID/io`, such as `rchar` or `wchar` for the bytes that the process has read or written.
    pub fn io_bytes(&self, counter: &str) -> usize {
        let io = std::fs::read_to_string(format!("/proc/{}/io", self.pid())).expect("/proc");
        let count = io
            .lines()
            .find_map(|line| line.strip_prefix(counter)?.strip_prefix(": "));
        count.and_then(|count| count.parse().ok()).expect(counter)
    }

    /// Resident anonymous memory in bytes.
    pub fn anonymous_memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("/proc");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("RssAnon") * 1024
    }

    /// Changes a configuration key for the next start.
    pub fn configure(&mut self, key: &str, value: impl Into<Value>) {
        self.setup.put(key, value.into());
    }

    /// Selects the `glimpse` binary for later starts. `None` selects the binary under test.
    pub fn set_binary(&mut self, binary: Option<&Path>) {
        self.setup.binary = binary.map(Path::to_owned);
    }

    /// Writes the current configuration to the node's configuration file, so that a reload picks it up.
    pub fn write_config_file(&self) {
        let path = self.folder().join("glimpse.toml");
        write_config(&path, &self.setup, self.api, self.admin);
    }

    /// Runs `glimpse` with the given arguments and this node's configuration.
    pub async fn command(&self, args: &[&str]) -> Output {
        self.write_config_file();
        let config = ["--config", "glimpse.toml"];
        glimpse(self.folder(), &[args, &config].concat(), &[]).await
    }

    /// Runs a [`Node::command`] that must succeed, and returns its standard output.
    pub async fn command_ok(&self, args: &[&str]) -> String {
        let output = self.command(args).await;
        assert_eq!(output.code, Some(0), "{args:?}: {output:?}");
        output.stdout
    }

    /// Repeats a [`Node::command`] until it succeeds, and returns its standard output.
    pub async fn wait_for_success(&self, args: &[&str]) -> String {
        crate::eventually(&format!("{args:?} succeeds"), async || {
            let output = self.command(args).await;
            (output.code == Some(0)).then_some(output.stdout)
        })
        .await
    }

    /// Repeats a [`Node::command`] until its standard output contains `text`.
    pub async fn wait_for_output(&self, args: &[&str], text: &str) {
        crate::wait_until(text, async || {
            self.command(args).await.stdout.contains(text)
        })
        .await;
    }

    /// Changes a key of the first store for the next start.
    pub fn configure_store(&mut self, key: &str, value: impl Into<Value>) {
        self.setup.put_store(key, value.into());
    }

    /// Restarts the node on its existing data and waits until it is ready.
    pub async fn restart(&mut self) {
        self.restart_until(200).await;
    }

    /// Restarts the node on its existing data and waits until `/ready` returns the given status.
    pub async fn restart_until(&mut self, status: u16) {
        let started = Instant::now();
        self.spawn();
        let admin = self.admin();
        loop {
            if let Some(child) = &mut self.process
                && let Ok(Some(status)) = child.try_wait()
            {
                panic!("the node ended at start with {status}:\n{}", self.log());
            }
            let ready = admin.call("GET", "/ready").try_send().await;
            if ready.is_ok_and(|response| response.status == status) {
                return;
            }
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "/ready did not become {status}:\n{}",
                self.log()
            );
            pause_between_polls(started).await;
        }
    }

    /// Starts the node and kills it after the given time, however far its startup has progressed.
    pub async fn restart_and_kill(&mut self, after: Duration) {
        self.spawn();
        sleep(after).await;
        self.kill();
    }

    /// Kills the node with `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.process.take() {
            child.kill().expect("kill");
            child.wait().expect("wait");
        }
    }

    /// Sends SIGTERM and does not wait.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal to the node's process. After `SIGSTOP`, waits until the process has stopped.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid())
            .ok()
            .and_then(Pid::from_raw)
            .expect("a pid");
        kill_process(pid, signal).expect("kill");

        // On a busy machine, the other threads go on working until the one that got the signal is scheduled.
        let stat = format!("/proc/{}/stat", self.pid());
        let is_running = || {
            fs::read_to_string(&stat)
                .is_ok_and(|text| text.contains(") R ") || text.contains(") S "))
        };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while signal == Signal::STOP && is_running() {
            assert!(Instant::now() < deadline, "the node did not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends `SIGTERM`, waits for the node to exit and returns its exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        self.terminate();
        self.wait_for_exit().await
    }

    /// Waits for the process to exit on its own.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            // The child stays in `self` while it runs, so that `drop` kills it if this future is cancelled.
            let child = self.process.as_mut().expect("a started node");
            if let Some(status) = child.try_wait().expect("wait") {
                self.process = None;
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "the node did not end:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.process
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns the node's output, accumulated across restarts, without a line that is still being written.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.log_path()).unwrap_or_default();
        let last_break = bytes.iter().rposition(|byte| *byte == b'\n');
        String::from_utf8_lossy(&bytes[..last_break.map_or(0, |at| at + 1)]).into_owned()
    }

    /// Waits until the log contains `text`. Log lines are written slightly after the events they describe.
    pub async fn wait_for_log(&self, text: &str) {
        crate::eventually(text, async || self.log().contains(text).then_some(())).await;
    }

    /// Returns the log once it has every line from before this call, so that a test can check that a line is absent.
    /// Lines are written in order, so this makes a request and waits for its line in the access log.
    pub async fn complete_log(&self) -> String {
        let response = self.client().get("/versions").await;
        let request_id = response.header("x-openstack-request-id");
        self.wait_for_log(request_id.expect("a request ID")).await;
        self.log()
    }

    /// Runs a second node on the same data directory with different ports, and returns its exit code and output.
    pub async fn start_second(&self) -> (Option<i32>, String) {
        let path = self.folder().join("second.toml");
        let log = self.folder().join("second.log");
        write_config(&path, &self.setup, free_port(), free_port());
        let child = command(&self.setup, &path, &log)
            .spawn()
            .expect("the node starts");
        let mut second = ChildGuard(child);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = second.0.try_wait().expect("wait") {
                return (
                    status.code(),
                    std::fs::read_to_string(&log).unwrap_or_default(),
                );
            }
            assert!(
                Instant::now() < deadline,
                "a second node runs on the same data"
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts the node without waiting for it to become ready.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the node is still running");
        let path = self.folder().join("glimpse.toml");
        write_config(&path, &self.setup, self.api, self.admin);
        let child = command(&self.setup, &path, &self.log_path()).spawn();
        self.process = Some(child.expect("the node starts"));
    }

    fn log_path(&self) -> PathBuf {
        self.folder().join("node.log")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let ended = self.process.as_mut().map(Child::try_wait);
        self.kill();
        if std::thread::panicking() {
            match ended {
                Some(Ok(Some(status))) => eprintln!("--- the node had ended by itself: {status}"),
                Some(_) => eprintln!("--- the node was still running"),
                None => eprintln!("--- the node was stopped, or never started"),
            }
            let log = self.log();
            let from = log.len().saturating_sub(16 * 1024);
            let from = (from..log.len())
                .find(|at| log.is_char_boundary(*at))
                .unwrap_or(0);
            eprintln!("--- last lines of the node's log\n{}\n---", &log[from..]);
        }
    }
}

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
