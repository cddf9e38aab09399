//! Makes a file store available across a cluster.
//!
//! The store's directory may be shared by all nodes, or each node may have its own. An object that is not in the local
//! directory is requested from the peers, starting with the node named in its location.

use std::{io, ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use glimpse_cluster::{Cluster, Peer, RequestPurpose};
use glimpse_http::faults::{Fault, FaultKind};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, StoreError, Write};
use http::{HeaderName, Method, Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::{Instant, sleep, timeout};

/// Response header with the object's size in bytes.
pub(crate) const SIZE_HEADER: HeaderName = HeaderName::from_static("object-size");
/// Response header that is 1 if the object was in the directory before the store claimed it.
pub(crate) const FOREIGN_HEADER: HeaderName = HeaderName::from_static("object-foreign");
/// Response header with the bytes that the object takes on disk. Release 0.3.0 does not send it.
pub(crate) const DISK_BYTES_HEADER: HeaderName = HeaderName::from_static("object-disk-bytes");

/// Timeout for a peer's disk if the store has no `timeout` configured.
const DEFAULT_DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a wait for a peer looks at the peer's health.
const HEALTH_POLL: Duration = Duration::from_millis(500);

/// The cluster operations that `ClusteredFileStore` needs. The cluster simulation has its own implementation.
#[async_trait]
pub trait Peers: Send + Sync {
    /// Returns this node's name.
    fn name(&self) -> String;
    /// Returns the peers, starting with the one named `first`.
    fn peers(&self, first: Option<&str>) -> Vec<Peer>;
    /// Returns whether a peer is believed to be reachable.
    fn is_reachable(&self, peer: &Peer) -> bool;
    /// Records that a peer did not respond, so that it is believed to be unreachable for a while.
    fn record_unreachable(&self, _peer: &Peer, _error: &io::Error) {}
    /// Returns whether a peer's process answers probes or moves data, however busy its disks are.
    async fn answers_probe(&self, _peer: &Peer) -> bool {
        true
    }
    /// Returns the faults that a peer has reported.
    fn faults_of(&self, _peer: &Peer) -> Vec<Fault> {
        Vec::new()
    }
    /// Returns whether a peer says that its log and its directory of a store make progress, if it says anything.
    fn makes_progress(&self, _peer: &Peer, _store: &str) -> Option<bool> {
        None
    }
    /// Returns the Raft id of the candidate that is least busy with uploads and copies, if that is known.
    async fn choose_copy_target(&self, _candidates: &[Peer]) -> Option<u64> {
        None
    }
    /// Sends a request to a peer, where `peer_server` handles it.
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response>;
}

#[async_trait]
impl Peers for Arc<Cluster> {
    fn name(&self) -> String {
        Cluster::name(self)
    }

    fn peers(&self, first: Option<&str>) -> Vec<Peer> {
        Cluster::others(self, first)
    }

    fn is_reachable(&self, peer: &Peer) -> bool {
        Cluster::is_responsive(self, peer) && !Cluster::has_failed_probe(self, peer)
    }

    fn record_unreachable(&self, peer: &Peer, error: &io::Error) {
        Cluster::record_response(self, peer, Some(error));
    }

    async fn answers_probe(&self, peer: &Peer) -> bool {
        // The peer may have returned since its last probe.
        !Cluster::has_failed_probe(self, peer) || Cluster::answers_probe(self, peer).await
    }

    fn faults_of(&self, peer: &Peer) -> Vec<Fault> {
        Cluster::faults_of(self, peer.raft_id)
    }

    fn makes_progress(&self, peer: &Peer, store: &str) -> Option<bool> {
        Cluster::makes_progress(self, peer, store)
    }

    async fn choose_copy_target(&self, candidates: &[Peer]) -> Option<u64> {
        Cluster::choose_copy_target(self, candidates).await
    }

    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        let purpose = if request.method() == Method::PUT {
            RequestPurpose::Copy
        } else {
            RequestPurpose::Data
        };
        Cluster::call(self, node, purpose, request).await
    }
}

/// A file store that spans the directories of all nodes in the cluster.
#[derive(Clone)]
pub struct ClusteredFileStore {
    name: String,
    local: Arc<dyn Store>,
    pub(crate) cluster: Arc<dyn Peers>,
    /// How long a peer may take to start responding, including its disk access.
    pub(crate) timeout: Duration,
    /// How long a peer may take to accept a connection or data.
    pub(crate) peer_timeout: Duration,
    /// The node to ask first.
    holder: Option<String>,
    /// Whether `holder` is the only peer to ask.
    holder_only: bool,
    /// A node whose directory is skipped. It may be this node or a peer.
    skipped_node: Option<String>,
}

