//! Selects the Image API endpoint and credentials for client commands. They come from
//! `clouds.yaml` and the `OS_*` environment variables.

use std::{io, path::PathBuf, process::ExitCode};

use clap::Args;
use futures_util::FutureExt as _;
use glimpse_client::{Client, Login};
use glimpse_keystone::cloud;
use tokio::runtime::{Builder, Runtime};

use crate::{
    admin::is_admin_listener,
    arguments::{ConfigFile, OutputFormat},
    output::{CommandError, CommandResult, Output, print_cloud_warnings, print_message},
    packaged,
    progress::WaitNotice,
};

/// The options that select an Image API and the credentials for it.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub struct ServerOptions {
    /// Name of a cloud in clouds.yaml [default: OS_CLOUD, then OS_AUTH_URL and the other OS_ variables,
    /// then the only cloud in clouds.yaml, then the local node]
    #[arg(long, value_name = "NAME", global = true)]
    os_cloud: Option<String>,
    /// Region of the cloud
    #[arg(long, value_name = "NAME", global = true)]
    os_region_name: Option<String>,
    /// Endpoint type in Keystone's catalog: public, internal or admin
    #[arg(long, value_name = "NAME", global = true)]
    os_interface: Option<String>,
    /// Base URL of the Image API [default: from Keystone's catalog; without a cloud, `api.listen` of the
    /// configuration]
    #[arg(long, visible_alias = "os-endpoint", value_name = "URL", global = true)]
    endpoint: Option<String>,
    /// CA certificates to trust (PEM) [default: the system's]
    #[arg(long, visible_aliases = ["cacert", "os-cacert"], value_name = "FILE", global = true)]
    cafile: Option<PathBuf>,
    /// Do not verify the server's TLS certificate
    #[arg(long, global = true)]
    insecure: bool,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    output: OutputFormat,
}

impl ServerOptions {
    /// Returns the selected output format.
    pub fn output(&self) -> Output {
        self.output.output
    }

    /// Returns the `--config` argument.
    pub fn config_file(&self) -> &ConfigFile {
        &self.config
    }

    /// Logs in and runs `work` with the client.
    pub(crate) fn with_client(
        &self,
        work: impl AsyncFnOnce(&Client) -> CommandResult,
    ) -> CommandResult {
        let result = block_on(async { work(&self.client_at(None).await?).await });
        self.explain_wrong_listener(&[], result)
    }

    /// Replaces a failure with a usage error if `--endpoint` or one of `edges` turns out to be an admin listener.
    pub fn explain_wrong_listener(&self, edges: &[String], result: CommandResult) -> CommandResult {
        let has_failed = match &result {
            Ok(code) => *code != ExitCode::SUCCESS,
            Err(error) => matches!(error, CommandError::Failed(_)),
        };
        if !has_failed {
            return result;
        }
        let mut endpoints = self.endpoint.iter().chain(edges);
        match endpoints.find(|endpoint| is_admin_listener(endpoint)) {
            Some(endpoint) => Err(CommandError::Usage(format!(
                "{endpoint} is an admin listener. This command needs the Image API: the address in api.listen \
                 (port 9292 by default)."
            ))),
            None => result,
        }
    }

    /// Returns the settings of the selected cloud. `endpoint` overrides `--endpoint`.
    pub(crate) fn load_cloud_settings(
        &self,
        endpoint: Option<&str>,
    ) -> Result<cloud::Cloud, CommandError> {
        let mut cloud = cloud::find(
            self.os_cloud.as_deref(),
            self.os_region_name.as_deref(),
            endpoint.is_some() || self.endpoint.is_some() || self.config.config.is_some(),
            &cloud::environment(),
        )
        .map_err(CommandError::Usage)?;
        if let Some(interface) = &self.os_interface {
            cloud.set("interface", interface);
        }
        if let Some(path) = &self.cafile {
            cloud.set("cacert", &path.to_string_lossy());
        }
        cloud.skips_verification |= self.insecure;
        cloud.ask_for_missing_password();
        Ok(cloud)
    }

    /// Logs in and returns a client for `endpoint`, or for the endpoint that the options select if it is `None`.
    pub async fn client_at(&self, endpoint: Option<&str>) -> Result<Client, CommandError> {
        let endpoint = endpoint.or(self.endpoint.as_deref());
        let is_local = self.config.config.is_some();
        let cloud = self.load_cloud_settings(endpoint)?;
        print_cloud_warnings(&cloud);
        let login = Login::from_cloud(&cloud).map_err(CommandError::Usage)?;
        // `None` means that the endpoint must be looked up in the service catalog.
        let endpoint = match (endpoint, login.endpoint(&cloud), &login) {
            (Some(endpoint), ..) => Some(endpoint.to_owned()),
            (None, ..) if is_local => Some(self.local_api_url()?),
            (None, None, Login::Ready(_)) => match &cloud.name {
                Some(name) => {
                    return Err(CommandError::Usage(format!(
                        "cloud {name} has no Image API address: set auth_url for a login, or endpoint"
                    )));
                }
                None => Some(self.local_api_url()?),
            },
            (None, known, _) => known.map(str::to_owned),
        };
        let _notice =
            matches!(login, Login::Keystone(_)).then(|| WaitNotice::start("the login at Keystone"));
        let client = Client::new(&cloud, login, endpoint).await?;
        Ok(client.on_slow_response(|| print_message("waiting for the Image API to respond")))
    }

    /// Returns the API URL of the local node, according to its configuration.
    fn local_api_url(&self) -> Result<String, CommandError> {
        Ok(packaged::local_api_url(self.config.load()?))
    }
}

/// Builds the single-threaded runtime that commands use.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Runs a command on a single-threaded runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, CommandError>>) -> Result<T, CommandError> {
    let runtime = runtime().map_err(|cause| format!("cannot start the runtime: {cause}"))?;
    // Erase the future's type, so that tokio's scheduler is not compiled again for each command.
    let done = runtime.block_on(work.boxed_local());
    // Do not wait for blocking tasks, because an abandoned read of standard input may never return.
    runtime.shutdown_background();
    done
}
