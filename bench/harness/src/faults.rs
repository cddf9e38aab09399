//! Fault injection: stops and restarts servers during a run, using shell commands that the operator supplies.

use std::{
    future::ready,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, sleep_until, timeout};

use super::{outcome::Event, progress, scenario::Fault, target::Target};

/// Timeout for a command to finish, or for a restarted server to respond.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// The commands that stop and start a server. `{n}` is the number of the endpoint, starting at 1.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Commands {
    // The help cannot show `{n}`, because clap prints it as a line break.
    /// Shell command that stops an endpoint's server. An n in braces expands to the endpoint's number, starting at 1
    #[arg(long, value_name = "COMMAND")]
    pub(crate) stop: Option<String>,
    /// Shell command that starts an endpoint's server again and then exits. The number expands as in --stop
    #[arg(long, value_name = "COMMAND")]
    pub(crate) start: Option<String>,
}

impl Commands {
    /// Injects a scenario's faults during the `duration` that follows `begin`, and returns a timeline of the events.
    pub(crate) async fn inject(
        &self,
        trouble: Fault,
        target: &Target,
        begin: Instant,
        duration: Duration,
    ) -> Result<Vec<Event>> {
        let mut events = Events {
            begin,
            all: Vec::new(),
        };
        let at = |part: f64| sleep_until((begin + duration.mul_f64(part)).into());
        match trouble {
            Fault::None => {}
            Fault::Kill => {
                at(1.0 / 3.0).await;
                self.inject_outage(0, at(2.0 / 3.0), &mut events).await?;
            }
            Fault::Rolling => {
                let count = target.endpoint_count();
                for endpoint in 0..count {
                    at((endpoint as f64 + 0.5) / (count as f64 + 0.5)).await;
                    self.inject_outage(endpoint, ready(()), &mut events).await?;
                    let asked = Instant::now();
                    while !target.is_responding(endpoint).await {
                        ensure!(
                            asked.elapsed() < COMMAND_TIMEOUT,
                            "endpoint {} does not respond after it was started",
                            endpoint + 1
                        );
                        sleep(Duration::from_millis(50)).await;
                    }
                    events.add(format!("{} answers", endpoint + 1));
                }
            }
        }
        Ok(events.all)
    }

    /// Checks before a run that the scenario has the endpoints and commands that it needs.
    pub(crate) fn check(&self, trouble: Fault, endpoints: usize) -> Result<()> {
        if trouble != Fault::None {
            ensure!(
                endpoints > 1,
                "this scenario needs several endpoints (--endpoint)"
            );
            let both = self.stop.is_some() && self.start.is_some();
            ensure!(both, "this scenario needs --stop and --start");
        }
        Ok(())
    }

    /// Stops an endpoint's server and restarts it once `pause` completes. The server is also restarted if the run is
    /// aborted in between.
    async fn inject_outage(
        &self,
        endpoint: usize,
        pause: impl Future<Output = ()>,
        events: &mut Events,
    ) -> Result<()> {
        let number = (endpoint + 1).to_string();
        let of = |command: &Option<String>| {
            let command = command.as_deref().unwrap_or_default();
            command.replace("{n}", &number)
        };
        let mut down = RestartGuard(Some(of(&self.start)));
        events.add(format!("stop {number}"));
        run(&of(&self.stop)).await?;
        pause.await;
        events.add(format!("start {number}"));
        run(&of(&self.start)).await?;
        down.0 = None;
        Ok(())
    }
}

/// Runs a shell command to completion. It does not inherit the harness's standard output, because a server that it
/// starts would keep that open.
async fn run(command: &str) -> Result<()> {
    let child = tokio::process::Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .status();
    let status = timeout(COMMAND_TIMEOUT, child).await;
    let status = status.with_context(|| format!("{command:?} timed out"))??;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

/// A guard that holds the start command of a stopped server and runs it on drop, so that a run never leaves a server
/// stopped.
struct RestartGuard(Option<String>);

impl Drop for RestartGuard {
    fn drop(&mut self) {
        let Some(command) = self.0.take() else { return };
        progress::say(&format!("restarting the stopped server: {command}"));
        let mut shell = std::process::Command::new("sh");
        let shell = shell.args(["-c", &command]).stdin(Stdio::null());
        if !shell
            .stdout(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
        {
            progress::say("THE RESTART FAILED: the server is still stopped; start it manually");
        }
    }
}

struct Events {
    begin: Instant,
    all: Vec<Event>,
}

impl Events {
    fn add(&mut self, what: String) {
        let seconds = self.begin.elapsed().as_secs_f64();
        self.all.push(Event { seconds, what });
    }
}
