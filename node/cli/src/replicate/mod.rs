//! `glimpse replicate`: the arguments and the connection setup. The subcommands are implemented in `run.rs`.

mod filter;
mod run;

use std::{
    io::{IsTerminal as _, Write as _, stderr},
    num::NonZeroUsize,
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use glimpse_base::{text::terminal::escape_inline, values::parse_size};
use glimpse_client::{
    Client,
    replicate::{
        copier::{Copier, TransferLimits},
        dump::VerifyMode,
        plan::CopyOptions,
        retry::{RetryState, RunOptions},
    },
    transfer::TransferError,
};
use glimpse_keystone::cloud::{self, Cloud};

use self::filter::ReplicateFilter;
use crate::{
    arguments::OutputFormat,
    client::block_on,
    image::members::resolve_project,
    output::{CommandError, CommandResult, print_cloud_warnings, print_message},
};

/// A site is the name of a cloud in clouds.yaml, or the URL of an Image API that needs no login.
#[derive(Debug, Subcommand)]
pub enum ReplicateCommand {
    /// Show the number and total size of a site's images
    #[command(after_help = "Example:\n  glimpse replicate size cloud-a --visibility public")]
    Size {
        /// Source site: a cloud name from clouds.yaml, or the URL of an Image API that needs no login
        source: String,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Compare the images of two sites. Exit code 1 if they differ
    #[command(after_help = "Example:\n  glimpse replicate compare cloud-a cloud-b --members")]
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
    /// Write a site's images to a directory. A later run writes only what is missing, changed or corrupt
    #[command(after_help = "Example:\n  glimpse replicate dump cloud-a /srv/image-dump")]
    Dump {
        /// Source site: a cloud name from clouds.yaml, or the URL of an Image API that needs no login
        source: String,
        /// Dump directory. It is created if it does not exist
        directory: PathBuf,
        /// Verify the data already in the directory only by its size, not by its hash
        #[arg(long)]
        size_only: bool,
        /// The rate limit and the dry-run flag.
        #[command(flatten)]
        pace: RateArgs,
        /// The image selection and the options that all subcommands share.
        #[command(flatten)]
        scope: CommonArgs,
    },
    /// Copy the images of a dump directory to a site, keeping their IDs
    #[command(after_help = "Example:\n  glimpse replicate load /srv/image-dump cloud-b --dry-run")]
    Load {
        /// Directory written by `glimpse replicate dump`
        directory: PathBuf,
        /// Target site: a cloud name from clouds.yaml, or the URL of an Image API that needs no login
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
    /// Copy images from one site to another, keeping their IDs. Never deletes an image or replaces its data
    #[command(after_help = "Examples:\n  \
        glimpse replicate livecopy cloud-a cloud-b --members\n  \
        glimpse replicate livecopy cloud-a http://127.0.0.1:9292 --rate 50MiB --concurrency 2")]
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
        /// Maximum number of target chunks to track so that they are not sent again (about 100 bytes each)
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
    /// Source site: a cloud name from clouds.yaml, or the URL of an Image API that needs no login
    source: String,
    /// Target site: a cloud name from clouds.yaml, or the URL of an Image API that needs no login
    target: String,
}

/// The options that all subcommands share.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// Include the members of shared images and their status
    #[arg(long)]
    members: bool,
    /// Number of images to process concurrently
    #[arg(long, value_name = "COUNT", default_value = "4")]
    concurrency: NonZeroUsize,
    /// Retry transient errors, such as a lost connection or a busy server, for this many seconds without progress
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    retry_for: u64,
    /// PEM file of CA certificates for sites that set no `cacert` [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    cafile: Option<String>,
    #[command(flatten)]
    output: OutputFormat,
    #[command(flatten)]
    filter: ReplicateFilter,
}

/// How images are represented at the target.
#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Project that owns the copies [default: each image's owner, which requires an admin]
    #[arg(long, value_name = "PROJECT")]
    owner: Option<String>,
    /// Copy only metadata. New images stay queued
    #[arg(long)]
    metadata_only: bool,
    /// Set signatures after the upload, so that the target does not verify them. Use this if the target's key manager
    /// lacks the certificates
    #[arg(long)]
    unchecked_signatures: bool,
}

/// The `--rate` and `--dry-run` arguments.
#[derive(Debug, Default, Args)]
pub struct RateArgs {
    /// Rate limit for image data in bytes per second, such as 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    /// Show what would be done without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// The arguments of the subcommands that upload to a site.
#[derive(Debug, Default, Args)]
pub struct UploadArgs {
    #[command(flatten)]
    pace: RateArgs,
    /// Use a resumable upload to send at least this much data to a Glimpse target. The target may write such data twice
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "128MiB")]
    resumable_size: u64,
}

