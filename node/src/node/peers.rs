//! Connects the cluster's peer port to the API, the data path and the workers.

use std::sync::Arc;

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use glimpse_api::ImageApi;
use glimpse_cluster::{
    handler::PeerHandler,
    health::CopyCounts,
    wire::{DrainBacklog, Relayed, SoleData},
};
use glimpse_data::{
    copies::roster,
    peers::{peer_server, sole_data},
};
use glimpse_workers::replicator::{count_images_lacking_copies, draining};
use http::Request;

use crate::app::App;

/// Handles the requests that other nodes send to this node's peer port.
pub(super) struct NodePeerHandler {
    pub(super) app: Arc<App>,
    pub(super) api: Arc<ImageApi>,
}

#[async_trait]
impl PeerHandler for NodePeerHandler {
    fn uses_database(&self) -> bool {
        self.app.config.registry.is_database()
    }

    async fn handle(&self, from: u64, mut request: Request<Body>) -> Response {
        if request.uri().path().starts_with("/v2/") {
            request.extensions_mut().insert(Relayed);
            return self.api.answer_forwarded(request).await;
        }
        peer_server::handle_request(&self.app, from, request).await
    }

    async fn sole_data(&self, node: &str) -> Result<Option<SoleData>, String> {
        sole_data::find(&self.app, node).await
    }

    async fn copies_left(&self, node: &str) -> Result<DrainBacklog, String> {
        draining::remaining_data(&self.app, node).await
    }

    async fn set_draining(&self, raft_id: u64, draining: bool) -> glimpse_registry::Result<()> {
        roster::set_draining(&self.app.registry, raft_id, draining).await
    }

    fn draining_nodes(&self) -> Vec<String> {
        roster::draining_nodes(&self.app.registry.read_local()).unwrap_or_default()
    }

    fn copy_counts(&self) -> CopyCounts {
        count_images_lacking_copies(&self.app)
    }
}
