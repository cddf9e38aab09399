//! The way out: for each other member queues with a bound, and for each a task that keeps a connection and sends.
//! Heartbeats and votes have one to themselves, so that they never wait behind large messages.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use glimpse_replication::transport::{Message, Transport};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter},
    sync::mpsc,
    time::timeout,
};

use super::{
    Cluster,
    connection::{self, Io, Proof},
    members::Member,
    snapshots,
    wire::{self, Greeting, Hello, Reply, VERSION, Wants},
};

/// Pauses between attempts to connect: from this, doubled up to that. No keys: a peer that is back is to be
/// heard well before the next election.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// Bytes that are written at once.
const BUFFER: usize = 64 << 10;

/// The queues to the other members, by raft id.
#[derive(Clone, Default)]
pub(super) struct Peers(Arc<Mutex<HashMap<u64, Queues>>>);

/// What waits for one.
struct Queues {
    urgent: mpsc::Sender<Message>,
    messages: mpsc::Sender<Message>,
    /// One at a time.
    snapshots: mpsc::Sender<Message>,
}

impl Peers {
    /// Has a connection kept to each other member, and to nobody else.
    pub(super) fn follow(&self, cluster: &Arc<Cluster>) {
        let mut members = cluster.members.all();
        let own = cluster.config.advertised();
        // Also not to whom this node follows at its address.
        members.retain(|member| member.raft_id != cluster.members.own && member.address != own);
        let mut queues = self.0.lock();
        queues.retain(|id, _| members.iter().any(|member| member.raft_id == *id));
        for Member { raft_id, .. } in members {
            queues.entry(raft_id).or_insert_with(|| {
                let (urgent, first) = mpsc::channel(cluster.config.queue);
                let (queue, waiting) = mpsc::channel(cluster.config.queue);
                let (snapshots, large) = mpsc::channel(1);
                let (cluster, ended) = (Arc::clone(cluster), cluster.ended.clone());
                tokio::spawn(async move {
                    let sending = async {
                        tokio::join!(
                            deliver(raft_id, Arc::clone(&cluster), first),
                            deliver(raft_id, Arc::clone(&cluster), waiting),
                            snapshots::deliver(raft_id, Arc::clone(&cluster), large),
                        )
                    };
                    ended.run_until_cancelled(sending).await;
                });
                Queues {
                    urgent,
                    messages: queue,
                    snapshots,
                }
            });
        }
    }
}

impl Transport for Peers {
    fn send(&mut self, messages: Vec<Message>) {
        let queues = self.0.lock();
        for message in messages {
            if let Some(queues) = queues.get(&message.to) {
                let queue = match message.snapshot {
                    Some(_) => &queues.snapshots,
                    None if message.urgent => &queues.urgent,
                    None => &queues.messages,
                };
                // Full: it is lost, and sent again by Raft.
                let _ = queue.try_send(message);
            }
        }
    }
}

/// Keeps a connection to a member until the queue is closed.
async fn deliver(raft_id: u64, cluster: Arc<Cluster>, mut queue: mpsc::Receiver<Message>) {
    let (mut pause, mut told) = (FIRST_PAUSE, String::new());
    while !queue.is_closed()
        && let Some(peer) = cluster.members.get(raft_id)
    {
        let patience = cluster.config.timeout;
        let opened = timeout(patience, open(&peer, &cluster, Wants::Send)).await;
        match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => {
                tracing::info!(peer.name, peer.id = raft_id, "connected to a peer");
                (pause, told) = (FIRST_PAUSE, String::new());
                match send_all(stream, &mut queue).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::info!(peer.name, %error, "the connection to a peer broke");
                    }
                }
            }
            // Each cause once.
            Err(error) if error.to_string() != told => {
                told = error.to_string();
                tracing::warn!(peer.name, cause = told, "a peer is not reached");
                *cluster.missed.lock() = Some(format!("{}: {told}", peer.name));
            }
            Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
        // What waited meanwhile is old, and sent again.
        while queue.try_recv().is_ok() {}
    }
}

/// Connects, and makes sure that it is that peer: what a leader sends to one that lost its disk would make no
/// sense to it.
pub(super) async fn open(
    peer: &Member,
    cluster: &Arc<Cluster>,
    wants: fn(Greeting) -> Wants,
) -> io::Result<Box<dyn Io>> {
    let keys = cluster.tls.as_ref().map(|tls| tls.keys());
    let patience = cluster.config.timeout;
    let mut stream = connection::connect(&peer.name, &peer.address, keys, patience).await?;
    let hello = Hello {
        version: VERSION,
        wants: wants(cluster.greeting(peer.raft_id)),
    };
    wire::say(&mut stream, &hello).await?;
    let greeting = match wire::hear(&mut stream).await? {
        Reply::Welcome(greeting) => greeting,
        Reply::Refused(cause) => {
            let cause = format!("it does not let this one in: {cause}");
            return Err(io::Error::other(cause));
        }
        Reply::Joined { .. }
        | Reply::Status(_)
        | Reply::Pace(_)
        | Reply::Knows(_)
        | Reply::SoleData(_)
        | Reply::Left(_)
        | Reply::Done => {
            return Err(io::Error::other("an answer to another question"));
        }
    };
    // TLS has seen to its name.
    let status = cluster.status();
    let checked = cluster
        .members
        .check(&greeting, &Proof::Near, &status, false);
    match checked.await {
        Ok(()) if greeting.from.raft_id == peer.raft_id => Ok(stream),
        Ok(()) => Err(io::Error::other("another member is there")),
        Err(cause) => Err(io::Error::other(cause)),
    }
}

/// Sends what comes; what waits goes out together. Ends as soon as the peer closes the connection: what went into it
/// after that would be lost.
async fn send_all(stream: Box<dyn Io>, queue: &mut mpsc::Receiver<Message>) -> io::Result<()> {
    let (mut closes, out) = tokio::io::split(stream);
    let mut out = BufWriter::with_capacity(BUFFER, out);
    loop {
        let message = tokio::select! {
            message = queue.recv() => message,
            // It says nothing more.
            ended = closes.read_u8() => {
                return Err(ended.err().unwrap_or(io::ErrorKind::InvalidData.into()));
            }
        };
        let Some(message) = message else { break };
        wire::write(&mut out, &message.body).await?;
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
    fn a_heartbeat_goes_out_however_much_else_waits() {
        let (urgent, mut first) = mpsc::channel(1);
        let (messages, mut waiting) = mpsc::channel(1);
        let (snapshots, _) = mpsc::channel(1);
        let mut peers = Peers::default();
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