impl ClusteredFileStore {
    /// Wraps `own`, this node's local store. `timeout` limits each disk operation, here and on peers, and
    /// `peer_timeout` is the additional time allowed to reach a peer.
    pub fn new(
        name: &str,
        own: Arc<dyn Store>,
        cluster: Arc<dyn Peers>,
        timeout: Option<Duration>,
        peer_timeout: Duration,
    ) -> Self {
        Self {
            name: name.to_owned(),
            local: own,
            timeout: timeout.unwrap_or(DEFAULT_DISK_TIMEOUT) + peer_timeout,
            peer_timeout,
            cluster,
            holder: None,
            holder_only: false,
            skipped_node: None,
        }
    }

    /// Returns this node's local store.
    pub fn local(&self) -> &Arc<dyn Store> {
        &self.local
    }

    /// Returns this node's name, as recorded in locations.
    pub fn node(&self) -> String {
        self.cluster.name()
    }

    /// Returns a view of the store that asks `node` before other peers.
    pub fn held_by(&self, node: &str) -> Self {
        Self {
            holder: Some(node.to_owned()),
            ..self.clone()
        }
    }

    /// Returns a view of only `node`'s directory. It is empty if that node is no longer a member.
    pub(crate) fn part_of(&self, node: &str) -> Arc<dyn Store> {
        if node == self.node() {
            return Arc::clone(&self.local);
        }
        Arc::new(Self {
            holder_only: !is_planted("one node's copy is taken for another's"),
            skipped_node: (!is_planted("one node's copy is taken for another's"))
                .then(|| self.node()),
            ..self.held_by(node)
        })
    }

    /// Returns whether `node` is known to be unreachable.
    pub fn is_unreachable(&self, node: &str) -> bool {
        let others = self.cluster.peers(None);
        others
            .iter()
            .any(|peer| peer.name == node && !self.cluster.is_reachable(peer))
    }

    /// Returns the faults of the peer `node` that can affect its copies in this store.
    pub(crate) fn faults_of(&self, node: &str) -> Vec<Fault> {
        let others = self.cluster.peers(None);
        let peer = others.iter().find(|peer| peer.name == node);
        let mut faults = peer.map_or_else(Vec::new, |peer| self.cluster.faults_of(peer));
        faults.retain(|fault| {
            matches!(
                fault.kind,
                FaultKind::Registry | FaultKind::Cpu | FaultKind::Network
            ) || matches!(fault.kind, FaultKind::Store | FaultKind::StoreWrites)
                && fault.subject == self.name
        });
        faults
    }

    /// Resolves once a wait for a peer to accept data should end. That is after `peer_timeout`, but up to `timeout` for
    /// a peer that is reachable and makes progress, because it is then only busy.
    pub(crate) async fn wait_until_stalled(&self, peer: &Peer) {
        let began = Instant::now();
        sleep(self.peer_timeout).await;
        while began.elapsed() < self.timeout
            && self.cluster.makes_progress(peer, &self.name) == Some(true)
        {
            sleep(HEALTH_POLL).await;
        }
    }

    /// Resolves once a peer is unreachable, or reports that it makes no progress.
    pub(crate) async fn wait_until_failed(&self, peer: &Peer) {
        let began = Instant::now();
        loop {
            sleep(HEALTH_POLL).await;
            // The report may be out of date, or be about another directory of the store.
            let is_stuck = began.elapsed() >= self.peer_timeout
                && self.cluster.makes_progress(peer, &self.name) == Some(false);
            if is_stuck || !self.cluster.answers_probe(peer).await {
                return;
            }
        }
    }

    /// Returns whether any peer is known to be unreachable.
    pub fn has_unreachable_peer(&self) -> bool {
        let others = self.cluster.peers(None);
        others.iter().any(|peer| !self.cluster.is_reachable(peer))
    }

    /// Returns a view that skips the local directory, for when the local object differs from the one that `holder`
    /// wrote. Returns `None` if `holder` is this node.
    pub(crate) fn without_local(&self, holder: &str) -> Option<Self> {
        (holder != self.node()).then(|| Self {
            skipped_node: Some(self.node()),
            ..self.held_by(holder)
        })
    }

    /// Returns a view that skips `node`'s directory.
    pub(crate) fn excluding_node(&self, node: &str) -> Self {
        Self {
            skipped_node: Some(node.to_owned()),
            ..self.clone()
        }
    }

    /// Returns whether `node` has an object at `url`, or under `key` in any of its directories.
    pub(crate) async fn node_has_object(&self, node: &str, url: &str, key: &str) -> Result<bool> {
        if store_result_to_existence(self.part_of(node).stat(url).await)? {
            return Ok(true);
        }
        if node == self.node() {
            return store_has_key(self.local.as_ref(), key).await;
        }
        self.peer_has_key(node, key).await
    }

