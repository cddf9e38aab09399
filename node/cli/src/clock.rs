//! `glimpse clock`: corrects the time of a running node through its admin listener.

use std::time::Duration;

use clap::{Args, Subcommand};
use glimpse_protocol::reports::operations::ClockReset;

use crate::{admin::AdminOptions, output::CommandResult, progress::WaitNotice, reports};

/// Longer than the node works on one request.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The arguments of `glimpse clock`.
#[derive(Debug, Args)]
pub struct ClockCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: AdminOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Set the time of the node and of the registry to the node's system clock
    ///
    /// Check the system clock first. Images that are dated later get the current time, which cannot be undone. In a
    /// cluster, all members must be running, and most of their clocks must agree with this one.
    #[command(after_help = "Example:\n  glimpse clock reset --yes -c glimpse.toml")]
    Reset {
        /// Confirm that the system clock is right
        #[arg(long, required = true)]
        yes: bool,
    },
}

/// Runs `glimpse clock`.
pub fn run(command: &ClockCommand) -> CommandResult {
    let Action::Reset { yes: true } = command.action else {
        return Err("confirm with --yes that the system clock is right".into());
    };
    let admin = command.common.listener()?;
    let notice = WaitNotice::start(format!("the node at {admin}"));
    let (status, response) = admin.call("POST /clock/reset", TIMEOUT)?;
    drop(notice);
    match status {
        200 => {}
        404 => return Err("this is an edge, or a node whose version cannot reset its time".into()),
        _ => return Err(reports::describe_error(status, &response).into()),
    }

    reports::show(&response, command.common.output(), |reset: ClockReset| {
        format!("Set the time from {} to {}.\n", reset.from, reset.to)
    })
}
