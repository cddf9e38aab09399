//! `glimpse replicate`: the arguments and the connection setup. The subcommands are implemented in `run.rs`.

mod filter;
pub mod run;

use std::{
    io::{IsTerminal as _, Write as _, stderr},
    num::NonZeroUsize,
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use glimpse_client::{
    replicate::{
        copier::TransferLimits,
        dump::VerifyMode,
        endpoint::Endpoint,
        plan::CopyOptions,
        retry::{RetryState, RunOptions},
    },
    transfer::TransferError,
};
use glimpse_config::cloud::{self, Cloud};
use glimpse_host::{terminal::escape_inline, values::parse_size};

use self::filter::ReplicateFilter;
use crate::{
    arguments::OutputFormat,
    client::block_on,
    output::{CommandError, CommandResult, print_cloud_warnings, print_message},
};

/// A site is the name of a cloud in clouds.yaml, or the URL of an Image API that asks for no login.
#[derive(Debug, Subcommand)]
pub enum ReplicateCommand {
    /// Count the images of a site and their bytes
    Size {
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        source: String,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Say how the images of two sites differ; exit code 1 if they do
    Compare {
        /// The source and target sites.
        #[command(flatten)]
        sites: Sites,
        /// How the images are represented at the target.
        #[command(flatten)]
        form: CopyArgs,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Write the images of a site into a directory, or what is missing or damaged there
    Dump {
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        source: String,
        /// It is made if it is not there
        directory: PathBuf,
        /// Do not read the data that the directory has: it is taken as sound if it has its size
        #[arg(long)]
        size_only: bool,
        /// The rate limit and the dry-run flag.
        #[command(flatten)]
        pace: RateArgs,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Bring the images of a dump to a site, under their ids
    Load {
        /// The dump
        directory: PathBuf,
        /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
        target: String,
        /// How the images are represented at the target.
        #[command(flatten)]
        form: CopyArgs,
        /// The upload options.
        #[command(flatten)]
        uploads: UploadArgs,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Bring the images of one site to another, under their ids; nothing is deleted, and no data replaced
    Livecopy {
        /// The source and target sites.
        #[command(flatten)]
        sites: Sites,
        /// How the images are represented at the target.
        #[command(flatten)]
        form: CopyArgs,
        /// The upload options.
        #[command(flatten)]
        uploads: UploadArgs,
        /// Chunks of the target that are remembered, so as not to send them; each takes about 100 bytes
        #[arg(long, value_name = "COUNT", default_value_t = 1 << 20)]
        known_chunks: usize,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
}

/// The arguments that name the source and target sites.
#[derive(Debug, Args)]
pub struct Sites {
    /// A cloud of clouds.yaml, or the URL of an Image API that asks for no login
    source: String,
    /// Likewise: the site that is to have the images
    target: String,
}

/// What all of them take.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// Members of shared images too, with their status
    #[arg(long)]
    members: bool,
    /// Images that are seen to at once
    #[arg(long, value_name = "COUNT", default_value = "4")]
    at_once: NonZeroUsize,
    /// Try again what may pass, such as a cut or a busy server, until it has got no further for so many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    retry_for: u64,
    /// Certificates to trust where a cloud names none, PEM [default: those of the system]
    #[arg(long, value_name = "FILE")]
    cafile: Option<String>,
    #[command(flatten)]
    output: OutputFormat,
    #[command(flatten)]
    filter: ReplicateFilter,
}

/// What a copy is to be like.
#[derive(Debug, Args)]
pub struct CopyArgs {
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

/// The `--rate` and `--dry-run` arguments.
#[derive(Debug, Default, Args)]
pub struct RateArgs {
    /// Image data a second at most, such as 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    /// Say what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The arguments of the subcommands that upload to a site.
#[derive(Debug, Default, Args)]
pub struct UploadArgs {
    #[command(flatten)]
    pace: RateArgs,
    /// An upload of so much or more to a Glimpse goes on where it was cut; the target writes it twice
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "128MiB")]
    resumable_size: u64,
}

impl UploadArgs {
    fn transfer_limits(&self, known_chunks: usize) -> TransferLimits {
        TransferLimits {
            rate: self.pace.rate.unwrap_or_default(),
            max_known_chunks: known_chunks,
            resumable_size: self.resumable_size,
        }
    }
}

/// Prints a message to standard error over the progress bar, which then redraws itself.
fn print_notice(text: &str) {
    if stderr().is_terminal() {
        drop(stderr().write_all(b"\r\x1b[2K"));
    }
    print_message(&escape_inline(text));
}

impl CommonArgs {
    /// Logs in to a site and checks that its Image API responds.
    async fn connect(&self, site: &str) -> Result<Endpoint, CommandError> {
        let url = site.contains("://").then_some(site);
        let mut cloud = match url {
            // Ignore the `OS_*` variables. They describe a single cloud, whose token must not be sent to the other
            // site.
            Some(_) => Cloud::default(),
            None => {
                cloud::find_without_variables(site, &cloud::environment()).map_err(|cause| {
                    CommandError::Usage(format!("{cause} (a URL begins with http:// or https://)"))
                })?
            }
        };
        print_cloud_warnings(&cloud);
        if let Some(path) = &self.cafile
            && cloud.text(&["cacert"]).is_none()
        {
            cloud.set("cacert", path);
        }
        let endpoint = Endpoint::connect(&cloud, url).await?;
        // Strip any credentials from the URL.
        let subject = format!("site {}", site.rsplit('@').next().unwrap_or_default());
        self.with_retries(&subject, async || endpoint.check_reachable().await)
            .await?;
        Ok(endpoint)
    }

    /// Retries a request until it succeeds, fails permanently or exceeds `--retry-for`.
    async fn with_retries<T>(
        &self,
        subject: &str,
        request: impl AsyncFn() -> Result<T, TransferError>,
    ) -> Result<T, String> {
        let mut tries = RetryState::new(self.run_options(&RateArgs::default()), subject.to_owned());
        loop {
            let again = match request().await {
                Ok(answer) => return Ok(answer),
                Err(error) => tries.wait_for_retry(error).await,
            };
            again.map_err(|error| format!("{subject}: {}", error.cause()))?;
        }
    }

    fn run_options(&self, pace: &RateArgs) -> RunOptions {
        RunOptions {
            is_dry_run: pace.dry_run,
            retry_for: Duration::from_secs(self.retry_for),
            on_retry: print_notice,
        }
    }
}

impl CopyArgs {
    fn copy_options(&self) -> CopyOptions {
        CopyOptions {
            owner: self.owner.clone(),
            without_data: self.metadata_only,
            unchecked_signatures: self.unchecked_signatures,
        }
    }
}

/// Runs `glimpse replicate`.
pub fn run(command: &ReplicateCommand) -> CommandResult {
    block_on(async {
        match command {
            ReplicateCommand::Size { source, scope } => run::size(source, scope).await,
            ReplicateCommand::Compare { sites, form, scope } => {
                run::compare(sites, form, scope).await
            }
            ReplicateCommand::Dump {
                source,
                directory,
                size_only,
                pace,
                scope,
            } => {
                let mode = match size_only {
                    true => VerifyMode::Size,
                    false => VerifyMode::Hash,
                };
                run::dump(source, directory, mode, pace, scope).await
            }
            ReplicateCommand::Load {
                directory,
                target,
                form,
                uploads,
                scope,
            } => run::load(directory, target, form, uploads, scope).await,
            ReplicateCommand::Livecopy {
                sites,
                form,
                uploads,
                known_chunks,
                scope,
            } => run::livecopy(sites, form, uploads, *known_chunks, scope).await,
        }
    })
}