    /// Returns whether the peer `node` has an object under `key` in any of its directories.
    pub(crate) async fn peer_has_key(&self, node: &str, key: &str) -> Result<bool> {
        let peers = self.cluster.peers(None);
        let peer = peers.iter().find(|peer| peer.name == node);
        let peer = peer.ok_or_else(|| StoreError::unavailable("the node is not a member"))?;
        let sent = self.send_request(peer.raft_id, Method::HEAD, "stored-keys", key, None);
        store_result_to_existence(sent.await)
    }

    /// Deletes the objects under `key` on all reachable peers. Any that cannot be deleted become orphans there.
    pub async fn remove_key(&self, key: &str) {
        for node in self.cluster.peers(None) {
            let removed = self.send_request(node.raft_id, Method::DELETE, "keys", key, None);
            match removed.await {
                Ok(_) | Err(StoreError::NotFound) => {}
                Err(error) => {
                    tracing::info!(
                        store = self.name,
                        key,
                        peer.name = node.name,
                        %error,
                        "cannot remove an object on a peer; it may remain as an orphan"
                    );
                }
            }
        }
    }

    /// Returns whether the local directory is skipped.
    fn skips_local(&self) -> bool {
        let without = self.skipped_node.as_ref();
        without.is_some_and(|name| *name == self.node())
    }

    /// Sends a request for the object at `url` to one peer after another. `own` is the error from the local directory.
    async fn try_peers(
        &self,
        own: StoreError,
        method: Method,
        url: &str,
        range: Option<&Range<u64>>,
    ) -> Result<Response> {
        let mut failure = match own {
            StoreError::BadLocation => StoreError::NotFound,
            StoreError::NotFound | StoreError::Unavailable(_) | StoreError::Denied(_) => own,
            StoreError::Exists
            | StoreError::Full
            | StoreError::KeptFree
            | StoreError::StagingFull
            | StoreError::Unsupported(_)
            | StoreError::InUse
            | StoreError::Damaged(_) => return Err(own),
        };
        let mut others = self.cluster.peers(self.holder.as_deref());
        others.retain(|node| Some(&node.name) != self.skipped_node.as_ref());
        others.retain(|node| !self.holder_only || Some(&node.name) == self.holder.as_ref());
        for node in others {
            let sent = self.send_request(node.raft_id, method.clone(), "objects", url, range);
            match sent.await {
                Ok(response) => return Ok(response),
                Err(StoreError::NotFound) => {}
                Err(error) => {
                    failure = StoreError::unavailable(format!("node {}: {error}", node.name));
                }
            }
        }
        Err(failure)
    }

    async fn send_request(
        &self,
        node: u64,
        method: Method,
        kind: &str,
        what: &str,
        range: Option<&Range<u64>>,
    ) -> Result<Response> {
        let escaped = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let mut uri = format!("/{kind}/{}/{}", escaped(&self.name), escaped(what));
        if let Some(Range { start, end }) = range {
            uri.push_str(&format!("?{start}-{end}"));
        }
        let request = Request::builder().method(method).uri(uri);
        let request = request
            .body(Body::empty())
            .map_err(|_| StoreError::BadLocation)?;
        let sent = timeout(self.timeout, self.cluster.call(node, request));
        let response = sent.await.unwrap_or_else(|late| Err(late.into()));
        let response = response.map_err(StoreError::unavailable)?;
        match response.status() {
            StatusCode::OK => Ok(response),
            other => Err(peer_status_to_store_error(other)),
        }
    }
}

