//! What is asked with `everywhere=true` is about the caches of all nodes: whoever is asked has the others do the same, as
//! the caller, and tells their answers with its own. Those that do not answer keep nobody waiting for long; a header names
//! them. Without it the API is about one node's cache, as clients of the reference expect.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header, request::Parts};
use serde::Serialize;
use tokio::time::timeout;

use crate::{
    api::{error::ApiError, images},
    app::App,
    cluster::{Cluster, Peer, Relayed},
};

/// Names the nodes that did not do what was asked, and says why.
const MISSED: HeaderName = HeaderName::from_static("x-glimpse-missed-nodes");

/// Bytes of one answer at most.
const MOST: usize = 64 << 20;

/// What the other nodes said.
#[derive(Default)]
pub(super) struct Others {
    /// The bodies of those that did what was asked.
    pub(super) answers: Vec<Bytes>,
    missed: Vec<String>,
}

impl Others {
    /// Has all other nodes answer a request of the same caller, if his is about all of them (`everywhere=true`).
    pub(super) async fn ask(app: &App, request: &Parts, method: &Method, path: &str) -> Self {
        let asked = request.uri.query().unwrap_or_default();
        match asked.split('&').any(|pair| pair == "everywhere=true") {
            true => Self::ask_always(app, request, method, path).await,
            false => Self::default(),
        }
    }

    /// The same whatever his is about, unless it came from one of them.
    pub(super) async fn ask_always(
        app: &App,
        request: &Parts,
        method: &Method,
        path: &str,
    ) -> Self {
        let mut others = Self::default();
        let Some(cluster) = &app.cluster else {
            return others;
        };
        if request.extensions.get::<Relayed>().is_some() {
            return others;
        }
        let peers = cluster.others(None);
        let asked = peers.iter().map(|peer| {
            let passed = passed_on(request, method, path);
            ask(cluster, peer, passed)
        });
        for (peer, answer) in peers.iter().zip(join_all(asked).await) {
            match answer {
                Ok(answer) => others.answers.extend(answer),
                Err(error) => {
                    others.miss(&peer.name, &error);
                    tracing::warn!(
                        peer.name = peer.name,
                        path,
                        error,
                        "a node was not reached for the cache API"
                    );
                }
            }
        }
        others
    }

    /// Notes a node that did not do it.
    pub(super) fn miss(&mut self, node: &str, cause: &str) {
        self.missed.push(format!("{node}: {cause}"));
    }

    /// The same for people, as a sentence more; none where all did it.
    pub(super) fn silence(&self) -> String {
        match self.missed.is_empty() {
            true => String::new(),
            false => format!(
                " Who may know it was not reached: {}.",
                self.missed.join("; ")
            ),
        }
    }

    /// 200 with what was found here and there.
    pub(super) fn json(&self, app: &App, found: &impl Serialize) -> Result<Response, ApiError> {
        let text = serde_json::to_vec(found);
        let text = text.map_err(|error| ApiError::unavailable(error.to_string()))?;
        Ok(self.told(images::large(app.memory.room(), text)?))
    }

    /// Says in an answer who was not reached.
    pub(super) fn told(&self, mut response: Response) -> Response {
        if !self.missed.is_empty()
            && let Ok(names) = HeaderValue::from_str(&self.missed.join("; "))
        {
            response.headers_mut().insert(MISSED, names);
        }
        response
    }
}

/// The same request without its body, which says nothing.
fn passed_on(request: &Parts, method: &Method, path: &str) -> Option<Request<Body>> {
    let mut passed = Request::new(Body::empty());
    *passed.method_mut() = method.clone();
    *passed.uri_mut() = path.parse().ok()?;
    *passed.headers_mut() = request.headers.clone();
    passed.headers_mut().remove(header::CONTENT_LENGTH);
    // It may have named the version.
    passed.headers_mut().remove(header::ACCEPT);
    // This node reads the answer itself.
    passed.headers_mut().remove(header::ACCEPT_ENCODING);
    Some(passed)
}

/// `None`: it knows nothing of what was asked for.
async fn ask(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    request: Option<Request<Body>>,
) -> Result<Option<Bytes>, String> {
    if !cluster.answers(peer) {
        return Err("silent".to_owned());
    }
    let request = request.ok_or("there is no such path")?;
    let answer = async {
        let answer = cluster.relay(peer.raft_id, request).await;
        let answer = answer.map_err(|error| error.to_string())?;
        let status = answer.status();
        let body = to_bytes(answer.into_body(), MOST).await;
        let body = body.map_err(|error| error.to_string())?;
        match status {
            _ if status.is_success() => Ok(Some(body)),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(status.to_string()),
        }
    };
    let patience: Duration = cluster.patience();
    let answer = timeout(patience, answer).await;
    answer.unwrap_or_else(|_| Err("too slow".to_owned()))
}
