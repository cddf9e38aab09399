//! Streams an upload to peers while it is written to this node's directory, and collects their copies.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use glimpse_cluster::Peer;
use glimpse_model::{copies::HOLDER, image::Location};
use glimpse_registry::command::UploadedData;
use glimpse_replication::planted::is_planted;
use glimpse_store::{StoreError, Stored, Write};
use tokio::{sync::mpsc, time::timeout};

use super::{
    plan::CopyPlan,
    protocol::{ALREADY_STORED, CopyFailure, CopyReply, CopyRequest},
    sparse_body,
};
use crate::{pipeline::TransferError, stores::clustered::ClusteredFileStore};

/// Maximum size of a peer's reply in bytes.
const MAX_REPLY_BYTES: usize = 64 << 10;

/// How long to wait for the reply of a peer that did not take all of the data.
const FAILED_REPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// The copies of one upload on peers, from the first byte until they are durable.
pub struct PeerCopies {
    store: Arc<ClusteredFileStore>,
    request: CopyRequest,
    needed: usize,
    /// The peers that receive the data as it arrives, each with its pending reply.
    receiving: Vec<(Peer, PendingReply)>,
    /// The peers that have not been tried, best first.
    spare: VecDeque<Peer>,
    /// A message for each failed attempt.
    failures: Vec<String>,
}

/// The reply that a peer sends once it has all of the data.
struct PendingReply {
    /// The mutex only makes the body `Sync`.
    body: parking_lot::Mutex<Body>,
    /// Whether the peer was sent all of the data.
    is_sent: Arc<AtomicBool>,
}

impl PeerCopies {
    /// Prepares to send copies, without choosing any peer.
    pub(super) fn new(store: Arc<ClusteredFileStore>, request: CopyRequest) -> Self {
        Self {
            store,
            request,
            needed: 0,
            receiving: Vec::new(),
            spare: VecDeque::new(),
            failures: Vec::new(),
        }
    }

    /// Opens streams to as many peers as the plan needs, and returns a writer that writes to those and to `local`.
    /// Fails if too few peers accept.
    pub async fn start(
        store: Arc<ClusteredFileStore>,
        plan: CopyPlan,
        request: CopyRequest,
        local: Box<dyn Write>,
    ) -> Result<(Box<dyn Write>, Self), TransferError> {
        let mut copies = Self {
            needed: plan.needed,
            spare: plan.peers.into(),
            ..Self::new(store, request)
        };
        let mut streams = Vec::new();
        while streams.len() < copies.needed {
            let Some(peer) = copies.spare.pop_front() else {
                // Ignore a failure: the store removes unfinished files later.
                drop(local.abort().await);
                return Err(copies.too_few_copies_error());
            };
            match copies.open_peer_stream(&peer).await {
                Ok((stream, reply)) => {
                    streams.push(stream);
                    copies.receiving.push((peer, reply));
                }
                Err(failure) => copies.record_failure(&peer, failure),
            }
        }
        Ok((Box::new(FanOut { local, streams }), copies))
    }

    /// Waits until enough peers have a durable copy, and returns the location that lists all copies. `data` describes
    /// this node's finished object. A peer that has failed is replaced by another, which gets the data from that
    /// object.
    pub async fn complete(mut self, data: &UploadedData) -> Result<Location, TransferError> {
        let mut copies = vec![data.location.clone()];
        for (peer, reply) in std::mem::take(&mut self.receiving) {
            match self.await_verified_peer_copy(&peer, reply, data).await {
                Ok(copy) => copies.push(copy),
                Err(failure) => {
                    self.record_failure(&peer, failure);
                    // The peer may only have restarted, so try it again if no other is left.
                    self.spare.push_back(peer);
                }
            }
        }
        while copies.len() <= self.needed && !is_planted("a failed peer is not replaced") {
            let peer = self
                .spare
                .pop_front()
                .ok_or_else(|| self.too_few_copies_error())?;
            let own = Some(&data.location);
            match self.send_stored_object_to_peer(&peer, data, own).await? {
                Ok(copy) => copies.push(copy),
                Err(failure) => self.record_failure(&peer, failure),
            }
        }
        let location = Location::of_copies(&copies);
        location.ok_or_else(|| TransferError::Fault("a copy names no node".to_owned()))
    }

