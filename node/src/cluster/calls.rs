//! Requests to other nodes: HTTP/1.1 on connections of their own, kept for the next one. They carry what this node
//! lacks (`stores/elsewhere.rs`, manifests), what one node reads for all (`data/once`), and requests of clients that only
//! another node can answer.

use std::{
    collections::HashMap,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use http::{Request, header};
use http_body::{Body as _, Frame, SizeHint};
use hyper::{
    body::Incoming,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::{Cluster, members::Member, sending, wire::Wants};

/// What a request is for. No kind can take the places of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// Data that this node lacks.
    Data,
    /// A client, whose upload may take its time.
    Client,
    /// A snapshot of the registry.
    Snapshot,
    /// A chunk that is read for all; who reads it may need data of others.
    Chunk,
    /// An image that is read for all.
    Reading,
}

impl Purpose {
    /// How many there are.
    pub(super) const COUNT: usize = 5;

    /// Whether an answer begins at once, however long it takes to come.
    fn is_prompt(self) -> bool {
        matches!(self, Self::Chunk | Self::Reading)
    }
}

/// Connections that wait for a request, and places for those at work, by node and purpose.
#[derive(Default)]
pub(super) struct Calls(Mutex<HashMap<(u64, Purpose), Arc<Line>>>);

struct Line {
    places: Arc<Semaphore>,
    idle: Mutex<Vec<SendRequest<Body>>>,
}

impl Calls {
    fn line(&self, node: u64, purpose: Purpose, at_once: usize) -> Arc<Line> {
        let mut lines = self.0.lock();
        let line = lines.entry((node, purpose));
        let new = || {
            Arc::new(Line {
                places: Arc::new(Semaphore::new(at_once)),
                idle: Mutex::default(),
            })
        };
        Arc::clone(line.or_insert_with(new))
    }
}

impl Cluster {
    /// The other nodes; the one of that name first.
    pub(crate) fn others(&self, first: Option<&str>) -> Vec<Peer> {
        let mut others = self.members.all();
        if first.is_some_and(|first| others.iter().all(|member| member.name != first)) {
            // On a database a node has data a moment after its first start, before the steward has seen it.
            self.catch_up();
            others = self.members.all();
        }
        others.retain(|member| member.raft_id != self.members.own);
        others.sort_by_key(|member| Some(member.name.as_str()) != first);
        let peer = |Member { raft_id, name, .. }| Peer { raft_id, name };
        others.into_iter().map(peer).collect()
    }

    /// How long a node may take to begin an answer.
    pub(crate) fn patience(&self) -> Duration {
        self.config.timeout
    }

    /// How long one may say nothing that reads something for all.
    pub(crate) fn peer_timeout(&self) -> Duration {
        self.peer_timeout
    }

    /// Sends a request to another node; how long it may take is the caller's to say. The answer's body is to be read to its end, or the connection goes.
    pub(crate) async fn call(
        self: &Arc<Self>,
        node: u64,
        purpose: Purpose,
        mut request: Request<Body>,
    ) -> io::Result<Response> {
        let line = self.calls.line(node, purpose, self.config.requests);
        let place = Arc::clone(&line.places).acquire_owned();
        let place = timeout(self.config.timeout, place).await;
        let place = place.map_err(|_| io::ErrorKind::ResourceBusy)?;
        let place = place.map_err(io::Error::other)?;
        let patience = match purpose.is_prompt() {
            true => self.peer_timeout,
            false => self.config.timeout,
        };
        loop {
            let kept = line.idle.lock().pop();
            let is_new = kept.is_none();
            let mut sender = match kept {
                Some(sender) => sender,
                None => timeout(patience, self.connect(node)).await??,
            };
            // One that has ended meanwhile has taken nothing.
            let ready = timeout(patience, sender.ready()).await;
            if !matches!(ready, Ok(Ok(()))) && !is_new {
                continue;
            }
            let sent = sender.try_send_request(request);
            let answer = match purpose.is_prompt() {
                true => timeout(patience, sent).await?,
                false => sent.await,
            };
            match answer {
                Ok(answer) => {
                    return Ok(answer.map(|body| {
                        Body::new(Answer {
                            body,
                            ended: false,
                            sender: Some(sender),
                            line,
                            _place: place,
                        })
                    }));
                }
                Err(mut error) => match error.take_message() {
                    Some(unsent) if !is_new => request = unsent,
                    _ => return Err(io::Error::other(error.into_error())),
                },
            }
        }
    }

    /// Passes a client's request on to the node that can answer it.
    pub(crate) async fn relay(
        self: &Arc<Self>,
        node: u64,
        mut request: Request<Body>,
    ) -> io::Result<Response> {
        let headers = request.headers_mut();
        // Of one connection only (RFC 9110 7.6.1); who waits for a word to go on gets it here.
        for name in [
            header::CONNECTION,
            header::TRANSFER_ENCODING,
            header::UPGRADE,
            header::EXPECT,
        ] {
            headers.remove(name);
        }
        let mut answer = self.call(node, Purpose::Client, request).await?;
        for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
            answer.headers_mut().remove(name);
        }
        Ok(answer)
    }

    async fn connect(self: &Arc<Self>, node: u64) -> io::Result<SendRequest<Body>> {
        let peer = self.members.get(node).ok_or(io::ErrorKind::NotFound)?;
        let stream = sending::open(&peer, self, Wants::Call).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        // Ends with its sender.
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer.name, %error, "a connection for requests to a node broke");
            }
        });
        Ok(sender)
    }
}

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    /// Its id in the group.
    pub(crate) raft_id: u64,
    /// `node.name`
    pub(crate) name: String,
}

/// The body of an answer; once it was read, its connection waits for the next request.
struct Answer {
    body: Incoming,
    ended: bool,
    sender: Option<SendRequest<Body>>,
    line: Arc<Line>,
    _place: OwnedSemaphorePermit,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.ended |= matches!(frame, Poll::Ready(None));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if (self.ended || self.body.is_end_stream())
            && let Some(sender) = self.sender.take()
        {
            self.line.idle.lock().push(sender);
        }
    }
}
