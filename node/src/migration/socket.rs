//! A local socket through which a command can read a running node's whole registry, follow its changes, and close it.
//! It also carries the requests of `glimpse restore` to a running node.
//!
//! The admin listener has no authentication, so a Unix socket is used instead. It is in the abstract namespace, under a
//! random name that is stored in the data directory. Each side accepts only root, its own user, or the owner of that
//! directory as its peer.
//!
//! A request is one line of JSON. A response is a success byte, a length (u32, little-endian), and that many bytes of
//! payload or error message. A snapshot follows its response and is self-delimiting. An image's data follows its
//! request, which gives its size.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read, Write as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            fs::{MetadataExt as _, OpenOptionsExt as _},
            net::{SocketAddr, UnixListener, UnixStream},
        },
    },
    path::Path,
    sync::Arc,
    time::Duration,
};

use axum::body::Body;
use glimpse_base::data_dir::SOCKET;
use glimpse_model::image::Image;
use glimpse_registry::{
    View,
    mirror::Mirror,
    moving::{Follower, Records},
};
use glimpse_replication::transport::Snapshot as _;
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
};

use super::{Error, Result, ScratchDir};
use crate::{
    app::App,
    backup::{
        self,
        image::{SavedImage, read_piece},
    },
};

/// Maximum number of concurrent connections. Only the operator can connect.
const MAX_CONNECTIONS: usize = 4;
/// Maximum size of a request line, which can contain an image's record.
const MAX_REQUEST_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
enum SocketRequest {
    /// Requests a snapshot. The response payload is the cluster ID.
    Snapshot,
    /// Makes the node start recording registry changes for this connection.
    Follow,
    /// Requests the next batch of recorded changes, returned as [`Records`].
    Changes,
    SetClosed(Option<String>),
    /// The response payload is the result of [`backup::confirm`] as JSON.
    ConfirmRestore,
    /// The response payload is the image's new record as JSON.
    RestoreImage(Box<SavedImage>),
}

fn require_trusted_socket_peer(stream: &UnixStream, data_dir: &Path) -> io::Result<()> {
    let user = rustix::net::sockopt::socket_peercred(stream)?.uid.as_raw();
    let trusted = [
        0,
        rustix::process::geteuid().as_raw(),
        fs::metadata(data_dir)?.uid(),
    ];
    if trusted.contains(&user) {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "the other end of the socket belongs to user {user}"
        )))
    }
}

/// Binds the socket immediately and returns a future that serves requests for as long as it is polled.
pub(crate) fn serve_migration_socket(
    app: Arc<App>,
    cluster_id: String,
) -> impl Future<Output = ()> {
    let listen = || {
        // The name is random so that no other process can bind it first.
        let name = format!("glimpse/{:032x}", rand::random::<u128>());
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        // The file is not synced: it need not outlive the process, and startup should not wait for the disk.
        let file = app.config.node.data_dir.join(SOCKET);
        drop(fs::remove_file(&file));
        let mut options = fs::OpenOptions::new();
        options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(file)?
            .write_all(name.as_bytes())?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    };
    let listener = listen();
    async move {
        match listener {
            Ok(listener) => accept_registry_socket_connections(listener, app, cluster_id).await,
            Err(cause) => tracing::warn!(%cause, "`glimpse registry` cannot reach this node"),
        }
    }
}

async fn accept_registry_socket_connections(
    listener: tokio::net::UnixListener,
    app: Arc<App>,
    cluster_id: String,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let accepted = listener.accept().await;
        let Ok(stream) = accepted.and_then(|(stream, _)| stream.into_std()) else {
            tokio::time::sleep(app.config.registry.tick).await;
            continue;
        };
        if require_trusted_socket_peer(&stream, &app.config.node.data_dir).is_err() {
            continue;
        }
        let mut session = SocketSession {
            app: Arc::clone(&app),
            cluster_id: cluster_id.clone(),
            runtime: Handle::current(),
            follower: None,
        };
        // Use a plain thread, because at shutdown Tokio would wait for a blocking task to finish serving its client.
        let thread = std::thread::Builder::new().name("registry-socket".to_owned());
        drop(thread.spawn(move || drop((session.serve_connection(&stream), permit))));
    }
}

