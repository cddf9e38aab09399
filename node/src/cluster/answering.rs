//! Serves HTTP requests from other nodes: for objects in this node's stores, for manifests and chunks, and for client
//! requests that only this node can handle.
//!
//! | Request | Meaning |
//! | --- | --- |
//! | `GET /objects/{store}/{url}?{from}-{to}` | Returns a byte range of an object. |
//! | `HEAD /objects/{store}/{url}` | Returns an object's metadata. |
//! | `DELETE /objects/{store}/{url}` | Deletes an object. |
//! | `DELETE /keys/{store}/{key}` | Quarantines and deletes whatever was written under a key. |
//! | `GET /manifests/{name}` | Returns the body of a manifest. |
//! | `GET /chunks/{name}/{length}/read/{image}/{offset}` | Returns a chunk, reading it on behalf of the cluster if it is not cached, or names another node that has it (303). |
//! | `GET /chunks/{name}/{length}/insist/{image}/{offset}` | Like `read`, for a peer that followed the 303 and did not get the chunk. |
//! | `GET /chunks/{name}/{length}/held`, `coming` | Returns a chunk if it is cached (`held`) or will be soon (`coming`). |
//! | `GET /holdings` | Returns an approximate inventory of the cached chunks. |
//! | `GET /readings/{image}` | Returns the chunks of an image, which this node reads on behalf of the cluster. |
//! | `/snapshots/{id}` | Receives a snapshot of the registry (see `snapshots`). |
//! | `/v2/…` | Handles a forwarded Image API request. |

use std::{convert::Infallible, io, sync::Arc};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_cache::ManifestName;
use glimpse_registry::Registry;
use glimpse_store::StoreError;
use http::{Method, Request, StatusCode, header, request::Parts};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;

use super::{AppSlot, Cluster, connection::Io};
use crate::{
    api::ImageApi,
    app::{App, NamedStore},
    data::{objects, once},
    serve::Service as _,
    stores::elsewhere::{FOREIGN, SIZE, status},
};

/// Marks a request that another node has forwarded. Such a request is never forwarded again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Relayed;

/// Serves HTTP requests on a connection from the peer `from` until the connection closes.
pub(super) async fn serve(
    stream: impl Io + 'static,
    from: u64,
    cluster: &Arc<Cluster>,
    registry: &Registry,
    served: &AppSlot,
) -> io::Result<()> {
    let service = service_fn(async |request: Request<Incoming>| {
        let request = request.map(Body::new);
        let answer = if cluster.members.get(from).is_none() {
            tracing::debug!(peer.id = from, "a node asks that is no member any more");
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        } else if request.uri().path().starts_with("/snapshots/") {
            cluster.take_snapshot(from, registry, request).await
        } else if let Some((app, api)) = served.get() {
            self::answer(app, api, from, request).await
        } else {
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        };
        Ok::<_, Infallible>(answer)
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}

async fn answer(app: &Arc<App>, api: &ImageApi, from: u64, mut request: Request<Body>) -> Response {
    if request.uri().path().starts_with("/v2/") {
        request.extensions_mut().insert(Relayed);
        return api.answer(request).await;
    }
    let (asked, _nothing) = request.into_parts();
    data(app, from, &asked).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "another node does not get what it asked for");
        status(&error).into_response()
    })
}

async fn data(app: &Arc<App>, from: u64, asked: &Parts) -> Result<Response, StoreError> {
    let mut parts = asked.uri.path().trim_start_matches('/').split('/');
    let mut next = || {
        let part = percent_decode_str(parts.next()?).decode_utf8().ok()?;
        Some(part.into_owned())
    };
    let kind = next().ok_or_else(unknown)?;
    if kind == "chunks" {
        let wanted = once::chunks::Wanted::parse(std::iter::from_fn(next));
        let wanted = wanted.ok_or_else(unknown)?;
        return Ok(once::chunks::answer(app, wanted, from));
    }
    if kind == "holdings" {
        return Ok(Response::new(app.data.holders.own(app).await.into()));
    }
    let name = next().ok_or_else(unknown)?;
    match kind.as_str() {
        "manifests" => return manifest(app, &name).await,
        "readings" => {
            let image = name.parse().map_err(|_| unknown())?;
            return Ok(Response::new(once::readings::answer(app, image)));
        }
        _ => {}
    }
    let named = app.stores.get(&name).ok_or(StoreError::NotFound)?;
    let what = next().ok_or_else(unknown)?;
    if let ("keys", Ok(id)) = (kind.as_str(), what.parse())
        && !app.quarantine(named, id).await?
    {
        return Err(StoreError::InUse);
    }
    answer_for_store(named, &kind, &what, asked).await
}

fn unknown() -> StoreError {
    StoreError::Unsupported("there is no such request between nodes")
}

/// Handles a request to `/{kind}/{store}/{what}` against this node's own part of a store.
pub(crate) async fn answer_for_store(
    named: &NamedStore,
    kind: &str,
    what: &str,
    asked: &Parts,
) -> Result<Response, StoreError> {
    let store = named.own();
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    match (kind, &asked.method) {
        ("objects", &Method::GET) => {
            let range = asked.uri.query().and_then(|query| {
                let (from, to) = query.split_once('-')?;
                Some(from.parse::<u64>().ok()?..to.parse::<u64>().ok()?)
            });
            let range = range.ok_or_else(unknown)?;
            let length = range.end.saturating_sub(range.start);
            headers.insert(header::CONTENT_LENGTH, length.into());
            *response.body_mut() = Body::from_stream(store.get(what, range).await?);
        }
        ("objects", &Method::HEAD) => {
            let stat = store.stat(what).await?;
            headers.insert(SIZE, stat.size.into());
            headers.insert(FOREIGN, u64::from(stat.foreign).into());
        }
        ("objects", &Method::DELETE) => store.delete(what).await?,
        ("keys", &Method::DELETE) => drop(objects::remove_key(named, what).await?),
        _ => return Err(unknown()),
    }
    Ok(response)
}

async fn manifest(app: &App, name: &str) -> Result<Response, StoreError> {
    let name = blake3::Hash::from_hex(name).map_err(|_| StoreError::NotFound)?;
    let name = ManifestName(*name.as_bytes());
    let manifests = Arc::clone(&app.manifests);
    let read = tokio::task::spawn_blocking(move || manifests.get(name)).await;
    match read {
        Ok(Ok(Some(manifest))) => Ok(Response::new(Body::from(manifest.encode().1))),
        Ok(Ok(None) | Err(_)) => Err(StoreError::NotFound),
        Err(error) => Err(StoreError::Unavailable(error.to_string())),
    }
}
