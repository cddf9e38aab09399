//! Sends HTTP/1.1 requests to other nodes over pooled connections, which are separate from the Raft connections. The
//! requests fetch objects and manifests that this node lacks, fetch chunks that one node reads from a store on behalf
//! of the whole cluster, and forward client requests that only another node can handle.

use std::{
    collections::HashMap,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::trace::Span;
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

use crate::{
    Cluster, activity::WatchedStream, connection::Traffic, members::Member, raft_sender,
    wire::ConnectionPurpose,
};

/// The purpose of a request to a peer. Each purpose has its own concurrency limit, so that one cannot starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RequestPurpose {
    /// Accesses objects or manifests on the peer, or fetches its inventory of cached chunks.
    Data,
    /// Forwards a client's request that has no image data.
    Client,
    /// Forwards a part of a resumable upload. The request lasts as long as its client takes.
    Part,
    /// Sends a snapshot of the registry.
    Snapshot,
    /// Fetches a chunk that the peer reads on behalf of the cluster. The peer may in turn need data from other nodes.
    Chunk,
    /// Streams an image's chunk digests from the peer that reads the image to compute its manifest.
    Reading,
    /// Streams a copy of an upload or import to the peer. The request lasts as long as the upload.
    Copy,
    /// Checks that the peer is reachable.
    Probe,
}

impl RequestPurpose {
    /// The number of purposes that `cluster.requests` limits, which are all but `Copy` and `Part`.
    pub(crate) const COUNT: usize = 6;

    /// Returns true if the request carries an upload's data. The limits on uploads apply, not `cluster.requests`.
    fn is_upload(self) -> bool {
        matches!(self, Self::Copy | Self::Part)
    }

    /// Returns true if the peer sends the response headers immediately, however long the body takes.
    fn expects_immediate_response_headers(self) -> bool {
        matches!(self, Self::Chunk | Self::Reading)
    }
}

/// One connection pool per peer and request purpose. Each holds idle connections and limits concurrent requests.
#[derive(Default)]
pub(crate) struct PeerPools(Mutex<HashMap<(u64, RequestPurpose), Arc<ConnectionPool>>>);

struct ConnectionPool {
    max_requests: usize,
    permits: Arc<Semaphore>,
    /// The idle connections and when each was opened. The oldest is last and is used first, because it is the most
    /// likely to have seen an idle link (`spare_connections`).
    idle: Mutex<Vec<(Instant, SendRequest<Body>)>>,
}

impl PeerPools {
    /// Drops the pools of former members. A pool's connections close once its running requests have ended.
    pub(crate) fn retain_members(&self, members: &[u64]) {
        self.0.lock().retain(|(node, _), _| members.contains(node));
    }

    /// Returns the number of running requests to a peer.
    pub(crate) fn running(&self, node: u64, purpose: RequestPurpose) -> usize {
        let pools = self.0.lock();
        let pool = pools.get(&(node, purpose));
        pool.map_or(0, |pool| {
            pool.max_requests - pool.permits.available_permits()
        })
    }

    fn get_or_create_pool(
        &self,
        node: u64,
        purpose: RequestPurpose,
        max_requests: usize,
    ) -> Arc<ConnectionPool> {
        let new = || {
            Arc::new(ConnectionPool {
                max_requests,
                permits: Arc::new(Semaphore::new(max_requests)),
                idle: Mutex::default(),
            })
        };
        Arc::clone(self.0.lock().entry((node, purpose)).or_insert_with(new))
    }
}

impl Cluster {
    /// Returns the other members, with the one named `first` at the front.
    pub fn others(&self, first: Option<&str>) -> Vec<Peer> {
        let mut others = self.members.all();
        if first.is_some_and(|first| others.iter().all(|member| member.name != first)) {
            // The member list may be stale: with a database backend, a new node can hold data before this node's
            // membership controller has seen it.
            self.refresh_members();
            others = self.members.all();
        }
        // A removed node stays in the list until it has left the Raft group, but its copies no longer count.
        others.retain(|member| {
            member.raft_id != self.members.own_id && !self.members.is_leaving(member.raft_id)
        });
        others.sort_by_key(|member| Some(member.name.as_str()) != first);
        let peer = |Member { raft_id, name, .. }| Peer { raft_id, name };
        others.into_iter().map(peer).collect()
    }

    /// Returns how long a peer may take to start its response (`cluster.timeout`).
    pub fn request_timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Returns how long a peer may take to respond to a request for a chunk (`cache.peer_timeout`).
    pub fn peer_timeout(&self) -> Duration {
        self.peer_timeout
    }

