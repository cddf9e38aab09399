//! Selects the Image API endpoint and credentials for client commands. They come from
//! `clouds.yaml` and the `OS_*` environment variables.

use std::{io, path::PathBuf};

use clap::Args;
use glimpse_client::{Client, Login, StallPolicy};
use glimpse_config::cloud::{self, Cloud};
use tokio::runtime::{Builder, Runtime};

use crate::{
    arguments::{ConfigFile, OutputFormat},
    output::{CommandError, CommandResult, Output, print_cloud_warnings},
};

/// Who is asked, and as whom.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub struct ServerOptions {
    /// A cloud of clouds.yaml [default: OS_CLOUD; else that of the variables OS_AUTH_URL, OS_USERNAME …;
    /// else the only one there is; else the node of this machine]
    #[arg(long, value_name = "NAME", global = true)]
    os_cloud: Option<String>,
    /// Region of the cloud
    #[arg(long, value_name = "NAME", global = true)]
    os_region_name: Option<String>,
    /// Which endpoint of Keystone's catalog: public, internal or admin
    #[arg(long, value_name = "NAME", global = true)]
    os_interface: Option<String>,
    /// Base URL of the Image API [default: from Keystone's catalog; without a cloud `api.listen` of the
    /// configuration]
    #[arg(long, visible_alias = "os-endpoint", value_name = "URL", global = true)]
    endpoint: Option<String>,
    /// Certificates to trust, PEM [default: those of the system]
    #[arg(long, visible_aliases = ["cacert", "os-cacert"], value_name = "FILE", global = true)]
    cafile: Option<PathBuf>,
    /// Take any certificate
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

    /// Logs in and runs `work` with the client.
    pub fn with_client(&self, work: impl AsyncFnOnce(&Client) -> CommandResult) -> CommandResult {
        block_on(async { work(&self.client_at(None).await?).await })
    }

    /// Logs in and returns a client for `endpoint`, or for the endpoint that the options select if it is `None`.
    pub async fn client_at(&self, endpoint: Option<&str>) -> Result<Client, CommandError> {
        let settings = self.settings(endpoint.or(self.endpoint.as_deref()));
        let (cloud, login, endpoint) = settings.map_err(CommandError::Usage)?;
        Ok(Client::new(&cloud, login, endpoint, StallPolicy::Disconnect).await?)
    }

    /// Returns the cloud, the login method and the API endpoint. The endpoint is `None` if it must be looked up in the
    /// service catalog.
    fn settings(&self, endpoint: Option<&str>) -> Result<(Cloud, Login, Option<String>), String> {
        let is_local = self.config.config.is_some();
        let mut cloud = cloud::find(
            self.os_cloud.as_deref(),
            self.os_region_name.as_deref(),
            endpoint.is_some() || is_local,
            &cloud::environment(),
        )?;
        print_cloud_warnings(&cloud);
        if let Some(interface) = &self.os_interface {
            cloud.set("interface", interface);
        }
        if let Some(path) = &self.cafile {
            cloud.set("cacert", &path.to_string_lossy());
        }
        cloud.skips_verification |= self.insecure;
        let login = Login::from_cloud(&cloud)?;
        let endpoint = match (endpoint, login.endpoint(&cloud), &login) {
            (Some(endpoint), ..) => Some(endpoint.to_owned()),
            (None, ..) if is_local => Some(self.local_api_url()?),
            (None, None, Login::Ready(_)) => match &cloud.name {
                Some(name) => {
                    return Err(format!(
                        "cloud {name} has no Image API address: set auth_url for a login, or endpoint"
                    ));
                }
                None => Some(self.local_api_url()?),
            },
            (None, known, _) => known.map(str::to_owned),
        };
        Ok((cloud, login, endpoint))
    }

    /// Returns the API URL of the local node, according to its configuration.
    fn local_api_url(&self) -> Result<String, String> {
        let config = self.config.load().map_err(|error| error.to_string())?;
        let scheme = match config.api.tls.files() {
            Some(_) => "https",
            None => "http",
        };
        Ok(format!("{scheme}://{}", config.api.listen))
    }
}

/// Builds the single-threaded runtime that commands use.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Runs a command on a single-threaded runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, CommandError>>) -> Result<T, CommandError> {
    let runtime = runtime().map_err(|cause| format!("cannot start: {cause}"))?;
    let done = runtime.block_on(work);
    // Do not wait for blocking tasks, because an abandoned read of standard input may never return.
    runtime.shutdown_background();
    done
}
