//! `glimpse config from-glance`: prints the converted configuration, and reports on standard error what was left out.

use std::path::PathBuf;

use glimpse_base::text::terminal::escape_output;
use glimpse_glance::convert::{self, Report};
use serde::Serialize;

use crate::{
    arguments::OutputFormat,
    output::{CommandError, CommandResult, Output, print, print_json, print_message},
};

/// The exit code when an omitted option changes the node's behaviour.
const EXIT_LOST_OPTIONS: u8 = 3;

/// The arguments of `config from-glance`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    glimpse config from-glance /etc/glance/glance-api.conf\n  \
    glimpse config from-glance /etc/glance/glance-api.conf --with-database -o json")]
pub struct Arguments {
    /// glance-api.conf, and other files or directories of *.conf files. Later ones override earlier ones
    ///
    /// glance-image-import.conf, glance.conf.d and glance-api.conf.d are found next to glance-api.conf and read in
    /// Glance's order. You can also pass copies of the paste file, the policy file, the Swift references and the
    /// property protections.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Keep the metadata in Glance's database instead of the replicated registry
    #[arg(long)]
    with_database: bool,
    /// Write Glance's metadata_encryption_key to this new file, and refer to the file in the configuration
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
    #[command(flatten)]
    output: OutputFormat,
}

/// The output of `-o json`.
#[derive(Serialize)]
struct JsonOutput<'a> {
    /// The TOML text, exactly as it is printed without `-o json`.
    configuration: &'a str,
    #[serde(flatten)]
    report: Report<'a>,
}

/// Reads the files and the environment, and prints the configuration.
pub fn run(arguments: &Arguments) -> CommandResult {
    let converted = convert::convert_files(&convert::Arguments {
        files: arguments.files.clone(),
        with_database: arguments.with_database,
        encryption_key_file: arguments.encryption_key_file.clone(),
    });
    let (text, draft) = converted.map_err(|error| CommandError::Usage(format!("{error:#}")))?;
    let code = if draft.has_lost_options() {
        EXIT_LOST_OPTIONS
    } else {
        0
    };
    if arguments.output.output == Output::Json {
        let document = JsonOutput {
            configuration: &escape_output(&text),
            report: draft.report(),
        };
        return Ok(print_json(&document, code));
    }
    print_message(&draft.report_lines().join("\n"));
    Ok(print(&text, code))
}