impl UploadArgs {
    async fn create_copier(
        &self,
        target: Client,
        copy_args: &CopyArgs,
        known_chunks: usize,
    ) -> Result<Copier, CommandError> {
        let owner = match &copy_args.owner {
            Some(project) => {
                let id = resolve_project(&target, project).await;
                Some(id.map_err(|cause| format!("--owner {project}: {cause}"))?)
            }
            None => None,
        };
        let options = CopyOptions {
            owner,
            without_data: copy_args.metadata_only,
            unchecked_signatures: copy_args.unchecked_signatures,
        };
        let limits = TransferLimits {
            rate: self.pace.rate.unwrap_or_default(),
            max_known_chunks: known_chunks,
            resumable_size: self.resumable_size,
            uses_block_deltas: true,
        };
        Ok(Copier::new(target, options, &limits))
    }
}

/// Prints a message to standard error over the progress bar, which then redraws itself.
fn print_over_progress_bar(text: &str) {
    if stderr().is_terminal() {
        drop(stderr().write_all(b"\r\x1b[2K"));
    }
    print_message(&escape_inline(text));
}

impl CommonArgs {
    /// Logs in to a site and checks that its Image API responds.
    async fn connect(&self, site: &str) -> Result<Client, CommandError> {
        let url = site.contains("://").then_some(site);
        let mut cloud = match url {
            // Ignore the `OS_*` variables. They describe a single cloud, whose token must not be sent to the other
            // site.
            Some(_) => Cloud::without_login(),
            None => {
                cloud::find_without_variables(site, &cloud::environment()).map_err(|cause| {
                    CommandError::Usage(format!("{cause} (a URL begins with http:// or https://)"))
                })?
            }
        };
        print_cloud_warnings(&cloud);
        cloud.ask_for_missing_password();
        if let Some(path) = &self.cafile
            && cloud.text(&["cacert"]).is_none()
        {
            cloud.set("cacert", path);
        }
        let _notice =
            crate::progress::WaitNotice::start("the login and the first response of a site");
        let endpoint = Client::connect_to_site(&cloud, url).await?;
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
    ) -> Result<T, CommandError> {
        let mut retries =
            RetryState::new(self.run_options(&RateArgs::default()), subject.to_owned());
        loop {
            let waited = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => retries.wait_for_retry(error).await,
            };
            waited.map_err(|error| format!("{subject}: {error}"))?;
        }
    }

    fn run_options(&self, pace: &RateArgs) -> RunOptions {
        RunOptions {
            is_dry_run: pace.dry_run,
            retry_for: Duration::from_secs(self.retry_for),
            on_retry: print_over_progress_bar,
        }
    }
}

/// Runs `glimpse replicate`.
pub fn run(command: &ReplicateCommand) -> CommandResult {
    block_on(async {
        match command {
            ReplicateCommand::Size { source, scope } => run::print_total_size(source, scope).await,
            ReplicateCommand::Compare { sites, form, scope } => {
                run::compare_sites(sites, form, scope).await
            }
            ReplicateCommand::Dump {
                source,
                directory,
                size_only,
                pace,
                scope,
            } => {
                let mode = if *size_only {
                    VerifyMode::Size
                } else {
                    VerifyMode::Hash
                };
                run::dump_images_to_directory(source, directory, mode, pace, scope).await
            }
            ReplicateCommand::Load {
                directory,
                target,
                form,
                uploads,
                scope,
            } => run::load_dump_into_site(directory, target, form, uploads, scope).await,
            ReplicateCommand::Livecopy {
                sites,
                form,
                uploads,
                known_chunks,
                scope,
            } => run::sync_sites(sites, form, uploads, *known_chunks, scope, false).await,
        }
    })
}
