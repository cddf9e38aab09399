//! `glimpse replicate`: what is asked for. `run.rs` does it.

mod filter;
mod run;

use std::{num::NonZeroUsize, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Args, Subcommand};

use self::filter::Filter;
use super::{OutputFormat, client::block_on, output::Failure};
use crate::{
    client::cloud::{self, Cloud},
    config::values::parse_size,
    replicate::{copier::Manner, endpoint::Endpoint, plan::Choices},
};

/// A site is the name of a cloud in clouds.yaml, or the URL of an Image API that asks for no login.
#[derive(Debug, Subcommand)]
pub(super) enum ReplicateCommand {
    /// Count the images of a site and their bytes
    Size {
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        source: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// Say how the images of two sites differ; exit code 1 if they do
    Compare {
        #[command(flatten)]
        sites: Sites,
        #[command(flatten)]
        form: Form,
        #[command(flatten)]
        scope: Scope,
    },
    /// Write the images of a site into a directory, or what is still missing there
    Dump {
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        source: String,
        /// It is made if it is not there
        directory: PathBuf,
        #[command(flatten)]
        pace: Pace,
        #[command(flatten)]
        scope: Scope,
    },
    /// Bring the images of a dump to a site, under their ids
    Load {
        /// The dump
        directory: PathBuf,
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        target: String,
        #[command(flatten)]
        form: Form,
        #[command(flatten)]
        pace: Pace,
        #[command(flatten)]
        scope: Scope,
    },
    /// Bring the images of one site to another, under their ids; nothing is deleted, and no data replaced
    Livecopy {
        #[command(flatten)]
        sites: Sites,
        #[command(flatten)]
        form: Form,
        #[command(flatten)]
        pace: Pace,
        /// Chunks of the target that are remembered, so as not to send them; each takes about 100 bytes
        #[arg(long, value_name = "COUNT", default_value_t = 1 << 20)]
        known_chunks: usize,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, Args)]
pub(super) struct Sites {
    /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
    source: String,
    /// The same
    target: String,
}

/// What all of them take.
#[derive(Debug, Args)]
pub(super) struct Scope {
    /// Members of shared images too, with their status
    #[arg(long)]
    members: bool,
    /// Images that are seen to at once
    #[arg(long, value_name = "COUNT", default_value = "4")]
    at_once: NonZeroUsize,
    /// Try again for so many seconds what may pass, such as a cut or a busy server
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    retry_for: u64,
    /// Certificates to trust where a cloud names none, PEM [default: those of the system]
    #[arg(long, value_name = "FILE")]
    cafile: Option<String>,
    #[command(flatten)]
    output: OutputFormat,
    #[command(flatten)]
    filter: Filter,
}

/// What a copy is to be like.
#[derive(Debug, Args)]
pub(super) struct Form {
    /// The project that owns the copies [default: that of each image, which takes an admin]
    #[arg(long, value_name = "PROJECT")]
    owner: Option<String>,
    /// No data: new images stay queued
    #[arg(long)]
    metadata_only: bool,
    /// Set signatures after the data, for a target whose key manager lacks the certificates
    #[arg(long)]
    unchecked_signatures: bool,
}

#[derive(Debug, Default, Args)]
pub(super) struct Pace {
    /// Image data a second at most, such as 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    /// Say what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Scope {
    async fn connect(&self, site: &str) -> Result<Endpoint, Failure> {
        let url = site.contains("://").then_some(site);
        let mut cloud = match url {
            // The variables `OS_*` are of one cloud, and a token of it is not for the other.
            Some(_) => Cloud::default(),
            None => cloud::find(Some(site), None, false, &cloud::environment())
                .map_err(Failure::Usage)?,
        };
        if let Some(path) = &self.cafile
            && cloud.text(&["cacert"]).is_none()
        {
            cloud.set("cacert", path);
        }
        Ok(Endpoint::connect(&cloud, url).await?)
    }

    fn manner(&self, pace: &Pace) -> Manner {
        Manner {
            is_dry_run: pace.dry_run,
            retry_for: Duration::from_secs(self.retry_for),
        }
    }
}

impl Form {
    fn choices(&self) -> Choices {
        Choices {
            owner: self.owner.clone(),
            without_data: self.metadata_only,
            unchecked_signatures: self.unchecked_signatures,
        }
    }
}

pub(super) fn run(command: &ReplicateCommand) -> ExitCode {
    block_on(async {
        match command {
            ReplicateCommand::Size { source, scope } => run::size(source, scope).await,
            ReplicateCommand::Compare { sites, form, scope } => {
                run::compare(sites, form, scope).await
            }
            ReplicateCommand::Dump {
                source,
                directory,
                pace,
                scope,
            } => run::dump(source, directory, pace, scope).await,
            ReplicateCommand::Load {
                directory,
                target,
                form,
                pace,
                scope,
            } => run::load(directory, target, form, pace, scope).await,
            ReplicateCommand::Livecopy {
                sites,
                form,
                pace,
                known_chunks,
                scope,
            } => run::livecopy(sites, form, pace, *known_chunks, scope).await,
        }
    })
}
