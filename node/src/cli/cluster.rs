//! `glimpse cluster`: shows and changes cluster membership.

use std::{process::ExitCode, time::Instant};

use clap::Subcommand;
use glimpse_cli::{
    arguments::{ConfigAndOutput, ConfigFile},
    client::runtime,
    output::{CommandResult, Output, columns_with_header, print},
};
use glimpse_cluster::{
    AdminRequest, ClusterStatus, join, request_drain_backlog, request_local_status,
};
use glimpse_config::Config;
use indicatif::HumanBytes;

use super::backup::{self, SnapshotCommand};

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show every node: what it is, how far its log is, and when it was last heard
    ///
    /// `behind`: entries of the log that it lacks, as its leader knows; for a moment too many where that is new. `heard`:
    /// by who answers, mostly the leader. `fsync`: the slowest one of its log lately. `slow`: the part of it that makes
    /// others wait. Ends with 1 where nobody leads.
    Status(ConfigAndOutput),
    /// Make this node, which has no data yet, a member of a cluster that is there
    ///
    /// Start it afterwards. It learns first, and votes once it has caught up, where that makes the number of
    /// voters an odd one, of five at most.
    Join {
        /// Any member
        #[arg(value_name = "NAME@HOST:PORT")]
        member: String,
        /// In place of the node that has this name so far, whose disk is lost
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Have a node give the copies on its own disks to the others, and wait until it has none
    ///
    /// It goes on serving, and passes on what is uploaded to it: take it out of the load balancer before you remove it. That lasts until it is removed, whether or not this
    /// command waits.
    Drain {
        /// Its node.name
        node: String,
        /// End that: it keeps its share of the copies again
        #[arg(long)]
        cancel: bool,
        /// Say what is left now, and do not wait
        #[arg(long, conflicts_with = "cancel")]
        no_wait: bool,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// End the membership of a node for good
    ///
    /// Refused while it alone has the data of images.
    Remove {
        /// Its node.name
        node: String,
        /// Also where that makes images unreadable
        #[arg(long)]
        lose_data: bool,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Have a node vote that learns, whatever number of voters that makes
    Promote {
        /// Its node.name
        node: String,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Back all metadata up, and begin anew with it
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Have another node lead; a leader that is told to stop does so by itself
    Transfer {
        /// Its node.name; without one, whoever is furthest
        node: Option<String>,
        #[command(flatten)]
        config: ConfigFile,
    },
}

pub(super) fn run(command: &ClusterCommand) -> CommandResult {
    let (config, output) = match command {
        ClusterCommand::Snapshot(command) => return backup::run(command),
        ClusterCommand::Status(common) => (&common.config, common.output()),
        ClusterCommand::Join { config, .. }
        | ClusterCommand::Drain { config, .. }
        | ClusterCommand::Remove { config, .. }
        | ClusterCommand::Promote { config, .. }
        | ClusterCommand::Transfer { config, .. } => (config, Output::Table),
    };
    let config = config.load()?;
    let runtime = runtime().map_err(|cause| cause.to_string())?;
    let Some(status) = runtime.block_on(send_command(&config, command))? else {
        return Ok(ExitCode::SUCCESS);
    };
    let code = u8::from(status.leader.is_none());
    Ok(output.print(&status, code, || table(&status)))
}

async fn send_command(
    config: &Config,
    command: &ClusterCommand,
) -> Result<Option<ClusterStatus>, String> {
    let request = match command {
        ClusterCommand::Join {
            member, replace, ..
        } => {
            print(&join(config, member, *replace).await?, 0);
            return Ok(None);
        }
        ClusterCommand::Drain {
            node,
            cancel,
            no_wait,
            ..
        } => {
            request_local_status(config, AdminRequest::Drain(node.clone(), !cancel)).await?;
            if !cancel {
                follow_drain(config, node, !no_wait).await?;
            }
            return Ok(None);
        }
        ClusterCommand::Snapshot(_) => return Ok(None),
        ClusterCommand::Status(_) => AdminRequest::Status,
        ClusterCommand::Remove {
            node,
            lose_data: false,
            ..
        } => AdminRequest::Remove(node.clone()),
        ClusterCommand::Remove { node, .. } => AdminRequest::Abandon(node.clone()),
        ClusterCommand::Promote { node, .. } => AdminRequest::Promote(node.clone()),
        ClusterCommand::Transfer { node, .. } => AdminRequest::Transfer(node.clone()),
    };
    request_local_status(config, request).await
}

/// Prints how much data a draining node still holds. If `waits` is set, polls until none is left and prints each
/// change.
async fn follow_drain(config: &Config, node: &str, waits: bool) -> Result<(), String> {
    let mut last_line = String::new();
    loop {
        let started = Instant::now();
        let left = request_drain_backlog(config, node).await?;
        let line = match (left.images, &left.obstacle) {
            (0, _) => format!("{node} holds no copies: it can be removed\n"),
            (images, None) => format!("{node} holds {images} images, {}\n", HumanBytes(left.bytes)),
            (images, Some(why)) => format!("{node} holds {images} images, and waits: {why}\n"),
        };
        if line != last_line {
            print(&line, 0);
            last_line = line;
        }
        if left.images == 0 || !waits {
            return Ok(());
        }
        // Each query scans all records, so poll less often when queries are slow.
        tokio::time::sleep(config.workers.replicator.poll + started.elapsed() * 10).await;
    }
}

fn table(status: &ClusterStatus) -> String {
    let rows = status.nodes.iter().map(|node| {
        vec![
            node.name.clone(),
            node.role.as_str().to_owned(),
            node.address.clone(),
            node.behind
                .map_or("?".to_owned(), |entries| entries.to_string()),
            match node.silent_ms {
                None => "never".to_owned(),
                Some(ms) => format!("{}.{:03} s ago", ms / 1000, ms % 1000),
            },
            node.sync_ms
                .map_or("?".to_owned(), |took| format!("{took} ms")),
            match node.slow.as_slice() {
                [] if node.sync_ms.is_none() => "no answer".to_owned(),
                [] => "no".to_owned(),
                slow => Vec::from_iter(slow.iter().map(|part| part.as_str())).join(", "),
            },
            match node.version.as_str() {
                "" => "?".to_owned(),
                version => version.to_owned(),
            },
        ]
    });
    let leader = status.leader.as_deref().unwrap_or("none");
    format!(
        "{}\nleader {leader}, term {}, committed {}, as {} says\n",
        columns_with_header("name role address behind heard fsync slow version", rows),
        status.term,
        status.committed,
        status.told_by
    )
}
