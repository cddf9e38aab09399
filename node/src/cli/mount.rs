//! `glimpse mount`: shows images as read-only files through FUSE, for Nova or with the logged-in user's credentials.

use std::{
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Command, ExitCode, Stdio},
    time::Duration,
};

use clap::{Args, value_parser};
use glimpse_base::telemetry;
use glimpse_cli::{
    client::ServerOptions,
    output::{CommandError, CommandResult},
};
use glimpse_config::Config;
use glimpse_nova::mount::{Mount, layout::Layout, mount_api, mount_nova, run_standby};
use rustix::process::Signal;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::systemd;

/// The threads for reads that wait for a server. Other reads do not use them.
const RUNTIME_THREADS: usize = 4;

/// Set for the standby of `--nova`. It has no `GLIMPSE_` prefix, because such variables are configuration keys.
const STANDBY_VARIABLE: &str = "_GLIMPSE_STANDBY";

/// Makes a mount exit and leave the view to its standby, from which the next mount takes it over. `glimpse-mount.service`
/// sends it for a restart. Processes ignore this signal by default, so it cannot kill a mount of any release.
const RESTART_SIGNAL: SignalKind = SignalKind::from_raw(Signal::URG.as_raw());

#[derive(Debug, Args)]
pub(super) struct MountCommand {
    /// Empty directory in which by-id/ and by-name/ appear
    #[arg(value_name = "DIR", required_unless_present = "nova")]
    directory: Option<PathBuf>,
    /// Mount the edge's lazy images for Nova, below `edge.nova.instances_path` of the configuration
    #[arg(long, conflicts_with_all = ["directory", "allow_other", "refresh", "endpoint", "os_cloud"])]
    nova: bool,
    /// With --nova, mount on this directory instead, which Nova's containers must see under the same path
    #[arg(
        long,
        value_name = "DIR",
        requires = "nova",
        conflicts_with = "directory"
    )]
    view: Option<PathBuf>,
    /// Let every user of this machine read the images
    #[arg(long)]
    allow_other: bool,
    /// How often to list the images again
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = value_parser!(u64).range(1..=86_400))]
    refresh: u64,
    #[command(flatten)]
    server: ServerOptions,
}

impl MountCommand {
    pub(super) fn run(&self) -> CommandResult {
        let mut config = match self.server.config_file().load() {
            // A standby needs only the log settings, and the file may have changed since the mount started.
            Err(_) if is_standby_mount_process() => Config::default(),
            loaded => loaded?,
        };
        if self.nova {
            // The file is the edge's. If root created it, the edge could not open it.
            config.log.file = None;
        }
        let _log = telemetry::start(&config.log).map_err(CommandError::Usage)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(RUNTIME_THREADS)
            .enable_all()
            .build()
            .map_err(|cause| format!("cannot start threads: {cause}"))?;
        let result = runtime.block_on(self.serve(&config));
        runtime.shutdown_background();
        self.server.explain_wrong_listener(&[], result)
    }

    async fn serve(&self, config: &Config) -> CommandResult {
        let listen = |kind| signal(kind).map_err(|cause| format!("cannot handle signals: {cause}"));
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut restart = listen(RESTART_SIGNAL)?;
        // A closed terminal must not take the disks from running guests.
        let _hangup = listen(SignalKind::hangup())?;

        let mut mount = tokio::select! {
            mount = self.mount(config) => mount?,
            _ = terminate.recv(), if !is_standby_mount_process() => return Ok(ExitCode::SUCCESS),
            _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
        };
        let directory = mount.directory().display().to_string();
        // Keep serving even if standard output is closed.
        let report = json!({"directory": directory});
        let _ = self
            .server
            .output()
            .print(&report, 0, || format!("Mounted {directory}\n"));
        systemd::notify_systemd_ready("Mounted").await;

        loop {
            tokio::select! {
                result = mount.wait() => {
                    result.map_err(|cause| format!("the mount at {directory} failed: {cause}"))?;
                    glimpse_client::hold::wait_for_releases().await;
                    return Ok(ExitCode::SUCCESS);
                }
                // systemd may send SIGTERM twice, so only SIGINT gives up the open files.
                _ = terminate.recv() => {}
                _ = interrupt.recv() => if !mount.is_mounted() {
                    return Err("stopped while files were still open".into());
                },
                _ = restart.recv() => if mount.has_standby() {
                    // An orderly shutdown would cancel the waiting requests, which the standby is to answer.
                    std::process::exit(0);
                },
            }

            systemd::notify_systemd_stopping("Serving open files until the last one is closed")
                .await;
            match mount.detach() {
                Ok(()) => {
                    tracing::info!(%directory, "unmounted; serving open files until the last one is closed")
                }
                Err(cause) => tracing::error!(%directory, %cause, "cannot unmount"),
            }
        }
    }

    async fn mount(&self, config: &Config) -> Result<Mount, CommandError> {
        if is_standby_mount_process() {
            // Without a name of its own, the process would appear as `exe`.
            let _ = std::fs::write("/proc/self/comm", "glimpse-standby");
            let standby = glimpse_base::concurrency::spawn_blocking(|| {
                run_standby(build_standby_mount_command())
            })
            .await;
            let mount = standby.map_err(std::io::Error::from).flatten();
            return mount.map_err(|cause| format!("the mount's standby failed: {cause}").into());
        }
        let (directory, mounted) = match (&self.directory, &config.edge.nova.instances_path) {
            (Some(directory), _) => {
                let client = self.server.client_at(None).await?;
                let refresh = Duration::from_secs(self.refresh);
                (
                    directory.clone(),
                    mount_api(client, directory, refresh, self.allow_other).await,
                )
            }
            (None, None) => {
                let message = "--nova needs edge.nova.instances_path, or a login and a readable nova.conf: pass the edge's configuration with --config";
                return Err(CommandError::Usage(message.to_owned()));
            }
            (None, Some(instances)) => {
                let view = self.view.as_deref();
                (
                    view.map_or_else(|| Layout::new(instances).view(), Into::into),
                    mount_nova(instances, view, build_standby_mount_command()),
                )
            }
        };
        mounted.map_err(|cause| format!("cannot mount {}: {cause}", directory.display()).into())
    }
}

fn is_standby_mount_process() -> bool {
    std::env::var_os(STANDBY_VARIABLE).is_some()
}

/// Returns the command that starts a standby. It runs this very executable, also after an upgrade has replaced the
/// file.
fn build_standby_mount_command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("glimpse-standby")
        .args(std::env::args_os().skip(1))
        .env(STANDBY_VARIABLE, "1")
        .env_remove("NOTIFY_SOCKET")
        .stdout(Stdio::null())
        .process_group(0);
    command
}
