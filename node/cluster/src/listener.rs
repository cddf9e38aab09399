//! Accepts connections on the cluster port: from other members, whose Raft messages are passed to the registry, from
//! joining nodes, and from operators.

use std::{
    collections::VecDeque,
    io,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Result, anyhow};
use glimpse_http::serve::FileReads;
use glimpse_registry::Registry;
use glimpse_replication::transport::Message;
use tokio::{
    net::{TcpListener, TcpStream},
    task::{AbortHandle, JoinSet},
    time::timeout,
};

use crate::{
    Cluster, admin,
    connection::{self, Io, PeerIdentity},
    handler::{self, HandlerSlot},
    joining, membership_controller, node_keys,
    peer_client::RequestPurpose,
    raft_io, rollback,
    wire::{self, ConnectionPurpose, Hello, MIN_VERSION, Reply, VERSION},
};

/// Concurrent connections allowed per member, in addition to those for HTTP requests: three in use, plus three that the
/// member has given up on but that are still open on this node.
const MAX_CONNECTIONS_PER_MEMBER: usize = 6;
/// Additional concurrent connections allowed for callers that are not members.
const MAX_NON_MEMBER_CONNECTIONS: usize = 16;
/// Number of times to try connecting to a peer when checking whether its process has exited.
const EXIT_PROBE_ATTEMPTS: u32 = 5;
const EXIT_PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The listener on the cluster port. Connections wait in the kernel's backlog until it runs.
pub struct Listener(TcpListener);

impl Listener {
    /// Binds the listener to `address`.
    pub async fn bind(address: &str) -> io::Result<Self> {
        TcpListener::bind(address).await.map(Self)
    }

