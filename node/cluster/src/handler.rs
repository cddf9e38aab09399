//! Serves the HTTP requests of other nodes. The cluster handles snapshots and probes itself, and passes everything else
//! to the node's [`PeerHandler`].

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use glimpse_base::trace::Span;
use glimpse_registry::Registry;
use http::{Request, StatusCode, header};
use http_body::{Frame, SizeHint};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::sync::SetOnce;

use crate::{
    Cluster,
    connection::Io,
    copy_targets,
    health::CopyCounts,
    probes,
    wire::{DrainBacklog, SoleData},
};

/// The callbacks through which the cluster port reaches the rest of the node, to serve peers and `glimpse cluster`.
#[async_trait]
pub trait PeerHandler: Send + Sync {
    /// Returns true if the registry is in an SQL database.
    fn uses_database(&self) -> bool;
    /// Answers a request for image data or a relayed API request from the node with the Raft id `from`.
    async fn handle(&self, from: u64, request: Request<Body>) -> Response;
    /// Finds the images that would be lost without the named node.
    async fn sole_data(&self, node: &str) -> Result<Option<SoleData>, String>;
    /// Counts the image copies that the named node must still move to other nodes before it is drained.
    async fn copies_left(&self, node: &str) -> Result<DrainBacklog, String>;
    /// Starts or stops draining a node.
    async fn set_draining(&self, raft_id: u64, draining: bool) -> glimpse_registry::Result<()>;
    /// Returns the names of the nodes that are being drained.
    fn draining_nodes(&self) -> Vec<String>;
    /// Returns the numbers of images that lack copies.
    fn copy_counts(&self) -> CopyCounts;
}

/// Holds the `PeerHandler` once the node has fully started. It is empty at first, because a founding node must accept
/// Raft connections to form a quorum before it can finish starting.
pub type HandlerSlot = Arc<SetOnce<Arc<dyn PeerHandler>>>;

/// Serves HTTP requests on a connection from the peer `from` until the connection closes.
pub(crate) async fn serve_peer_http(
    stream: impl Io + 'static,
    from: u64,
    cluster: &Arc<Cluster>,
    registry: &Registry,
    served: &HandlerSlot,
) -> io::Result<()> {
    let service = service_fn(async |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        cluster.backlogs.take_header(from, request.headers_mut());
        let mut answer = if !cluster.members.is_accepted(from) {
            tracing::debug!(
                peer.id = from,
                "received a request from a node that is no longer a member"
            );
            // The peer is told why when it reconnects.
            let headers = [(header::CONNECTION, "close")];
            (StatusCode::SERVICE_UNAVAILABLE, headers).into_response()
        } else if request.uri().path() == "/" {
            crate::clocks::with_clock_headers(
                probes::build_health_probe_response(cluster, registry),
                registry,
            )
        } else if request.uri().path() == copy_targets::PATH {
            cluster.serve_copy_target(from, request.uri().query().unwrap_or_default())
        } else if request.uri().path().starts_with("/snapshots/") {
            cluster.receive_snapshot(from, registry, request).await
        } else if let Some(handler) = served.get() {
            handle_request_in_span(handler.as_ref(), from, request).await
        } else {
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        };
        cluster.backlogs.write_header(answer.headers_mut());
        Ok::<_, !>(answer)
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}

/// Passes a request to the handler, within a server span if the peer has sampled it.
async fn handle_request_in_span(
    handler: &dyn PeerHandler,
    from: u64,
    request: Request<Body>,
) -> Response {
    let mut span = Span::peer_server(&request);
    let response = span.scope(handler.handle(from, request)).await;
    span.set_status_code(response.status().as_u16());
    if span.is_sampled() {
        response.map(|body| Body::new(TracedBody { body, span }))
    } else {
        response
    }
}

/// A response body that runs within the request's span and ends it. A chunk is fetched only when the body is polled.
struct TracedBody {
    body: Body,
    span: Span,
}

impl http_body::Body for TracedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, span } = self.get_mut();
        span.context()
            .sync_scope(|| Pin::new(body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