    /// Sends `own`, this node's finished copy of `data`, to a peer that does not have one yet. The outer error is a
    /// failure to read `own`.
    pub(super) async fn send_stored_object_to_peer(
        &self,
        peer: &Peer,
        data: &UploadedData,
        own: Option<&Location>,
    ) -> Result<Result<Location, CopyFailure>, StoreError> {
        let (stream, reply) = match self.open_peer_stream(peer).await {
            Ok(opened) => opened,
            Err(failure) => return Ok(Err(failure)),
        };
        if stream.is_unneeded {
            // Keep the stream until the reply has been read, because dropping it breaks the connection.
            reply.is_sent.store(true, Ordering::Relaxed);
            return Ok(self.await_verified_peer_copy(peer, reply, data).await);
        }

        if data.size > 0 {
            let own = own.ok_or(StoreError::NotFound)?;
            let mut pieces = self.store.local().get(&own.url, 0..data.size).await?;
            while let Some(piece) = pieces.try_next().await? {
                if !stream.send(Some(piece)).await {
                    return Ok(Err(CopyFailure::Unreachable));
                }
            }
        }
        stream.end().await;
        Ok(self.await_verified_peer_copy(peer, reply, data).await)
    }

    /// Sends the head of the request, and waits until the peer accepts the copy.
    async fn open_peer_stream(
        &self,
        peer: &Peer,
    ) -> Result<(PeerStream, PendingReply), CopyFailure> {
        let (mut stream, body) = PeerStream::new(Arc::clone(&self.store), peer.clone());
        let request = self.request.to_http(body);
        let request = request.map_err(|_| CopyFailure::Failed)?;
        let call = self.store.cluster.call(peer.raft_id, request);
        let response = tokio::select! {
            biased;
            response = call => response,
            () = self.store.wait_until_stalled(peer) => Err(io::ErrorKind::TimedOut.into()),
        };
        match response {
            Ok(response) if response.status().is_success() => {
                stream.is_unneeded = response.status() == ALREADY_STORED;
                stream.is_sparse = response.headers().contains_key(sparse_body::HEADER);
                let body = response.into_body().into();
                let is_sent = Arc::clone(&stream.is_sent);
                Ok((stream, PendingReply { body, is_sent }))
            }
            Ok(response) => Err(CopyFailure::from_status(response.status())),
            Err(error) => {
                self.store.cluster.record_unreachable(peer, &error);
                Err(CopyFailure::Unreachable)
            }
        }
    }

    /// Waits for a peer's reply, and returns the location of its copy if that has the same content as `data`.
    async fn await_verified_peer_copy(
        &self,
        peer: &Peer,
        reply: PendingReply,
        data: &UploadedData,
    ) -> Result<Location, CopyFailure> {
        let limit = if reply.is_sent.load(Ordering::Relaxed) {
            self.store.timeout
        } else {
            // The peer has failed or stalled. Read its reason only if it has already sent one.
            FAILED_REPLY_TIMEOUT
        };
        let reply = to_bytes(reply.body.into_inner(), MAX_REPLY_BYTES);
        let reply = tokio::select! {
            biased;
            reply = timeout(limit, reply) => reply,
            () = self.store.wait_until_failed(peer) => return Err(CopyFailure::Unreachable),
        };
        let Ok(Ok(reply)) = reply else {
            return Err(CopyFailure::Unreachable);
        };
        let reply: CopyReply = serde_json::from_slice(&reply).map_err(|_| CopyFailure::Failed)?;
        let stored = reply?;
        if stored.manifest != data.manifest.name && !is_planted("a peer's manifest is not compared")
        {
            return Err(CopyFailure::Differs);
        }
        let mut copy = data.location.clone();
        copy.url = stored.url;
        copy.metadata.insert(HOLDER.to_owned(), peer.name.clone());
        Ok(copy)
    }

