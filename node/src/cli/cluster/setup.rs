//! `glimpse cluster init`, `token` and `join`: the commands that build a cluster.

use std::{
    io::{BufRead as _, IsTerminal as _, Read as _},
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use glimpse_base::{Timestamp, data_dir::DataDir, timestamp};
use glimpse_cli::{
    arguments::{ConfigAndOutput, ConfigFile},
    client::block_on,
    output::{CommandError, CommandResult, print_message},
    packaged::NODE_FILE,
    progress::WaitNotice,
};
use glimpse_cluster::{JoinTokens, TOKEN_PREFIX, create_ca, create_tokens, join, join_with_token};
use glimpse_config::{Config, ConfigError};
use serde_json::json;

use crate::{
    cli::{host_checks::check_directory_writable_or_creatable, service_user},
    node::first_start,
};

/// The number of tokens that `init` prints, which makes a cluster of three nodes.
const INITIAL_TOKENS: usize = 2;

/// The maximum size of a file with a token.
const MAX_TOKEN_FILE_BYTES: u64 = 256 << 10;

/// What `join` waits for.
const ADMISSION: &str = "the contacted member to admit this node, which needs a quorum";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("cluster").required(true).args(["member", "token", "token_file"])))]
pub(in crate::cli) struct Join {
    /// Name and cluster address of any member, in a cluster with your own certificates or with none
    #[arg(value_name = "NAME@HOST:PORT")]
    member: Option<String>,
    /// Token from `cluster init` or `cluster token`; "-" reads it from standard input
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// File with the token or the saved output of `cluster token`, which keeps the token out of the process list
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Replace the member that has this node's name and has lost its disk
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    common: ConfigAndOutput,
}

/// Loads the configuration of a node that is about to get the cluster's CA.
fn load_config_allowing_missing_ca(common: &ConfigAndOutput) -> Result<Config, ConfigError> {
    let file = common.config.or_packaged_config().path();
    glimpse_glance::load_without_cluster_ca(file.as_deref(), std::env::vars_os())
}

pub(super) fn run_cluster_init_command(
    common: &ConfigAndOutput,
    replace_ca: bool,
) -> CommandResult {
    service_user::switch(&common.config.or_packaged_config());
    let config = load_config_allowing_missing_ca(common)?;
    if first_start::founds_cluster_with_own_certificates(&config) && !replace_ca {
        return block_on(init_with_own_certificates(common, &config));
    }

    create_ca(&config, replace_ca)?;
    let root = crate::node::format_absolute_path(&config.node.data_dir);
    let next = if replace_ca {
        "Copy the file CLUSTER_CA from there to the data directory of every other member, and restart all nodes."
    } else {
        "Start this node, or restart it if it is running."
    };
    let heading = format!("Created the cluster CA in {root}.\n{next}\n");
    create_and_print_join_tokens(common, &config, INITIAL_TOKENS, &heading)
}

/// Prepares the first node of a cluster that needs neither a CA nor tokens.
async fn init_with_own_certificates(common: &ConfigAndOutput, config: &Config) -> CommandResult {
    let created = first_start::create_data_dir(config).await;
    created.map_err(|error| error.to_string())?;

    let root = crate::node::format_absolute_path(&config.node.data_dir);
    let member = format!("{}@{}", config.node.name, config.cluster.advertised());
    let text = format!(
        "The data directory is {root}.\nStart this node, or restart it if it is running.\n\
         To add a node, run `glimpse cluster join {member}` on it, and then start it.\n"
    );
    let report = json!({"node": config.node.name, "tokens": [], "expires_at": null});
    Ok(common.output().print(&report, 0, || text))
}

/// Creates a CA for the new cluster that `snapshot restore` begins, if the node needs one. A snapshot contains no CA,
/// and a new one keeps the old cluster's nodes and tokens out.
pub(in crate::cli) fn ensure_ca_for_restore(file: &ConfigFile) -> Result<(), CommandError> {
    if file.load().is_err() {
        let config =
            glimpse_glance::load_without_cluster_ca(file.path().as_deref(), std::env::vars_os())?;
        create_ca(&config, false)?;
        print_message(
            "created a new cluster CA: run `glimpse cluster token` for each node that is to join",
        );
    }
    Ok(())
}

