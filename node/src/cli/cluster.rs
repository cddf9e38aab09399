//! `glimpse cluster`: shows and changes cluster membership.

pub(super) mod setup;

use std::time::Instant;

use clap::Subcommand;
use glimpse_base::build;
use glimpse_cli::{
    arguments::ConfigAndOutput,
    client::block_on,
    output::{CommandResult, Output, columns_with_header, print, print_message},
    progress::WaitNotice,
};
use glimpse_cluster::{
    AdminRequest, ClusterStatus, query_images_only_on_node, request_drain_backlog,
    request_local_status,
};
use indicatif::HumanBytes;
use serde_json::json;

use super::backup::{self, SnapshotCommand};

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Show each node's role, replication lag and last contact; exit code 1 if there is no leader
    ///
    /// `behind` is the number of log entries that the node lacks; it can be too high just after an election.
    /// `last_contact` is measured by the reporting node, usually the leader. `fsync` is the slowest recent sync of the
    /// node's log. `slow` names what makes other nodes wait.
    #[command(after_help = "Example:\n  glimpse cluster status -c glimpse.toml")]
    Status(ConfigAndOutput),
    /// Create the cluster's certificate authority on its first node, and print the commands that add two more
    ///
    /// The node can be new, or a single node that already has images. Start or restart it afterwards. Each node issues
    /// and renews its own certificate. With cluster.tls, the command only creates the data directory, without which the
    /// first node does not start.
    #[command(after_help = "Example:\n  glimpse cluster init -c glimpse.toml")]
    Init {
        /// Create a new CA even if the node has one or has other members; they then need a copy of it
        #[arg(long)]
        replace_ca: bool,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Print a command with which a new node joins the cluster through this member
    ///
    /// The command's token works once, and expires after cluster.token_lifetime.
    #[command(after_help = "Example:\n  glimpse cluster token -c glimpse.toml")]
    Token {
        /// Number of tokens
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
        count: u8,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Add this new, empty node to an existing cluster
    ///
    /// Start the node afterwards. It joins as a learner. Once it has caught up, it becomes a voter if that leaves an
    /// odd number of voters, at most five.
    #[command(after_help = "Examples:
  glimpse cluster join --token TOKEN -c glimpse.toml
  glimpse cluster join node-1@10.0.0.1:9393 -c glimpse.toml")]
    Join(setup::Join),
    /// Move the copies on a node's local disks to other nodes, and wait until none is left
    ///
    /// The node keeps serving requests and passes uploaded data on to other nodes, so take it out of the load balancer
    /// before you remove it. The drain lasts until you remove the node or pass --cancel, even if this command exits.
    #[command(after_help = "Examples:
  glimpse cluster drain node-3 -c glimpse.toml
  glimpse cluster drain node-3 --cancel -c glimpse.toml")]
    Drain {
        /// Name of the node (node.name)
        node: String,
        /// Cancel the drain, so that the node stores copies again
        #[arg(long)]
        cancel: bool,
        /// Report what is left and exit without waiting
        #[arg(long, conflicts_with = "cancel")]
        no_wait: bool,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Permanently remove a node from the cluster
    ///
    /// Fails if the node has the only copy of an image. Drain the node first.
    #[command(after_help = "Example:\n  glimpse cluster remove node-3 -c glimpse.toml")]
    Remove {
        /// Name of the node (node.name)
        node: String,
        /// Remove the node even if that makes images unreadable
        #[arg(long)]
        lose_data: bool,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Promote a learner to a voter, even if that leaves an even number of voters
    #[command(after_help = "Example:\n  glimpse cluster promote node-2 -c glimpse.toml")]
    Promote {
        /// Name of the node (node.name)
        node: String,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Save, inspect and restore snapshots of all metadata
    #[command(subcommand)]
    #[command(after_help = "Example:
  glimpse cluster snapshot save glimpse.snapshot -c glimpse.toml")]
    Snapshot(SnapshotCommand),
    /// Transfer leadership to another node
    ///
    /// A leader does this automatically when it shuts down.
    #[command(after_help = "Example:\n  glimpse cluster transfer node-2 -c glimpse.toml")]
    Transfer {
        /// Name of the new leader (node.name) [default: the most up-to-date voter]
        node: Option<String>,
        #[command(flatten)]
        common: ConfigAndOutput,
    },
}

pub(super) fn run_cluster_command(command: &ClusterCommand) -> CommandResult {
    match command {
        ClusterCommand::Snapshot(command) => {
            if let SnapshotCommand::Restore { file, common } = command {
                crate::backup::opened::keep_open(file);
                common.config.print_packaged_config_hint();
                super::service_user::switch(&common.config);
                setup::ensure_ca_for_restore(&common.config)?;
            }
            backup::run_snapshot_command(command)
        }

        ClusterCommand::Status(common) => block_on(show_cluster_status(common)),

        ClusterCommand::Init { replace_ca, common } => {
            setup::run_cluster_init_command(common, *replace_ca)
        }
        ClusterCommand::Token { count, common } => setup::run_cluster_token_command(common, *count),
        ClusterCommand::Join(join) => block_on(join.run()),

        ClusterCommand::Drain {
            node,
            cancel,
            no_wait,
            common,
        } => block_on(drain_node(common, node, *cancel, !no_wait)),
        ClusterCommand::Remove {
            node,
            lose_data,
            common,
        } => block_on(remove_node(common, node, *lose_data)),

        ClusterCommand::Promote { node, common } => {
            let request = AdminRequest::Promote(node.clone());
            block_on(request_cluster_membership_change(
                common,
                request,
                Some(node),
                "promoted",
            ))
        }
        ClusterCommand::Transfer { node, common } => {
            let request = AdminRequest::Transfer(node.clone());
            block_on(request_cluster_membership_change(
                common,
                request,
                node.as_deref(),
                "transferred",
            ))
        }
    }
}

async fn show_cluster_status(common: &ConfigAndOutput) -> CommandResult {
    let config = common.config.or_packaged_config().load_node()?;
    let notice = WaitNotice::start("this node and the leader to report the status");
    let status = request_local_status(&config, AdminRequest::Status).await?;
    drop(notice);
    let status = status.ok_or("the node returned no cluster status")?;
    let code = u8::from(status.leader.is_none());
    let advice = if status.leader.is_none() {
        "The cluster has no leader that this node can reach, and needs a quorum to elect one. Start the stopped voters \
         and check that they can reach each other. If they are lost, see docs/backup.md.\n"
    } else {
        ""
    };
    let text = || format_status_table(&status) + format_cluster_health(&status).as_str() + advice;
    Ok(common.output().print(&status, code, text))
}

/// Sends a request that changes the role of `node`. Only `-o json` prints anything on success.
async fn request_cluster_membership_change(
    common: &ConfigAndOutput,
    request: AdminRequest,
    node: Option<&str>,
    result: &str,
) -> CommandResult {
    let config = common.config.or_packaged_config().load_node()?;
    let _notice =
        WaitNotice::start("the cluster to carry out the change, which needs a quorum and a leader");
    request_local_status(&config, request).await?;
    let report = json!({"node": node, "result": result});
    Ok(common.output().print(&report, 0, String::new))
}

/// Removes a node. With `lose_data`, also says which images are lost with it.
async fn remove_node(common: &ConfigAndOutput, node: &str, lose_data: bool) -> CommandResult {
    if !lose_data {
        let request = AdminRequest::Remove(node.to_owned());
        return request_cluster_membership_change(common, request, Some(node), "removed").await;
    }
    let config = common.config.or_packaged_config().load_node()?;
    let notice = WaitNotice::start(format!("the check of which images only {node} has"));
    let warning = match query_images_only_on_node(&config, node).await {
        Ok(None) => None,
        Ok(Some(images)) => Some(format!(
            "only {node} had the data of {images}; this node's log has every ID"
        )),
        Err(cause) => Some(format!(
            "images may have been lost, and this node's log has their IDs: {cause}"
        )),
    };
    drop(notice);
    let request = AdminRequest::Abandon(node.to_owned());
    let code = request_cluster_membership_change(common, request, Some(node), "removed").await?;
    if let Some(warning) = warning {
        eprintln!("glimpse: warning: {warning}");
    }
    Ok(code)
}

/// Starts or cancels the drain of a node, and prints how much data the node still holds. If `waits` is set, polls until
/// none is left and prints each change. With `-o json`, these lines go to standard error.
async fn drain_node(
    common: &ConfigAndOutput,
    node: &str,
    cancel: bool,
    waits: bool,
) -> CommandResult {
    if cancel {
        let request = AdminRequest::Drain(node.to_owned(), false);
        return request_cluster_membership_change(common, request, Some(node), "cancelled").await;
    }
    let (config, output) = (
        common.config.or_packaged_config().load_node()?,
        common.output(),
    );
    let notice = WaitNotice::start(format!("the cluster to drain {node}, which needs a quorum"));
    request_local_status(&config, AdminRequest::Drain(node.to_owned(), true)).await?;
    drop(notice);

    let _notice = WaitNotice::start(format!("{node} to move its copies to other nodes"));
    let mut last_line = String::new();
    loop {
        let started = Instant::now();
        let left = request_drain_backlog(&config, node).await?;
        let line = match (left.images, &left.obstacle) {
            (0, _) => format!("{node} holds no copies: it can be removed\n"),
            (images, None) => format!("{node} holds {images} images, {}\n", HumanBytes(left.bytes)),
            (images, Some(why)) => {
                format!("{node} holds {images} images; the drain is waiting: {why}\n")
            }
        };
        if line != last_line {
            if output == Output::Json {
                print_message(&line);
            } else {
                let _ = print(&line, 0);
            }
            last_line = line;
        }
        if left.images == 0 || !waits {
            let result = if left.images == 0 {
                "drained"
            } else {
                "draining"
            };
            let report = json!({"node": node, "result": result, "left": left});
            return Ok(output.print(&report, 0, String::new));
        }
        // Each query scans all records, so poll less often when queries are slow.
        tokio::time::sleep(config.workers.replicator.poll + started.elapsed() * 10).await;
    }
}

/// Lists the conditions that apply to a node.
fn format_node_conditions(conditions: &[(bool, &str)]) -> String {
    let applying = conditions.iter().filter(|(applies, _)| *applies);
    match Vec::from_iter(applying.map(|(_, name)| *name)).as_slice() {
        [] => "ok".to_owned(),
        names => names.join(", "),
    }
}

/// Formats the margin of the quorum and the numbers of images that lack copies.
fn format_cluster_health(status: &ClusterStatus) -> String {
    let quorum = status.quorum.map(|quorum| {
        format!(
            "quorum: {} of {} voters reachable, margin {}\n",
            quorum.reachable, quorum.voters, quorum.margin
        )
    });
    let images = status.images.map(|images| {
        if images.current == Some(false) {
            return "images: unknown until the replicator has counted them; `glimpse doctor copies` counts now\n".to_owned();
        }
        format!(
            "images: {} lost, {} short of reachable copies, {} with only one recorded copy\n",
            images.lost, images.short_of_reachable_copies, images.with_one_copy
        )
    });
    quorum.into_iter().chain(images).collect()
}

fn format_status_table(status: &ClusterStatus) -> String {
    let or_unknown = |text: Option<String>| text.unwrap_or_else(|| "?".to_owned());
    let ago = |ms: u64| format!("{}.{:03} s ago", ms / 1000, ms % 1000);
    let rows = status.nodes.iter().map(|node| {
        let behind = if node.unreachable { None } else { node.behind };
        vec![
            node.name.clone(),
            node.role.as_str().to_owned(),
            node.address.clone(),
            or_unknown(behind.map(|entries| entries.to_string())),
            or_unknown(node.silent_ms.map(ago)),
            or_unknown(node.sync_ms.map(|took| format!("{took} ms"))),
            match node.slow.as_slice() {
                [] if node.sync_ms.is_none() => "no response".to_owned(),
                [] => "no".to_owned(),
                slow => Vec::from_iter(slow.iter().map(|part| part.as_str())).join(", "),
            },
            match node.version.as_str() {
                "" => "?".to_owned(),
                version => build::join_version_and_commit(version, node.commit.as_deref()),
            },
            or_unknown(node.feature_level.map(|level| level.to_string())),
            format_node_conditions(&[
                (node.unreachable, "unreachable"),
                (node.not_serving, "not serving"),
                (node.far_behind, "far behind"),
                (node.draining, "draining"),
                (node.diverged, "diverged"),
            ]),
        ]
    });

    let leader = status.leader.as_deref().unwrap_or("unknown");
    format!(
        "{}\nleader {leader}, term {}, committed {}, reported by {}\n",
        columns_with_header(
            "name role address behind last_contact fsync slow version feature_level state",
            rows
        ),
        status.term,
        status.committed,
        status.told_by
    )
}
