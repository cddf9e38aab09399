//! Sends Raft messages to the other members. Each member has bounded queues, and each queue has a task that maintains a
//! connection and sends. Heartbeats and votes have their own queue and connection, so that they never wait behind large
//! messages.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use glimpse_replication::transport::{Message, Transport};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter},
    sync::mpsc,
    time::timeout,
};

use crate::{
    Cluster,
    connection::{self, Io, PeerIdentity, Traffic},
    link_quality,
    members::Member,
    probes, raft_io, snapshots, spare_connections,
    wire::{self, ConnectionPurpose, Greeting, Reply},
};

/// The delays between connection attempts. A peer that comes back must be reached well before the next election.
const RECONNECT_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(20))
    .with_max_delay(Duration::from_millis(500))
    .without_max_times();
/// Size of a connection's write buffer in bytes.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// The outgoing queues for the other members, by Raft id.
#[derive(Clone, Default)]
pub(crate) struct PeerQueues(Arc<Mutex<HashMap<u64, Queues>>>);

/// The outgoing queues for one member.
struct Queues {
    urgent: mpsc::Sender<Message>,
    messages: mpsc::Sender<Message>,
    /// The queue for snapshots, which holds one at a time.
    snapshots: mpsc::Sender<Message>,
}

impl PeerQueues {
    /// Starts sender and probe tasks for new members, and closes the queues of nodes that are no longer members.
    pub(crate) fn sync_queues_with_members(&self, cluster: &Arc<Cluster>) {
        let mut members = cluster.members.all();
        let own = cluster.config.advertised();
        // Send neither to this node nor to a replaced member whose address this node has taken over.
        members.retain(|member| member.raft_id != cluster.members.own_id && member.address != own);
        let mut queues = self.0.lock();
        queues.retain(|id, _| members.iter().any(|member| member.raft_id == *id));
        for Member { raft_id, .. } in members {
            queues.entry(raft_id).or_insert_with(|| {
                let (urgent, first) = mpsc::channel(cluster.config.queue);
                let (queue, waiting) = mpsc::channel(cluster.config.queue);
                let (snapshots, snapshot_receiver) = mpsc::channel(1);
                let (cluster, ended) = (Arc::clone(cluster), cluster.shutdown.clone());
                glimpse_base::concurrency::spawn(ended.run_until_cancelled_owned(async move {
                    let [first, waiting] = [first, waiting].map(|queue| {
                        let cluster = Arc::clone(&cluster);
                        raft_io::spawn(async move {
                            send_queued_messages(raft_id, &cluster, queue).await
                        })
                    });
                    tokio::join!(
                        first,
                        waiting,
                        snapshots::send_queued_snapshots(raft_id, &cluster, snapshot_receiver),
                        probes::probe_peer_periodically(raft_id, &cluster),
                        link_quality::measure_periodically(raft_id, &cluster),
                        spare_connections::keep_open(raft_id, &cluster),
                    )
                }));
                Queues {
                    urgent,
                    messages: queue,
                    snapshots,
                }
            });
        }
    }
}

impl Transport for PeerQueues {
    fn send(&mut self, messages: Vec<Message>) {
        let queues = self.0.lock();
        for message in messages {
            if let Some(queues) = queues.get(&message.to) {
                let queue = match message.snapshot {
                    Some(_) => &queues.snapshots,
                    None if message.urgent => &queues.urgent,
                    None => &queues.messages,
                };
                // If the queue is full, the message is dropped and Raft resends it.
                let _ = queue.try_send(message);
            }
        }
    }
}

