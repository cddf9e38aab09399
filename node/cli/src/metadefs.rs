//! `glimpse metadefs`: loads and exports metadata definitions in the file format that Glance ships and exports.
//!
//! It uses the API, so it works remotely, with the caller's permissions, and while the node is serving.

mod export;
mod load;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use glimpse_base::text::terminal::escape_inline;
use glimpse_client::escape;
use serde::Serialize;
use serde_json::Value;

use crate::{
    client::ServerOptions,
    output::{CommandError, CommandResult, Output, append_cause},
};

const NAMESPACES: &str = "/v2/metadefs/namespaces";

/// The fields that the server generates, which are neither loaded nor exported.
const READ_ONLY: [&str; 4] = ["self", "schema", "created_at", "updated_at"];

/// The subcommands of `glimpse metadefs`.
#[derive(Debug, Subcommand)]
pub enum MetadefsCommand {
    /// Load namespaces from JSON files, skipping existing ones by default. Exit code 1 if any file fails
    #[command(after_help = "Examples:\n  \
        glimpse metadefs load /etc/glance/metadefs\n  \
        glimpse metadefs load compute-quota.json --merge --prefer-new")]
    Load {
        /// JSON files, or directories of *.json files
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// What to do with namespaces that already exist.
        #[command(flatten)]
        existing: ConflictArgs,
        /// The Image API to call.
        #[command(flatten)]
        server: ServerOptions,
    },
    /// Export each namespace that you can see to its own JSON file
    #[command(after_help = "Example:\n  glimpse metadefs export --path metadefs")]
    Export {
        /// Existing directory to write to. Files with the same names are overwritten
        #[arg(long, value_name = "DIR")]
        path: PathBuf,
        /// The Image API to call.
        #[command(flatten)]
        server: ServerOptions,
    },
}

/// How to handle a namespace that already exists.
#[derive(Debug, Args)]
pub struct ConflictArgs {
    /// Add missing definitions to an existing namespace
    #[arg(long, conflicts_with = "overwrite")]
    merge: bool,
    /// With --merge, also replace existing definitions with those in the file
    #[arg(long, alias = "prefer_new", requires = "merge")]
    prefer_new: bool,
    /// Replace an existing namespace with the one in the file
    #[arg(long)]
    overwrite: bool,
}

/// The result of loading or exporting one namespace file.
#[derive(Debug, Serialize)]
struct NamespaceResult {
    file: String,
    /// The namespace name. Empty if the file could not be read.
    namespace: String,
    /// `created`, `skipped`, `merged`, `replaced`, `written` or `failed`.
    result: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    cause: String,
}

impl NamespaceResult {
    fn new(file: &Path, namespace: String, outcome: Result<&'static str, CommandError>) -> Self {
        Self {
            file: file.display().to_string(),
            namespace,
            result: outcome.as_ref().copied().unwrap_or("failed"),
            cause: outcome.map_or_else(|error| error.to_string(), |_| String::new()),
        }
    }
}

/// Runs `glimpse metadefs`.
pub fn run(command: &MetadefsCommand) -> CommandResult {
    match command {
        MetadefsCommand::Load {
            paths,
            existing,
            server,
        } => server.with_client(async |client| {
            let load = async |name: &str, body: Value| {
                load::load_namespace(client, name, body, existing).await
            };
            load_files(paths, server.output(), load).await
        }),
        MetadefsCommand::Export { path, server } => server.with_client(async |client| {
            let lines = export::export_namespaces(client, path).await?;
            Ok(print_namespace_results(&lines, server.output()))
        }),
    }
}

/// Passes the name and the contents of each namespace in `paths` to `load`, and prints the results.
pub async fn load_files(
    paths: &[PathBuf],
    output: Output,
    load: impl AsyncFn(&str, Value) -> Result<&'static str, CommandError>,
) -> CommandResult {
    let lines = load::load_namespace_files(paths, load).await?;
    Ok(print_namespace_results(&lines, output))
}

/// Builds the API path of a namespace, with the segments of `rest` appended.
fn namespace_path(namespace: &str, rest: &[&str]) -> String {
    let mut path = NAMESPACES.to_owned();
    for part in std::iter::once(&namespace).chain(rest) {
        path.push('/');
        path.push_str(&escape(part));
    }
    path
}

fn print_namespace_results(lines: &[NamespaceResult], output: Output) -> ExitCode {
    let failed = lines.iter().any(|line| line.result == "failed");
    let row = |line: &NamespaceResult| {
        let name = match line.namespace.as_str() {
            "" => &line.file,
            name => name,
        };
        let subject = escape_inline(&append_cause(name, &line.cause));
        format!("{:8}  {subject}\n", line.result)
    };
    output.print(&lines, u8::from(failed), || lines.iter().map(row).collect())
}