struct SocketSession {
    app: Arc<App>,
    cluster_id: String,
    runtime: Handle,
    follower: Option<Follower>,
}

impl SocketSession {
    fn serve_connection(&mut self, mut stream: &UnixStream) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        // Time out a client that stops reading a snapshot, because it pins an old version of the tables.
        stream.set_write_timeout(Some(self.app.config.workers.registry_auditor.max_view_age))?;
        let mut requests = BufReader::new(stream);
        loop {
            let mut line = String::new();
            (&mut requests)
                .take(MAX_REQUEST_BYTES)
                .read_line(&mut line)?;
            let response = self.handle_request(serde_json::from_str(&line)?, &mut requests);
            let is_ok = response.is_ok();
            let (bytes, view) = response.unwrap_or_else(|error| (error.to_string().into(), None));
            let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            stream.write_all(&[&[u8::from(is_ok)][..], &length.to_le_bytes(), &bytes].concat())?;
            if let Some(view) = view {
                let mut snapshot = BufReader::with_capacity(1 << 20, view.read()?);
                io::copy(&mut snapshot, &mut stream)?;
            }
        }
    }

    /// Restores an image while a second thread reads its data. All data is read even after a refusal, because the
    /// client reads the response only when it has sent everything.
    fn restore_image(&self, saved: &SavedImage, from: impl Read + Send) -> Result<Arc<Image>> {
        let mut data = from.take(saved.size);
        let (sender, mut receiver) = mpsc::channel(1);
        std::thread::scope(|scope| -> Result<Arc<Image>> {
            std::thread::Builder::new().spawn_scoped(scope, move || {
                // After a read error, the upload fails because it is too short.
                while let Ok(Some(piece)) = read_piece(&mut data) {
                    drop(sender.blocking_send(io::Result::Ok(piece)));
                }
            })?;
            let pieces = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
            let restoring = saved.restore(&self.app, Body::from_stream(pieces));
            Ok(self.runtime.block_on(restoring)?)
        })
    }

    fn handle_request(
        &mut self,
        request: SocketRequest,
        data: impl Read + Send,
    ) -> Result<(Vec<u8>, Option<View>)> {
        let registry = &self.app.registry;
        let config = &self.app.config.registry;
        let refused = |why: &str| Error::Refused(why.to_owned());

        match request {
            SocketRequest::Snapshot => {
                let view = self.runtime.block_on(registry.read_last())?;
                return Ok((self.cluster_id.clone().into(), Some(view)));
            }
            SocketRequest::ConfirmRestore => {
                let confirming = backup::confirm(&self.app.config, registry, &self.cluster_id);
                let unfenced = self.runtime.block_on(confirming)?;
                return Ok((
                    serde_json::to_vec(&unfenced).map_err(io::Error::from)?,
                    None,
                ));
            }
            SocketRequest::RestoreImage(saved) => {
                let image = self.restore_image(&saved, data)?;
                return Ok((serde_json::to_vec(&*image).map_err(io::Error::from)?, None));
            }

            // This arm must stay here: only the requests above work with a registry in a database.
            _ if config.is_database() => {
                return Err(refused("this node keeps its registry in a database"));
            }

            SocketRequest::Follow => {
                let follower = registry.follow(config.history.try_into().unwrap_or(usize::MAX));
                self.follower =
                    Some(follower.ok_or_else(|| refused("another export is in progress"))?);
            }
            SocketRequest::Changes => {
                let Some(follower) = &self.follower else {
                    return Err(refused("no export is in progress"));
                };
                let records = follower.next(config.page).map_err(|cause| {
                    refused(&format!(
                        "{cause} (registry.history): run this command again; it will have less to copy"
                    ))
                })?;
                return Ok((records.encode()?, None));
            }

            SocketRequest::SetClosed(why) => {
                tracing::warn!(
                    closed = why,
                    "an operator is closing or reopening the registry"
                );
                self.runtime.block_on(registry.set_closed(why))?;
            }
        }

        Ok((Vec::new(), None))
    }
}

