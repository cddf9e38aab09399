//! Accepts connections on the cluster port: from other members, whose Raft messages are passed to the registry, from
//! joining nodes, and from operators.

use std::{
    collections::VecDeque,
    io,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use glimpse_http::serve::FileReads;
use glimpse_registry::Registry;
use glimpse_replication::transport::Message;
use tokio::{
    io::BufReader,
    net::{TcpListener, TcpStream},
    task::{AbortHandle, JoinSet},
    time::timeout,
};

use crate::{
    Cluster, admin,
    connection::{self, PeerIdentity},
    handler::{self, HandlerSlot},
    joining, membership_controller,
    peer_client::RequestPurpose,
    wire::{self, ConnectionPurpose, Greeting, Hello, MIN_VERSION, Reply, VERSION},
};

/// Concurrent connections allowed per member, in addition to those for HTTP requests: three in use, plus three that the
/// member has abandoned.
const MAX_CONNECTIONS_PER_MEMBER: usize = 6;
/// Additional concurrent connections allowed for callers that are not members.
const MAX_NON_MEMBER_CONNECTIONS: usize = 16;
/// Number of connection attempts, and (below) the delay between them, when checking whether a peer's process has
/// exited.
const EXIT_PROBE_ATTEMPTS: u32 = 5;
const EXIT_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Size of a connection's read buffer in bytes.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The listener on the cluster port. Connections wait in the kernel's backlog until it runs.
pub struct Listener(TcpListener);

impl Listener {
    /// Binds the listener to `address`.
    pub async fn bind(address: &str) -> io::Result<Self> {
        TcpListener::bind(address).await.map(Self)
    }

    /// Accepts and serves connections for as long as the future is polled.
    pub async fn run(self, cluster: Arc<Cluster>, registry: Registry, served: HandlerSlot) {
        let for_each = MAX_CONNECTIONS_PER_MEMBER + RequestPurpose::COUNT * cluster.config.requests;
        let mut connections = JoinSet::new();
        let mut strangers: VecDeque<UnidentifiedConnection> = VecDeque::new();
        loop {
            let (stream, address) = match self.0.accept().await {
                Ok((stream, address)) => (stream, address.ip()),
                Err(error) => {
                    tracing::warn!(%error, "a peer's connection was not taken");
                    tokio::time::sleep(cluster.config.timeout / 10).await;
                    continue;
                }
            };
            while connections.try_join_next().is_some() {}
            strangers.retain(|one| one.unidentified.strong_count() > 0);
            let most = cluster.members.all().len() * for_each + MAX_NON_MEMBER_CONNECTIONS;
            // Members identify themselves quickly, so make room by dropping the oldest unidentified connection. If the
            // new connection's address has many unidentified connections, drop the oldest from that address.
            let mut of_one = (0..)
                .zip(&strangers)
                .filter(|(_, one)| one.address == address)
                .map(|(place, _)| place);
            let gives_way = match (of_one.next(), of_one.count()) {
                (oldest, others) if others + 1 >= for_each => oldest,
                _ => (strangers.len() >= most).then_some(0),
            };
            if let Some(oldest) = gives_way.and_then(|place| strangers.remove(place)) {
                oldest.connection.abort();
            }
            let known = connections.len().saturating_sub(strangers.len());
            if known >= most {
                tracing::warn!(
                    "a connection to the port between nodes was dropped: there are too many"
                );
                continue;
            }
            let (cluster, registry, served) =
                (Arc::clone(&cluster), registry.clone(), Arc::clone(&served));
            let stranger = Arc::new(());
            let unknown = Arc::downgrade(&stranger);
            let connection = connections.spawn(async move {
                if let Err(error) = receive(stream, stranger, &cluster, &registry, &served).await {
                    tracing::debug!(%error, "a connection to the port between nodes broke");
                }
            });
            strangers.push_back(UnidentifiedConnection {
                address,
                unidentified: unknown,
                connection,
            });
        }
    }
}

/// A connection whose peer has not identified itself yet.
struct UnidentifiedConnection {
    address: IpAddr,
    /// Loses its last strong reference once the peer has identified itself.
    unidentified: Weak<()>,
    connection: AbortHandle,
}

/// Serves one incoming connection. `stranger` is dropped once the peer has sent its hello and, with TLS, presented a
/// certificate.
async fn receive(
    stream: TcpStream,
    stranger: Arc<()>,
    cluster: &Arc<Cluster>,
    registry: &Registry,
    served: &HandlerSlot,
) -> io::Result<()> {
    let patience = cluster.config.timeout;
    let keys = cluster.tls.as_ref().map(|tls| tls.configs());
    let greeted = async {
        let (stream, proof) = connection::accept(stream, keys, patience).await?;
        let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let hello: Hello = wire::read_json_line(&mut stream).await?;
        io::Result::Ok((stream, proof, hello))
    };
    let (mut stream, proof, hello) = timeout(patience, greeted).await??;
    drop(stranger);
    // Only older versions are rejected. A newer peer knows how to talk to this node.
    if hello.version < MIN_VERSION {
        let cause = format!(
            "it speaks version {} of the protocol, this node {MIN_VERSION} to {VERSION}",
            hello.version
        );
        return wire::write_json_line(&mut stream, &Reply::Refused(cause)).await;
    }
    let handler = served.get();
    let is_database = handler.is_some_and(|handler| handler.uses_database());
    let (greeting, calls) = match (hello.wants, handler) {
        (ConnectionPurpose::Send(greeting), _) => (greeting, false),
        (ConnectionPurpose::Call(greeting), _) => (greeting, true),
        (ConnectionPurpose::Join { .. } | ConnectionPurpose::Ask { .. }, None) => {
            let why = "it is waiting for a quorum of the nodes in cluster.bootstrap";
            return wire::write_json_line(&mut stream, &Reply::Refused(why.to_owned())).await;
        }
        // The joining node would wait forever for a Raft log.
        (ConnectionPurpose::Join { .. }, Some(_)) if is_database => {
            let why = "its registry is in a database: give this node the same [registry], and just start it; or, after an \
                       import, join the node that has made it";
            return wire::write_json_line(&mut stream, &Reply::Refused(why.to_owned())).await;
        }
        (
            ConnectionPurpose::Join {
                node,
                version,
                features,
                replaces,
            },
            Some(_),
        ) => {
            let version = (version, features);
            let taken = joining::handle_join(cluster, registry, &proof, node, version, replaces);
            let reply = taken.await.unwrap_or_else(Reply::Refused);
            return wire::write_json_line(&mut stream, &reply).await;
        }
        (ConnectionPurpose::Ask { question, relayed }, Some(handler)) => {
            let answer = admin::handle_admin_request(
                cluster,
                registry,
                handler.as_ref(),
                &proof,
                question,
                relayed,
            )
            .await;
            return wire::write_json_line(&mut stream, &answer.unwrap_or_else(Reply::Refused))
                .await;
        }
    };
    let from = greeting.from.raft_id;
    if cluster.members.get(from).is_none() {
        // The peer may have joined a moment ago, so refresh the member list.
        if is_database {
            drop(registry.confirm().await);
        }
        let known = membership_controller::sync_members(cluster, registry).await;
        known.map_err(io::Error::other)?;
    }
    let status = registry.status();
    let is_new = cluster.members.may_be_new_member(&greeting, status.applied)
        && cluster.is_known_to_peers(from).await;
    let checked = cluster.members.check(&greeting, &proof, &status, is_new);
    if let Err(cause) = checked.await {
        if greeting.cluster_id != cluster.members.cluster_id() {
            cluster.record_foreign_probe(registry);
        }
        let Greeting { from, .. } = greeting;
        if cluster.should_log_rejection(&cause) {
            tracing::error!(
                peer.id = from.raft_id,
                peer.name = from.name,
                cause,
                "a node is not let in"
            );
        }
        return wire::write_json_line(&mut stream, &Reply::Refused(cause)).await;
    }
    let welcome = Reply::Welcome(cluster.greeting(from));
    wire::write_json_line(&mut stream, &welcome).await?;
    if calls {
        // Without TLS, the kernel reads the mapped bytes itself and reports a failing disk as an error.
        let mappings = match proof {
            PeerIdentity::Certificate(_) => Arc::clone(&cluster.mappings),
            PeerIdentity::Unauthenticated => Arc::default(),
        };
        let stream = FileReads { stream, mappings };
        return handler::serve(stream, from, cluster, registry, served).await;
    }
    let messages = async {
        while let Some(body) = wire::read(&mut stream, cluster.config.max_message).await? {
            registry.receive(Message {
                from,
                to: cluster.members.own_id,
                body,
                urgent: false,
                snapshot: None,
            });
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = messages => ended,
        // The peer was removed. It is told why when it reconnects.
        () = cluster.members.wait_until_removed(from) => return Ok(()),
    };
    if let Some(peer) = cluster.members.get(from)
        && has_process_exited(&peer.address, patience).await
    {
        tracing::info!(peer.name, "the process of a peer has ended");
        registry.gone(from);
    }
    ended
}

/// Returns true if nothing listens at `address` any more. After a connection has closed, this means that the peer's
/// process has exited.
async fn has_process_exited(address: &str, patience: Duration) -> bool {
    for _ in 0..EXIT_PROBE_ATTEMPTS {
        match timeout(patience, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            // An exiting process may close its listener after its connections.
            Ok(Ok(_)) => tokio::time::sleep(EXIT_PROBE_INTERVAL).await,
            Ok(Err(_)) | Err(_) => return false,
        }
    }
    false
}