    fn record_failure(&mut self, peer: &Peer, failure: CopyFailure) {
        let cause = format!("node {} {failure}", peer.name);
        let CopyRequest { store, image, .. } = &self.request;
        tracing::warn!(image.id = %image, store, cause, "cannot write a copy to a peer");
        if !self.failures.contains(&cause) {
            self.failures.push(cause);
        }
    }

    fn too_few_copies_error(&self) -> TransferError {
        TransferError::TooFewCopies {
            needed: self.needed + 1,
            causes: self.failures.join(" and "),
        }
    }
}

/// The sending end of a request body. Dropping it without `end` breaks the request, so that the peer keeps nothing.
struct PeerStream {
    /// Carries the parts of each piece, and then `None` to end the body.
    pieces: mpsc::Sender<Option<Vec<Bytes>>>,
    store: Arc<ClusteredFileStore>,
    peer: Peer,
    /// Whether the peer already has the copy, so that nothing is sent.
    is_unneeded: bool,
    /// Whether the peer has agreed that zeros are left out.
    is_sparse: bool,
    is_sent: Arc<AtomicBool>,
}

impl PeerStream {
    fn new(store: Arc<ClusteredFileStore>, peer: Peer) -> (Self, Body) {
        // Each queued piece occupies one of the upload's buffers, and an upload has only a few. With a longer queue, a
        // stalled peer could hold all of them.
        let (pieces, queue) = mpsc::channel::<Option<Vec<Bytes>>>(1);
        let body = stream::try_unfold(queue, |mut queue| async move {
            match queue.recv().await {
                Some(piece) => Ok(Option::zip(piece, Some(queue))),
                None => Err(io::Error::other("the upload was aborted")),
            }
        });
        let body = body
            .map_ok(|parts: Vec<Bytes>| stream::iter(parts.into_iter().map(Ok::<Bytes, io::Error>)))
            .try_flatten();
        let stream = Self {
            pieces,
            store,
            peer,
            is_unneeded: false,
            is_sparse: false,
            is_sent: Arc::default(),
        };
        (stream, Body::from_stream(body))
    }

    /// Returns false if the peer has failed or accepts no data.
    async fn send(&self, piece: Option<Bytes>) -> bool {
        if self.is_unneeded {
            return true;
        }
        let parts = piece.map(|piece| {
            if self.is_sparse {
                sparse_body::encode(&piece)
            } else {
                vec![piece]
            }
        });
        tokio::select! {
            biased;
            sent = self.pieces.send(parts) => sent.is_ok(),
            () = self.store.wait_until_stalled(&self.peer) => false,
        }
    }

    /// Tells the peer that the data is complete. A failure shows in the peer's reply.
    async fn end(self) {
        self.is_sent.store(self.send(None).await, Ordering::Relaxed);
    }
}

/// Writes to this node's directory and to the peers. It drops a peer that fails, which `complete` then replaces.
struct FanOut {
    local: Box<dyn Write>,
    streams: Vec<PeerStream>,
}

#[async_trait]
impl Write for FanOut {
    async fn write(&mut self, data: Bytes) -> Result<(), StoreError> {
        for stream in std::mem::take(&mut self.streams) {
            if stream.send(Some(data.clone())).await {
                self.streams.push(stream);
            }
        }
        self.local.write(data).await
    }

    async fn finish(self: Box<Self>) -> Result<Stored, StoreError> {
        let Self { local, streams } = *self;
        for stream in streams {
            stream.end().await;
        }
        local.finish().await
    }

    async fn abort(self: Box<Self>) -> Result<(), StoreError> {
        let Self { local, streams } = *self;
        drop(streams);
        local.abort().await
    }
}
