//! `glimpse edge export`: serves an image as an NBD block device, using range requests with the logged-in user's
//! credentials.

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{ArgGroup, Args};
use glimpse_base::ImageId;
use glimpse_cache::Mappings;
use glimpse_cli::{
    client::{ServerOptions, block_on},
    image::{find, id},
    output::{CommandError, CommandResult},
};
use glimpse_client::{Client, escape, hold::wait_for_releases};
use glimpse_config::{Limits, NbdLimits};
use glimpse_edge::nbd::{self, Counters, Disk as _, Listener, RemoteDisk};
use glimpse_http::serve::SocketFile;
use serde_json::json;
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("place").required(true).args(["socket", "listen"])))]
pub(in crate::cli) struct Export {
    /// Name or ID of the image
    image: String,
    /// Unix socket to listen on; only the current user can connect
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// IP address and port to listen on
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Allow a non-loopback address for --listen, although NBD has no authentication
    #[arg(long)]
    allow_insecure: bool,
    /// How long to retry a failed read
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    retry_for: u64,
    #[command(flatten)]
    server: ServerOptions,
}

impl Export {
    pub(super) fn run(&self) -> CommandResult {
        self.server
            .explain_wrong_listener(&[], block_on(self.serve_until_stopped()))
    }

    async fn serve_until_stopped(&self) -> CommandResult {
        let client = self.server.client_at(None).await?;
        let listen_for =
            |kind| signal(kind).map_err(|cause| format!("cannot handle signals: {cause}"));
        let mut terminate = listen_for(SignalKind::terminate())?;
        let mut interrupt = listen_for(SignalKind::interrupt())?;

        let result = tokio::select! {
            result = self.serve_nbd(client) => result,
            _ = terminate.recv() => Ok(ExitCode::SUCCESS),
            _ = interrupt.recv() => Ok(ExitCode::SUCCESS),
        };
        wait_for_releases().await;
        result
    }

    async fn serve_nbd(&self, client: Client) -> CommandResult {
        let (listener, uri) = self.bind().await?;
        let image = find(&client, &self.image).await?;
        let id: Option<ImageId> = id(&image).parse().ok();
        let Some((id, size @ 1..)) = id.zip(image["size"].as_u64()) else {
            return Err(format!("image {} has no data", self.image).into());
        };
        let retry_for = Duration::from_secs(self.retry_for);
        let source = Arc::new(RemoteDisk::new(client, id, size, retry_for).await);
        source.check().await.map_err(|cause| cause.to_string())?;
        let report = json!({"image": id.to_string(), "size": size, "uri": uri});
        // Keep serving even if standard output is closed.
        let _ = self.server.output().print(&report, 0, || uri + "\n");
        let server = nbd::Server::<Arc<RemoteDisk>> {
            source,
            image: Some(id),
            limits: NbdLimits::default(),
            slow_client_timeout: Limits::default().slow_client_timeout,
            mappings: Mappings::default(),
            counters: Counters::default(),
        };
        server.run(listener).await;
        Ok(ExitCode::SUCCESS)
    }

    /// Binds the listener and returns it with the NBD URI for clients.
    async fn bind(&self) -> Result<(Listener, String), CommandError> {
        match (&self.socket, self.listen) {
            (Some(path), _) => {
                let failed = |cause| format!("{}: {cause}", path.display());
                let socket = SocketFile::bind(path, None).map_err(failed)?;
                let path = std::path::absolute(path).map_err(failed)?;
                let path = escape(&path.to_string_lossy()).replace("%2F", "/");
                Ok((Listener::Unix(Box::new(socket)), format!("nbd+unix:///?socket={path}")))
            }
            (None, Some(address)) if address.ip().is_loopback() || self.allow_insecure => {
                let failed = |cause| format!("{address}: {cause}");
                let listener = TcpListener::bind(address).await.map_err(failed)?;
                let uri = format!("nbd://{}", listener.local_addr().map_err(failed)?);
                Ok((Listener::Tcp(listener), uri))
            }
            (None, _) => Err(CommandError::Usage(
                "NBD has no authentication: give --listen a loopback address, or pass --allow-insecure".to_owned(),
            )),
        }
    }
}