    /// Sends a request to another node. The caller is responsible for the overall timeout. The connection is reused
    /// only if the response body is read to its end.
    ///
    /// A `Duration` in the extensions of a request for [`RequestPurpose::Data`] limits the wait for the response headers.
    /// Unlike a timeout around this call, it excludes the wait for this node's own limit on concurrent requests.
    pub async fn call(
        self: &Arc<Self>,
        node: u64,
        purpose: RequestPurpose,
        mut request: Request<Body>,
    ) -> io::Result<Response> {
        // A node that does not know the trace headers ignores them, so they need no new protocol version.
        let mut span = Span::peer_client(&mut request);
        if span.is_sampled()
            && let Some(peer) = self.members.get(node)
        {
            span.set_text("peer.name", &peer.name);
        }
        self.backlogs.write_header(request.headers_mut());

        let max_requests = if purpose.is_upload() {
            self.max_copies
        } else {
            self.config.requests
        };
        let pool = self.pools.get_or_create_pool(node, purpose, max_requests);
        let permit = Arc::clone(&pool.permits).acquire_owned();
        let permit = timeout(self.config.timeout, permit).await;
        let permit = permit.map_err(|_| io::ErrorKind::ResourceBusy)?;
        let permit = permit.map_err(io::Error::other)?;

        let header_timeout = if purpose == RequestPurpose::Data {
            request.extensions().get::<Duration>().copied()
        } else {
            purpose
                .expects_immediate_response_headers()
                .then_some(self.peer_timeout)
        };
        let limit = header_timeout.unwrap_or(self.config.timeout);
        loop {
            let idle = pool.idle.lock().pop();
            let is_new = idle.is_none();
            let (opened_at, mut sender) = match idle {
                Some(idle) => idle,
                None => (
                    Instant::now(),
                    timeout(limit, self.open_peer_http_connection(node, purpose)).await??,
                ),
            };
            // If a pooled connection has closed in the meantime, nothing was sent on it, so it is safe to try another.
            let ready = timeout(limit, sender.ready()).await;
            if !matches!(ready, Ok(Ok(()))) && !is_new {
                continue;
            }

            let sent = sender.try_send_request(request);
            let response = if header_timeout.is_some() {
                timeout(limit, sent).await?
            } else {
                sent.await
            };
            match response {
                Ok(mut response) => {
                    self.backlogs.take_header(node, response.headers_mut());
                    span.set_status_code(response.status().as_u16());
                    return Ok(response.map(|body| {
                        Body::new(PooledBody {
                            body,
                            ended: false,
                            sender: Some(sender),
                            opened_at,
                            pool,
                            _permit: permit,
                            span,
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

    /// Forwards a client's request to the node that can handle it. An upload may take any time, so this waits for as
    /// long as that node is reachable.
    pub async fn relay(
        self: &Arc<Self>,
        node: u64,
        purpose: RequestPurpose,
        mut request: Request<Body>,
    ) -> io::Result<Response> {
        let headers = request.headers_mut();
        // Remove hop-by-hop headers (RFC 9110 7.6.1). This node answers `Expect: 100-continue` itself.
        for name in [
            header::CONNECTION,
            header::TRANSFER_ENCODING,
            header::UPGRADE,
            header::EXPECT,
        ] {
            headers.remove(name);
        }

        let mut response = tokio::select! {
            biased;
            response = self.call(node, purpose, request) => response?,
            error = self.wait_until_unreachable(node) => return Err(error),
        };
        for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
            response.headers_mut().remove(name);
        }
        Ok(response)
    }

    /// Opens a connection for requests. The future is boxed so that only this crate compiles it.
    fn open_peer_http_connection(
        self: &Arc<Self>,
        node: u64,
        purpose: RequestPurpose,
    ) -> BoxFuture<'_, io::Result<SendRequest<Body>>> {
        Box::pin(async move {
            let peer = self.members.get(node).ok_or(io::ErrorKind::NotFound)?;
            let traffic = if purpose.is_upload() {
                Traffic::Uploads
            } else {
                Traffic::Requests
            };
            let stream =
                raft_sender::connect_to_member(&peer, self, ConnectionPurpose::Call, traffic)
                    .await?;
            let stream = WatchedStream::new(stream, self.probes.activity(node));
            let (sender, connection) = http1::handshake(TokioIo::new(stream))
                .await
                .map_err(io::Error::other)?;
            // Drive the connection in a task, which ends when `sender` is dropped.
            glimpse_base::concurrency::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(peer.name, %error, "a request connection to a peer failed");
                }
            });
            Ok(sender)
        })
    }
}

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The node's Raft id.
    pub raft_id: u64,
    /// The node's `node.name`.
    pub name: String,
}

/// The body of a peer's response. If it has been read to its end, dropping it returns the connection to the pool.
struct PooledBody {
    body: Incoming,
    ended: bool,
    sender: Option<SendRequest<Body>>,
    opened_at: Instant,
    pool: Arc<ConnectionPool>,
    _permit: OwnedSemaphorePermit,
    /// The request's span, which ends with the body.
    span: Span,
}

impl http_body::Body for PooledBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.ended |= matches!(frame, Poll::Ready(None));
        frame.map(|frame| frame.map(|frame| self.span.record(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for PooledBody {
    fn drop(&mut self) {
        if (self.ended || self.body.is_end_stream())
            && let Some(sender) = self.sender.take()
        {
            let mut idle = self.pool.idle.lock();
            let at = idle.partition_point(|(opened_at, _)| *opened_at > self.opened_at);
            idle.insert(at, (self.opened_at, sender));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_of_removed_members_are_dropped() {
        let pools = PeerPools::default();
        let open = |node, purpose| Arc::downgrade(&pools.get_or_create_pool(node, purpose, 1));
        let opened = [
            open(1, RequestPurpose::Data),
            open(2, RequestPurpose::Data),
            open(2, RequestPurpose::Probe),
        ];
        pools.retain_members(&[1]);
        assert_eq!(opened.map(|pool| pool.strong_count()), [1, 0, 0]);
    }
}
