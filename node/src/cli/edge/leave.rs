//! `glimpse edge leave`: ends the edge's use of Nova's image cache.

use std::{collections::BTreeSet, fs, path::Path, thread, time::Duration};

use anyhow::Context as _;
use clap::{Args, value_parser};
use glimpse_cli::{
    arguments::ConfigAndOutput,
    output::{CommandError, CommandResult, print_message},
    packaged::{EDGE_FILE, find_usable_config},
};
use glimpse_config::NovaConfig;
use glimpse_nova::{
    cache::leave::Host,
    mount::{find_guests_on_mount, layout::Layout},
};
use serde::Serialize;

use crate::cli::service_user;

#[derive(Debug, Args)]
pub(in crate::cli) struct Leave {
    /// Give up after this long without progress
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Let the edge offer images again
    #[arg(long, conflicts_with = "timeout")]
    undo: bool,
    #[command(flatten)]
    common: ConfigAndOutput,
}

#[derive(Serialize)]
struct Report {
    left: bool,
    guests_on_mount: BTreeSet<String>,
}

impl Leave {
    pub(super) fn run(&self) -> CommandResult {
        service_user::enter_working_directory(self.common.config.path().as_deref());
        let config = self.common.config.load_edge()?;
        let config = find_usable_config(config, &[EDGE_FILE], |config| config.edge.is_on());
        let nova = &config.edge.nova;
        let Some(instances) = nova.instances_path.as_deref() else {
            let message = "[edge.nova] is off: pass the edge's configuration with --config";
            return Err(CommandError::Usage(message.to_owned()));
        };
        if matches!(Layout::new(instances).root().try_exists(), Ok(false)) {
            let message = format!("no edge has used {}", instances.display());
            return Err(CommandError::Usage(message));
        }

        // Only that thread becomes Nova's user. This one must still see the guests' processes.
        thread::scope(|scope| scope.spawn(|| self.change_files(instances, nova)).join())
            .map_err(|_| "the command has panicked")?
            .map_err(|cause| format!("{cause:#}"))?;

        let report = Report {
            left: !self.undo,
            guests_on_mount: find_guests_on_mount(instances),
        };
        if report.left && !rustix::process::geteuid().is_root() {
            print_message("warning: only root sees all guests that read through the mount");
        }
        Ok(self.common.output().print(&report, 0, || report.text()))
    }

    fn change_files(&self, instances: &Path, config: &NovaConfig) -> anyhow::Result<()> {
        fs::metadata(instances)
            .and_then(|owner| service_user::become_owner(&owner))
            .with_context(|| format!("cannot work as the owner of {}", instances.display()))?;
        let host = Host::new(instances, config);
        if self.undo {
            return host.undo().context("cannot undo");
        }
        host.leave(Duration::from_secs(self.timeout), print_message)
            .context("cannot leave")
    }
}

impl Report {
    fn text(&self) -> String {
        if !self.left {
            return "The edge may offer images to Nova again.\n".to_owned();
        }
        let mut lines = vec![
            "Nova's image cache has only plain files. You can stop the edge and the mount.",
            "If Nova's endpoint_override names this edge, remove that setting first.",
        ];
        if self.guests_on_mount.is_empty() {
            lines.push("No guest reads through the mount.");
        } else {
            lines.push("These guests read through the mount until they are stopped, migrated or hard-rebooted.");
            lines.push("Its process keeps serving them after a stop, so do not kill it:");
            lines.extend(self.guests_on_mount.iter().map(String::as_str));
        }
        lines.join("\n") + "\n"
    }
}