pub(super) fn run_cluster_token_command(common: &ConfigAndOutput, count: u8) -> CommandResult {
    create_and_print_join_tokens(
        common,
        &load_config_allowing_missing_ca(common)?,
        count.into(),
        "",
    )
}

/// Creates `count` tokens, and prints a join command with each below `heading`.
fn create_and_print_join_tokens(
    common: &ConfigAndOutput,
    config: &Config,
    count: usize,
    heading: &str,
) -> CommandResult {
    let JoinTokens { tokens, expires } = create_tokens(config, count)?;
    let expires_at = timestamp::text(Timestamp(expires.saturating_mul(1_000_000)));
    // Only the packaged path is known to be the same on the other nodes.
    let (option, note) = match common.config.path() {
        None => (String::new(), ""),
        Some(file) if file == Path::new(NODE_FILE) => (format!(" --config {NODE_FILE}"), ""),
        Some(_) => (
            " --config FILE".to_owned(),
            "FILE is the new node's configuration file.\n",
        ),
    };
    let command = |token: &String| format!("  glimpse cluster join --token {token}{option}\n");
    let commands: String = tokens.iter().map(command).collect();
    let text = format!(
        "{heading}To add a node, run one of these commands on it while this node is running, and then start it:\n\n\
         {commands}\n{note}Each token works once, until {expires_at}. Keep it secret.\n"
    );
    let report = json!({"node": config.node.name, "tokens": tokens, "expires_at": expires_at});
    Ok(common.output().print(&report, 0, || text))
}

/// Checks that the data directory can be written, before the cluster records the node and its token is used up.
fn require_writable_data_dir(config: &Config) -> Result<(), CommandError> {
    match check_directory_writable_or_creatable(&config.node.data_dir, false) {
        Some(problem) => Err(format!("cannot join: node.data_dir: {problem}").into()),
        None => Ok(()),
    }
}

impl Join {
    pub(super) async fn run(&self) -> CommandResult {
        let file = self.common.config.or_packaged_config();
        let (config, message) = match &self.member {
            Some(member) => {
                service_user::switch(&file);
                let config = file.load()?;
                require_writable_data_dir(&config)?;
                let _notice = WaitNotice::start(ADMISSION);
                let message = join(&config, member, self.replace).await?;
                (config, message)
            }
            None => {
                // The token's file may belong to root.
                let token = self.read_token()?;
                service_user::switch(&file);
                let config = load_config_allowing_missing_ca(&self.common)?;
                require_writable_data_dir(&config)?;
                let _notice = WaitNotice::start(ADMISSION);
                let message = join_with_token(&config, &token, self.replace).await?;
                (config, message)
            }
        };
        let data_dir = DataDir::inspect(&config.node.data_dir).ok().flatten();
        let cluster_id = data_dir.map(|(identity, _)| identity.cluster_id);
        let report = json!({
            "node": config.node.name,
            "result": "joined",
            "cluster_id": cluster_id,
            "message": message.trim_end(),
        });
        Ok(self.common.output().print(&report, 0, || message))
    }

    fn read_token(&self) -> Result<String, CommandError> {
        let path = match (&self.token, &self.token_file) {
            (Some(token), _) if token != "-" => return Ok(token.clone()),
            (None, Some(path)) if path != Path::new("-") => path,
            _ => return read_token_from_stdin(),
        };
        glimpse_base::text::read_at_most(path, MAX_TOKEN_FILE_BYTES)
            .map_err(|cause| CommandError::Usage(format!("{}: {cause}", path.display())))
    }
}

/// Reads up to the line with the token, or one line from a terminal, so that the input need not be closed.
fn read_token_from_stdin() -> Result<String, CommandError> {
    let stdin = std::io::stdin();
    for line in stdin.lock().take(MAX_TOKEN_FILE_BYTES).lines() {
        let line = line.map_err(|cause| CommandError::Usage(format!("standard input: {cause}")))?;
        if line.contains(TOKEN_PREFIX) || stdin.is_terminal() {
            return Ok(line);
        }
    }
    Ok(String::new())
}