/// A connection to the node's registry socket. All methods block.
pub(crate) struct Client(BufReader<UnixStream>);

impl Client {
    /// Connects to the node that is running on `data_dir`. `timeout` applies to each read and write.
    pub(crate) fn connect(data_dir: &Path, timeout: Duration) -> Result<Self> {
        let connect = || {
            let address = SocketAddr::from_abstract_name(fs::read(data_dir.join(SOCKET))?)?;
            let stream = UnixStream::connect_addr(&address)?;
            require_trusted_socket_peer(&stream, data_dir)?;
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            Ok(Self(BufReader::new(stream)))
        };
        connect().map_err(|cause: io::Error| {
            Error::Refused(format!(
                "no node is running on {} (node.data_dir) on this machine: {cause}",
                data_dir.display()
            ))
        })
    }

    fn send_request(&mut self, request: &SocketRequest) -> Result<Vec<u8>> {
        self.send_request_with_data(request, io::empty().take(0))
    }

    fn send_request_with_data(
        &mut self,
        request: &SocketRequest,
        mut data: io::Take<impl Read>,
    ) -> Result<Vec<u8>> {
        let mut exchange = || {
            let line = serde_json::to_string(request)? + "\n";
            self.0.get_mut().write_all(line.as_bytes())?;
            io::copy(&mut data, self.0.get_mut())?;
            if data.limit() > 0 {
                return Err(io::Error::other("the data ended early"));
            }

            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let [is_ok, length @ ..] = head;
            let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
            self.0.read_exact(&mut bytes)?;
            io::Result::Ok((is_ok == 1, bytes))
        };
        match exchange() {
            Ok((true, bytes)) => Ok(bytes),
            Ok((false, why)) => Err(Error::Refused(format!(
                "the node reported an error: {}",
                String::from_utf8_lossy(&why)
            ))),
            Err(cause) => Err(Error::Refused(format!(
                "the node did not respond (it accepts only root and the user that it runs as): {cause}"
            ))),
        }
    }

    /// Returns the node's cluster ID and a copy of its registry that includes every write acknowledged before this
    /// call.
    pub(crate) fn fetch_registry_snapshot(
        &mut self,
        scratch: &ScratchDir,
    ) -> Result<(String, Mirror)> {
        let mut copy = scratch.create_empty_registry_copy()?;
        let cluster_id =
            String::from_utf8_lossy(&self.send_request(&SocketRequest::Snapshot)?).into_owned();
        copy.load(&mut self.0)?;
        Ok((cluster_id, copy))
    }

    /// Has the node run [`backup::confirm`].
    pub(crate) fn confirm_restore(&mut self) -> Result<Option<Vec<String>>> {
        let response = self.send_request(&SocketRequest::ConfirmRestore)?;
        Ok(serde_json::from_slice(&response).map_err(io::Error::from)?)
    }

    /// Has the node restore an image with the data in a file, and returns the image's new record.
    pub(crate) fn restore_image(&mut self, saved: SavedImage, data: &Path) -> Result<Image> {
        let data = fs::File::open(data)?.take(saved.size);
        let response =
            self.send_request_with_data(&SocketRequest::RestoreImage(Box::new(saved)), data)?;
        Ok(serde_json::from_slice(&response).map_err(io::Error::from)?)
    }

    /// Asks the node to start recording registry changes, which `fetch_changes` then fetches.
    pub(super) fn start_recording_changes(&mut self) -> Result<()> {
        self.send_request(&SocketRequest::Follow).map(drop)
    }

    /// Fetches the next batch of the registry changes that the node has recorded for this connection.
    pub(super) fn fetch_registry_changes(&mut self) -> Result<Records> {
        let bytes = self.send_request(&SocketRequest::Changes)?;
        Ok(Records::decode(&bytes)?)
    }

    /// Closes the node's registry with the reason `why`, or reopens it. See [`glimpse_registry::Registry::set_closed`].
    pub(crate) fn close_or_reopen_registry(&mut self, why: Option<&str>) -> Result<()> {
        self.send_request(&SocketRequest::SetClosed(why.map(str::to_owned)))
            .map(drop)
    }
}
