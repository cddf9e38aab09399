//! Arguments and exit codes that all commands share.

use std::path::{Path, PathBuf};

use clap::Args;
use glimpse_config::{Config, ConfigError};

use crate::output::{CommandError, Output};

/// The exit code for invalid usage or configuration.
pub const EXIT_USAGE: u8 = 2;

/// The `--config` argument.
#[derive(Debug, Args)]
pub struct ConfigFile {
    /// Configuration file of the node (TOML) [default: GLIMPSE_CONFIG, then the built-in settings, then the files in
    /// /etc/glimpse if the command needs a node and those settings lead to none]
    #[arg(short, long, value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
}

impl ConfigFile {
    /// Returns the file that `--config` or else `GLIMPSE_CONFIG` names.
    pub fn path(&self) -> Option<PathBuf> {
        let variable = std::env::var_os("GLIMPSE_CONFIG").filter(|path| !path.is_empty());
        self.config.clone().or(variable.map(PathBuf::from))
    }

    /// Loads the configuration from the file, if one is given, and from the environment.
    pub fn load(&self) -> Result<Config, ConfigError> {
        glimpse_glance::load_config(self.path().as_deref(), std::env::vars_os())
    }

    /// Loads the configuration for a command that needs a registry, stores or a cluster. Fails for an edge.
    pub fn load_node(&self) -> Result<Config, CommandError> {
        let config = self.load()?;
        if config.edge.is_on() {
            let message = "this is an edge, which has no registry, stores or cluster; \
                use `glimpse edge status` or `glimpse doctor`, or run the command on a node of the upstream";
            return Err(CommandError::Failed(message.to_owned()));
        }
        Ok(config)
    }

    /// Loads the configuration for an edge command. Without `--config`, uses the file that `glimpse edge up` wrote in
    /// the current directory, if it exists.
    pub fn load_edge(&self) -> Result<Config, ConfigError> {
        let written = Some(Path::new(CONFIG_FILE)).filter(|file| file.exists());
        glimpse_glance::load_config(self.path().as_deref().or(written), std::env::vars_os())
    }
}

/// The `--output` argument.
#[derive(Debug, Args)]
pub struct OutputFormat {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table, global = true)]
    pub output: Output,
}

/// The `--config` and `--output` arguments.
#[derive(Debug, Args)]
pub struct ConfigAndOutput {
    /// The configuration file.
    #[command(flatten)]
    pub config: ConfigFile,
    #[command(flatten)]
    output: OutputFormat,
}

impl ConfigAndOutput {
    /// Returns the selected output format.
    pub fn output(&self) -> Output {
        self.output.output
    }
}

/// The default name of the configuration file that `glimpse edge up` writes.
pub const CONFIG_FILE: &str = "glimpse-edge.toml";
