//! Arguments and exit codes that all commands share.

use std::path::PathBuf;

use clap::Args;

use crate::{
    cli::output::Output,
    config::{Config, ConfigError},
};

/// The exit code for invalid usage or configuration.
pub(crate) const USAGE: u8 = 2;

#[derive(Debug, Args)]
pub(crate) struct ConfigFile {
    /// The configuration file (TOML); without one the defaults hold
    #[arg(short, long, value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,
}

impl ConfigFile {
    pub(crate) fn load(&self) -> Result<Config, ConfigError> {
        Config::load(self.config.as_deref(), std::env::vars_os())
    }

    /// Loads the configuration for an edge command. Without `--config`, uses the file that `glimpse edge up` wrote in
    /// the current directory, if it exists.
    pub(crate) fn load_edge(&self) -> Result<Config, ConfigError> {
        let written = Some(std::path::Path::new(crate::cli::arguments::CONFIG_FILE))
            .filter(|file| file.exists());
        Config::load(self.config.as_deref().or(written), std::env::vars_os())
    }
}

#[derive(Debug, Args)]
pub(crate) struct OutputFormat {
    /// How to write the answer
    #[arg(short, long, value_enum, default_value_t = Output::Table, global = true)]
    pub(crate) output: Output,
}

/// The default name of the configuration file that `glimpse edge up` writes.
pub(crate) const CONFIG_FILE: &str = "glimpse-edge.toml";
