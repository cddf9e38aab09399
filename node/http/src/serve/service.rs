//! The trait for the request handler that a listener serves.

use std::{future::Future, sync::Arc};

use axum::{Router, body::Body, response::Response};
use http::Request;
use tower::Service as _;

/// Handles the requests of a listener.
///
/// The API implements this trait directly. A [`Router`] boxes each request's future several times, and going through
/// one makes a node serve 7% fewer range requests per second.
pub trait Service: Send + Sync + 'static {
    /// Handles one request.
    fn answer(&self, request: Request<Body>) -> impl Future<Output = Response> + Send;
}

impl<S: Service> Service for Arc<S> {
    fn answer(&self, request: Request<Body>) -> impl Future<Output = Response> + Send {
        S::answer(self, request)
    }
}

impl Service for Router {
    async fn answer(&self, request: Request<Body>) -> Response {
        let Ok(response) = self.clone().call(request).await;
        response
    }
}
