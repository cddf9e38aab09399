//! How a simulated node reaches the directories of its peers. Each scenario has its own [`Route`], because each one
//! delays and loses calls in its own way.

use std::{io, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_cluster::Peer;
use glimpse_data::{
    peer_server::serve_store,
    stores::{
        clustered::{self, ClusteredFileStore, Peers},
        named::NamedStore,
    },
    testing::named_store,
};
use glimpse_registry::Registry;
use glimpse_store::Store;
use http::Request;
use percent_encoding::percent_decode_str;

/// Carries the calls of one node to its peers.
#[async_trait]
pub(super) trait Route: Send + Sync {
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response>;
}

/// One node's access to the others.
pub(super) struct SimPeers {
    pub(super) registry: Registry,
    pub(super) name: String,
    pub(super) route: Box<dyn Route>,
}

impl SimPeers {
    /// Extends a store from this node's directory to those of all nodes.
    pub(super) fn extend_store(
        self,
        own: NamedStore,
        disk_timeout: Option<Duration>,
        peer_timeout: Duration,
    ) -> NamedStore {
        let all = ClusteredFileStore::new(
            &own.name,
            own.store,
            Arc::new(self),
            disk_timeout,
            peer_timeout,
        );
        let all = Arc::new(all);
        NamedStore {
            store: all.clone(),
            elsewhere: Some(all),
            ..own
        }
    }
}

#[async_trait]
impl Peers for SimPeers {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn peers(&self, first: Option<&str>) -> Vec<Peer> {
        known_peers(&self.registry, first)
    }

    fn is_reachable(&self, _: &Peer) -> bool {
        true
    }

    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        self.route.call(node, request).await
    }
}

/// Answers a peer's request for an object. `directory` returns the answering node's directory of the named store.
pub(super) async fn answer(
    request: Request<Body>,
    directory: impl FnOnce(&str) -> Arc<dyn Store>,
) -> Response {
    let (request, _) = request.into_parts();
    let parts = request.uri.path().split('/');
    let path = Vec::from_iter(parts.map(|part| percent_decode_str(part).decode_utf8_lossy()));
    let store = named_store(&path[2], directory(&path[2]));
    let response = serve_store(&store, &path[1], &path[3], &request).await;
    response.unwrap_or_else(|error| clustered::error_to_status(&error).into_response())
}

/// Returns the other nodes that this node knows, starting with the one named `first`.
pub(super) fn known_peers(registry: &Registry, first: Option<&str>) -> Vec<Peer> {
    let known = registry.read_local().cluster().unwrap_or_default();
    let others = known.live().filter(|node| node.raft_id != registry.node());
    let mut others = Vec::from_iter(others.map(|node| Peer {
        raft_id: node.raft_id,
        name: node.name.clone(),
    }));
    // Add the three founding nodes, which know each other before the registry lists them.
    let is_unknown =
        |id: &u64| *id != registry.node() && known.nodes.iter().all(|node| node.raft_id != *id);
    others.extend((1..=3).filter(is_unknown).map(|raft_id| Peer {
        raft_id,
        name: format!("node-{raft_id}"),
    }));
    others.sort_by_key(|peer| Some(peer.name.as_str()) != first);
    others
}