/// Returns whether any directory of `store` has an object under `key`.
pub(crate) async fn store_has_key(store: &dyn Store, key: &str) -> Result<bool> {
    for url in store.urls(key)? {
        if store_result_to_existence(store.stat(&url).await)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn store_result_to_existence<T>(result: Result<T>) -> Result<bool> {
    match result {
        Ok(_) => Ok(true),
        Err(StoreError::NotFound | StoreError::BadLocation) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Converts a store error into the HTTP status sent to a peer.
pub fn error_to_status(error: &StoreError) -> StatusCode {
    match error {
        StoreError::NotFound | StoreError::BadLocation => StatusCode::NOT_FOUND,
        StoreError::Denied(_) => StatusCode::FORBIDDEN,
        StoreError::InUse => StatusCode::CONFLICT,
        StoreError::Damaged(_) => StatusCode::UNPROCESSABLE_ENTITY,
        StoreError::Unsupported(_) => StatusCode::BAD_REQUEST,
        StoreError::Exists
        | StoreError::Full
        | StoreError::KeptFree
        | StoreError::StagingFull
        | StoreError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn peer_status_to_store_error(status: StatusCode) -> StoreError {
    let text = || format!("the peer responded with {status}");
    match status {
        StatusCode::NOT_FOUND => StoreError::NotFound,
        StatusCode::FORBIDDEN => StoreError::Denied(text()),
        StatusCode::CONFLICT => StoreError::InUse,
        StatusCode::UNPROCESSABLE_ENTITY => StoreError::Damaged(text()),
        _ => StoreError::unavailable(text()),
    }
}

#[async_trait]
impl Store for ClusteredFileStore {
    fn kind(&self) -> &'static str {
        self.local.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.local.capabilities()
    }

    fn problem(&self) -> Option<String> {
        self.local.problem()
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.local.urls(key)
    }

    fn object_name(&self, url: &str) -> Option<String> {
        self.local.object_name(url)
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.local.put(key, size).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        let own = if self.skips_local() {
            StoreError::NotFound
        } else {
            match self.local.get(url, range.clone()).await {
                Ok(data) => return Ok(data),
                Err(error) => error,
            }
        };
        let response = self.try_peers(own, Method::GET, url, Some(&range)).await?;
        let data = response.into_body().into_data_stream();
        let time_limit = self.timeout;
        // The peer declares `Content-Length`, so a truncated body yields an error and needs no check here.
        let pieces = stream::try_unfold(data, move |mut data| async move {
            match timeout(time_limit, data.next()).await {
                Ok(Some(Ok(piece))) => Ok(Some((piece, data))),
                Ok(Some(Err(error))) => Err(StoreError::unavailable(error)),
                Ok(None) => Ok(None),
                Err(late) => Err(StoreError::unavailable(late)),
            }
        });
        Ok(pieces.boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let own = if self.skips_local() {
            StoreError::NotFound
        } else {
            match self.local.stat(url).await {
                Ok(stat) => return Ok(stat),
                Err(error) => error,
            }
        };
        let response = self.try_peers(own, Method::HEAD, url, None).await?;
        let number = |name| glimpse_http::fields::integer(response.headers(), &name);
        Ok(Stat {
            size: number(SIZE_HEADER).ok_or(StoreError::NotFound)?,
            foreign: number(FOREIGN_HEADER) == Some(1),
            disk_bytes: number(DISK_BYTES_HEADER),
            ..Stat::default()
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let own = if self.skips_local() {
            Err(StoreError::NotFound)
        } else {
            self.local.delete(url).await
        };
        if let Err(own) = own {
            self.try_peers(own, Method::DELETE, url, None).await?;
        }
        Ok(())
    }

    /// Lists only this node's directory.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.local.list().await
    }

    /// Removes unfinished files from this node's directory only.
    async fn remove_unfinished(&self) -> Result<u64> {
        self.local.remove_unfinished().await
    }
}

#[cfg(test)]
mod tests {
    use glimpse_store::{
        file::{Config, FileStore},
        testing::SimDisk,
    };

    use super::*;

    /// A peer that reports progress until the given time.
    struct BusyPeer(Instant);

    #[async_trait]
    impl Peers for BusyPeer {
        fn name(&self) -> String {
            String::new()
        }
        fn peers(&self, _: Option<&str>) -> Vec<Peer> {
            Vec::new()
        }
        fn is_reachable(&self, _: &Peer) -> bool {
            true
        }
        fn makes_progress(&self, _: &Peer, _: &str) -> Option<bool> {
            Some(Instant::now() < self.0)
        }
        async fn call(&self, _: u64, _: Request<Body>) -> io::Result<Response> {
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn busy_peer_is_awaited_while_it_makes_progress() {
        let peer = Peer {
            raft_id: 1,
            name: String::new(),
        };
        for (busy, waited) in [(0, 5), (30, 30), (3600, 65)] {
            let began = Instant::now();
            let local = FileStore::with_disk(Config::new("/images"), Arc::new(SimDisk::new()));
            let peers = Arc::new(BusyPeer(began + Duration::from_secs(busy)));
            let store = ClusteredFileStore::new(
                "local",
                Arc::new(local),
                peers,
                None,
                Duration::from_secs(5),
            );
            store.wait_until_stalled(&peer).await;
            assert_eq!(began.elapsed().as_secs(), waited);
        }
    }

    #[test]
    fn store_errors_round_trip_through_status() {
        for told in [
            StoreError::NotFound,
            StoreError::InUse,
            StoreError::Denied(String::new()),
            StoreError::Damaged(String::new()),
            StoreError::unavailable(""),
        ] {
            let heard = peer_status_to_store_error(error_to_status(&told));
            assert_eq!(
                std::mem::discriminant(&heard),
                std::mem::discriminant(&told),
                "{told:?}"
            );
        }
        // A location in another node's directory is reported as not found.
        assert!(matches!(
            peer_status_to_store_error(error_to_status(&StoreError::BadLocation)),
            StoreError::NotFound
        ));
    }
}
