//! Connects the cluster's peer port to the API, the data path and the workers.

use std::sync::Arc;

use axum::{body::Body, response::Response};
use futures_util::{TryFutureExt as _, future::BoxFuture};
use glimpse_cluster::{
    handler::PeerHandler,
    health::CopyCounts,
    wire::{DrainBacklog, Relayed, SoleData},
};
use glimpse_data::{
    copies::{roster, sole_data},
    peer_server,
};
use glimpse_workers::replicator::{count_images_lacking_copies, draining};
use http::Request;

use crate::app::App;

/// Handles the requests that other nodes send to this node's peer port.
pub(super) struct NodePeerHandler {
    pub(super) app: Arc<App>,
}

impl NodePeerHandler {
    fn answer(&self, from: u64, mut request: Request<Body>) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            if request.uri().path().starts_with("/v2/") {
                request.extensions_mut().insert(Relayed);
                return self.app.state.answer_forwarded(request).await;
            }
            peer_server::handle_request(&self.app, from, request).await
        })
    }

    fn find_sole_data<'a>(
        &'a self,
        node: &'a str,
    ) -> BoxFuture<'a, Result<Option<SoleData>, String>> {
        Box::pin(sole_data::find(&self.app, node))
    }

    fn count_copies_left<'a>(
        &'a self,
        node: &'a str,
    ) -> BoxFuture<'a, Result<DrainBacklog, String>> {
        Box::pin(draining::remaining_data(&self.app, node).map_err(|error| error.to_string()))
    }
}

// Futures that hold the `App` are boxed outside these methods, to keep the build quick (CONTRIBUTING.md, "Build profiles").
impl PeerHandler for NodePeerHandler {
    fn uses_database(&self) -> bool {
        self.app.config.registry.is_database()
    }

    fn handle<'a: 'f, 'f>(&'a self, from: u64, request: Request<Body>) -> BoxFuture<'f, Response> {
        self.answer(from, request)
    }

    fn sole_data<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        node: &'b str,
    ) -> BoxFuture<'f, Result<Option<SoleData>, String>> {
        self.find_sole_data(node)
    }

    fn copies_left<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        node: &'b str,
    ) -> BoxFuture<'f, Result<DrainBacklog, String>> {
        self.count_copies_left(node)
    }

    fn set_draining<'a: 'f, 'f>(
        &'a self,
        raft_id: u64,
        draining: bool,
    ) -> BoxFuture<'f, glimpse_registry::Result<()>> {
        Box::pin(roster::set_draining(&self.app.registry, raft_id, draining))
    }

    fn draining_nodes(&self) -> Vec<String> {
        roster::draining_nodes(&self.app.registry.read_local()).unwrap_or_default()
    }

    fn copy_counts(&self) -> CopyCounts {
        count_images_lacking_copies(&self.app)
    }
}