/// Sends queued messages to a member, reconnecting with backoff, until the queue is closed.
async fn send_queued_messages(
    raft_id: u64,
    cluster: &Arc<Cluster>,
    mut queue: mpsc::Receiver<Message>,
) {
    let mut delays = RECONNECT_BACKOFF.build();
    let mut last_error = String::new();

    while !queue.is_closed()
        && let Some(peer) = cluster.members.get(raft_id)
    {
        let opening = connect_to_member(&peer, cluster, ConnectionPurpose::Send, Traffic::Control);
        let opened = timeout(cluster.config.timeout, opening).await;
        match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => {
                tracing::info!(peer.name, peer.id = raft_id, "connected to a peer");
                (delays, last_error) = (RECONNECT_BACKOFF.build(), String::new());

                let sent = tokio::select! {
                    sent = write_message_batches(stream, &mut queue) => sent,
                    () = cluster.members.wait_until_kept_out(raft_id) => {
                        Err(io::Error::other("its data directory was rolled back, or its log has diverged"))
                    }
                };

                let Err(mut error) = sent else {
                    return;
                };
                if error.kind() == io::ErrorKind::UnexpectedEof {
                    error = io::Error::other("the peer closed the connection");
                }
                tracing::info!(peer.name, %error, "lost the connection to a peer");
            }

            // Log only when the error changes.
            Err(error) if error.to_string() != last_error => {
                last_error = error.to_string();
                tracing::warn!(peer.name, cause = last_error, "cannot connect to a peer");
                *cluster.last_connect_error.lock() = Some(format!("{}: {last_error}", peer.name));
            }
            Err(_) => {}
        }

        tokio::time::sleep(delays.next().unwrap_or_default()).await;
        // Drop the messages that were queued in the meantime. They are stale, and Raft resends them.
        while queue.try_recv().is_ok() {}
    }
}

/// Connects to a peer and verifies its identity. The check matters because a node that has lost its disk could not make
/// sense of what the leader sends it.
pub(crate) async fn connect_to_member(
    peer: &Member,
    cluster: &Arc<Cluster>,
    wants: fn(Greeting) -> ConnectionPurpose,
    traffic: Traffic,
) -> io::Result<Box<dyn Io>> {
    if let Some(keys) = cluster.node_keys() {
        keys.require_key_of(&peer.name)?;
    }
    let tls = cluster.tls_configs().map(|tls| tls.client);
    let limit = cluster.config.timeout;
    let wants = || wants(cluster.build_handshake_message(peer.raft_id));
    let (stream, reply) =
        connection::connect_for(traffic, &peer.name, &peer.address, tls, limit, wants)
            .await
            .map_err(connection::word_tls_error)?;
    if let Reply::Refused(cause) = reply {
        let cause = format!("the peer rejected this node: {cause}");
        return Err(io::Error::other(cause));
    }
    let Reply::Welcome(greeting) = reply else {
        return Err(io::Error::other(wire::UNEXPECTED_REPLY));
    };
    // The TLS handshake has already verified the peer's name, so the check below needs no certificate.
    let (status, known) = (cluster.raft_status(), cluster.known());
    let checked = cluster.members.verify_handshake(
        &greeting,
        &PeerIdentity::Unauthenticated,
        &status,
        &known,
        false,
    );
    match checked.await {
        Ok(()) if greeting.from.raft_id == peer.raft_id => Ok(stream),
        Ok(()) => Err(io::Error::other(
            "a different member is listening at that address",
        )),
        Err(cause) => Err(io::Error::other(cause.to_string())),
    }
}

/// Sends messages from the queue, batching those that are already waiting. Returns as soon as the peer closes the
/// connection, because anything written after that would be lost.
async fn write_message_batches(
    stream: Box<dyn Io>,
    queue: &mut mpsc::Receiver<Message>,
) -> io::Result<()> {
    let (mut reader, out) = tokio::io::split(stream);
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
    loop {
        let message = tokio::select! {
            message = queue.recv() => message,
            // The peer sends nothing after the handshake, so any read result ends the connection.
            ended = reader.read_u8() => {
                return Err(ended.err().unwrap_or(io::ErrorKind::InvalidData.into()));
            }
        };
        let Some(message) = message else { break };
        wire::write_length_prefixed_message(&mut out, &message.body).await?;
        if queue.is_empty() {
            out.flush().await?;
        }
    }
    out.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_heartbeat_bypasses_full_message_queue() {
        let (urgent, mut first) = mpsc::channel(1);
        let (messages, mut waiting) = mpsc::channel(1);
        let (snapshots, _) = mpsc::channel(1);
        let mut peers = PeerQueues::default();
        let queues = Queues {
            urgent,
            messages,
            snapshots,
        };
        peers.0.lock().insert(2, queues);
        let message = |urgent| Message {
            from: 1,
            to: 2,
            body: Vec::new(),
            urgent,
            snapshot: None,
        };
        peers.send(vec![message(false), message(false), message(true)]);
        assert!(first.try_recv().is_ok_and(|message| message.urgent));
        assert!(waiting.try_recv().is_ok() && waiting.try_recv().is_err());
    }
}