    /// Accepts and serves connections for as long as the future is polled.
    pub async fn run(self, cluster: Arc<Cluster>, registry: Registry, served: HandlerSlot) {
        // A member may send `max_copies` copies, and forward as many parts.
        let per_member = MAX_CONNECTIONS_PER_MEMBER
            + RequestPurpose::COUNT * cluster.config.requests
            + 2 * cluster.max_copies;
        let mut connections = JoinSet::new();
        let mut unidentified: VecDeque<UnidentifiedConnection> = VecDeque::new();
        loop {
            let (stream, address) = match self.0.accept().await {
                Ok((stream, address)) => (stream, address.ip()),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection from a peer");
                    tokio::time::sleep(cluster.config.timeout / 10).await;
                    continue;
                }
            };

            while connections.try_join_next().is_some() {}
            unidentified.retain(|one| one.unidentified.strong_count() > 0);
            let max_connections =
                cluster.members.all().len() * per_member + MAX_NON_MEMBER_CONNECTIONS;
            // Members identify themselves quickly, so make room by dropping the oldest unidentified connection. If the
            // new connection's address has many unidentified connections, drop the oldest from that address.
            let mut same_address = (0..)
                .zip(&unidentified)
                .filter(|(_, one)| one.address == address)
                .map(|(index, _)| index);
            let evicted = match (same_address.next(), same_address.count()) {
                (oldest, others) if others + 1 >= per_member => oldest,
                _ => (unidentified.len() >= max_connections).then_some(0),
            };
            if let Some(oldest) = evicted.and_then(|index| unidentified.remove(index)) {
                oldest.connection.abort();
            }

            let known = connections.len().saturating_sub(unidentified.len());
            if known >= max_connections {
                tracing::warn!("dropped a connection to the cluster port: too many connections");
                continue;
            }

            let cluster = Arc::clone(&cluster);
            let registry = registry.clone();
            let served = Arc::clone(&served);
            let pending = Arc::new(());
            let unknown = Arc::downgrade(&pending);
            let connection = connections.spawn(async move {
                if let Err(error) =
                    serve_connection(stream, pending, &cluster, &registry, &served).await
                {
                    tracing::debug!(%error, "a connection to the cluster port failed");
                }
            });
            unidentified.push_back(UnidentifiedConnection {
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
    /// The connection's task holds the only strong reference, and drops it once the peer has identified itself.
    unidentified: Weak<()>,
    connection: AbortHandle,
}

/// Serves one incoming connection. Dropping `pending` tells the accept loop that the peer has identified itself, by
/// sending its `Hello` and, with TLS, a certificate, a member's key or a valid join token.
async fn serve_connection(
    stream: TcpStream,
    pending: Arc<()>,
    cluster: &Arc<Cluster>,
    registry: &Registry,
    served: &HandlerSlot,
) -> io::Result<()> {
    let limit = cluster.config.timeout;
    let tls = cluster.tls_configs();
    let address = stream.peer_addr()?;
    let greeted = async {
        // Members that have a CA which this node lacks belong to another cluster.
        if tls.is_none() && connection::begins_with_tls(&stream).await {
            cluster.record_foreign_cluster_connection(registry);
            return Err(io::Error::other(
                "the caller uses TLS, but this node does not",
            ));
        }
        let (mut stream, identity) = connection::accept_peer_connection(stream, tls, limit)
            .await
            .map_err(connection::word_tls_error)?;
        let hello: Hello = wire::read_json_line(&mut stream).await?;
        io::Result::Ok((stream, identity, hello))
    };
    let (mut stream, identity, hello) = timeout(limit, greeted).await??;

    let identified = node_keys::identify_caller(cluster, registry, identity);
    let identity = match timeout(limit, identified).await? {
        Ok(identity) => identity,
        Err(error) => {
            let cause = error.to_string();
            if cluster.should_log_rejection(&cause) {
                tracing::error!(peer.address = %address, cause, "rejected a connection from a node");
            }
            return timeout(limit, send_final_reply(stream, Err(error))).await?;
        }
    };

    let ca = match joining::require_certificate_or_join_token(cluster, &identity, &hello.wants) {
        Ok(ca) => ca,
        Err(cause) => return timeout(limit, send_final_reply(stream, Err(anyhow!(cause)))).await?,
    };
    drop(pending);

    // Only older versions are rejected. A newer peer knows how to talk to this node.
    if hello.version < MIN_VERSION {
        let cause = format!(
            "the connecting node uses version {} of the cluster protocol, but its peer supports only {MIN_VERSION} to \
             {VERSION}",
            hello.version
        );
        return send_final_reply(stream, Err(anyhow!(cause))).await;
    }

    let handler = served.get();
    let is_database = handler.is_some_and(|handler| handler.uses_database());
    let (greeting, calls) = match (hello.wants, handler) {
        (ConnectionPurpose::Send(greeting), _) => (greeting, false),
        (ConnectionPurpose::Call(greeting), _) => (greeting, true),
        (ConnectionPurpose::Join { .. } | ConnectionPurpose::Ask { .. }, None) => {
            let cause =
                "the contacted node is waiting for a quorum of the nodes in cluster.bootstrap";
            return send_final_reply(stream, Err(anyhow!(cause))).await;
        }
        // Refuse to join: with a database backend there is no Raft log, and the new node would wait forever for one.
        (ConnectionPurpose::Join { .. }, Some(_)) if is_database => {
            let cause = "the contacted node keeps its registry in a database: give this node the same [registry] and \
                start it without joining. After an import, join the node that ran the import";
            return send_final_reply(stream, Err(anyhow!(cause))).await;
        }
        (
            ConnectionPurpose::Join {
                node,
                version,
                features,
                replaces,
                token: _,
            },
            Some(_),
        ) => {
            let version = (version, features);
            let joined =
                joining::handle_join(cluster, registry, &identity, ca, node, version, replaces);
            return send_final_reply(stream, joined.await).await;
        }
        (ConnectionPurpose::Ask { question, relayed }, Some(handler)) => {
            let handler = handler.as_ref();
            let handled = admin::handle_admin_request(
                cluster, registry, handler, &identity, question, relayed,
            );
            return send_final_reply(stream, handled.await).await;
        }
    };

    let from = greeting.from.raft_id;
    if cluster.members.get(from).is_none() {
        // The peer may have joined a moment ago, so refresh the member list.
        if is_database {
            drop(registry.confirm().await);
        }
        let known = membership_controller::sync_members_from_registry(cluster, registry).await;
        known.map_err(io::Error::other)?;
    }

    let status = registry.status();
    let is_new = cluster.members.may_be_new_member(&greeting, status.applied)
        && cluster.is_known_to_peers(from).await;
    let known = cluster.known();
    let checked = cluster
        .members
        .verify_handshake(&greeting, &identity, &status, &known, is_new);
    if let Err(error) = checked.await {
        let cause = error.to_string();
        // A node that waits to found a cluster belongs to none. It may be a member that has lost its own disk.
        if !greeting.is_founding && greeting.cluster_id != cluster.members.cluster_id() {
            cluster.record_foreign_cluster_connection(registry);
        }
        if cluster.should_log_rejection(&cause) {
            tracing::error!(
                peer.id = from,
                peer.name = greeting.from.name,
                cause,
                "rejected a connection from a node"
            );
        }
        // Tell the other members at once. If that fails, the membership controller tries again.
        drop(
            timeout(
                limit / 2,
                rollback::share_findings(&cluster.members, registry),
            )
            .await,
        );
        return send_final_reply(stream, Err(anyhow!(cause))).await;
    }

    let welcome = Reply::Welcome(cluster.build_handshake_message(from));
    wire::write_json_line(&mut stream, &welcome).await?;

    if calls {
        // With TLS, read cached chunks from their files, since a disk error in mapped memory would crash the process.
        // Without TLS, the kernel reads the mapped bytes itself and reports a failing disk as an error.
        let mappings = match identity {
            PeerIdentity::Certificate(_) | PeerIdentity::Member(_) | PeerIdentity::Anonymous => {
                Arc::clone(&cluster.mappings)
            }
            PeerIdentity::Unauthenticated => Arc::default(),
        };
        let stream = FileReads { stream, mappings };
        return handler::serve_peer_http(stream, from, cluster, registry, served).await;
    }

    let receiving = receive_raft_messages(stream, from, Arc::clone(cluster), registry.clone());
    let Some(ended) = raft_io::spawn(receiving).await.map_err(io::Error::other)? else {
        return Ok(());
    };

    if let Some(peer) = cluster.members.get(from)
        && is_peer_port_closed(&peer.address, limit).await
    {
        tracing::info!(peer.name, "a peer's process has exited");
        registry.report_peer_exit(from);
    }
    ended
}

/// Passes a peer's messages to the registry until the connection ends. Returns `None` if this node has ended it.
async fn receive_raft_messages(
    mut stream: Box<dyn Io>,
    from: u64,
    cluster: Arc<Cluster>,
    registry: Registry,
) -> Option<io::Result<()>> {
    let messages = async {
        while let Some(body) =
            wire::read_length_prefixed_message(&mut stream, cluster.config.max_message).await?
        {
            registry.receive(Message {
                from,
                to: cluster.members.own_id,
                body,
                urgent: false,
                snapshot: None,
            });
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = messages => Some(ended),
        // The peer was removed or is kept out, so close the connection. It is told why when it reconnects.
        () = cluster.members.wait_until_excluded(from) => None,
    }
}

/// Sends the last reply of a connection.
async fn send_final_reply(mut stream: impl Io, result: Result<Reply>) -> io::Result<()> {
    let reply = result.unwrap_or_else(|cause| Reply::Refused(cause.to_string()));
    wire::write_json_line(&mut stream, &reply).await
}

/// Returns true if nothing listens at `address` any more. After a connection has closed, this means that the peer's
/// process has exited.
async fn is_peer_port_closed(address: &str, limit: Duration) -> bool {
    for _ in 0..EXIT_PROBE_ATTEMPTS {
        match timeout(limit, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            // Something still listens, but an exiting process may close its listener last, so check again shortly.
            Ok(Ok(_)) => tokio::time::sleep(EXIT_PROBE_INTERVAL).await,
            Ok(Err(_)) | Err(_) => return false,
        }
    }
    false
}
