//! Answers the requests of other nodes for chunks, manifests, reports and the objects in this node's stores, and to
//! store copies.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::future::BoxFuture;
use glimpse_base::ImageId;
use glimpse_cache::ManifestName;
use glimpse_http::admin::json;
use glimpse_registry::View;
use glimpse_store::StoreError;
use http::{Method, Request, StatusCode, header, request::Parts};
use percent_encoding::percent_decode_str;

use crate::{
    copies::{protocol::CopyRequest, writer},
    manifests::digest_stream::chunk_digest_response_body,
    peers::{chunk_request::ChunkRequest, chunk_server, reports},
    plane::DataPlane,
    stores::{
        clustered::{
            DISK_BYTES_HEADER, FOREIGN_HEADER, SIZE_HEADER, error_to_status, store_has_key,
        },
        named::NamedStore,
        objects,
    },
    usage::exchange,
};

async fn route_peer_request(
    plane: &Arc<DataPlane>,
    from: u64,
    request: &Parts,
) -> Result<Response, StoreError> {
    let mut parts = request.uri.path().trim_start_matches('/').split('/');
    let mut next = || {
        let part = percent_decode_str(parts.next()?).decode_utf8().ok()?;
        Some(part.into_owned())
    };

    let kind = next().ok_or_else(unsupported_request_error)?;
    if kind == "shared-chunks" {
        let wanted = ChunkRequest::parse(std::iter::from_fn(next));
        let wanted = wanted.ok_or_else(unsupported_request_error)?;
        return Ok(chunk_server::serve_chunk_request(
            plane,
            wanted,
            &request.headers,
            from,
        ));
    }
    if kind == "holdings" {
        let inventories = &plane.data.sharing.inventories;
        let filter = inventories.local_bloom_filter(plane).await;
        return Ok(Response::new(filter.into()));
    }
    if kind == "edge-reports" {
        return Ok(json(StatusCode::OK, &plane.data.edges.list()));
    }
    if kind == "import-report" {
        let report = reports::local_import_progress_report(&plane.data.workers.imports);
        return Ok(json(StatusCode::OK, &report));
    }

    let name = next().ok_or_else(unsupported_request_error)?;
    match kind.as_str() {
        "image-reports" => {
            let image = name.parse().map_err(|_| unsupported_request_error())?;
            let report = reports::local_image_cache_report(plane, image).await;
            return Ok(json(StatusCode::OK, &report));
        }
        "usage" => {
            let report = exchange::build_usage_reply_for_peer(plane, &name).await;
            return Ok(json(StatusCode::OK, &report));
        }
        "manifests" => return serve_manifest(plane, &name).await,
        "readings" => {
            let image = name.parse().map_err(|_| unsupported_request_error())?;
            return Ok(Response::new(chunk_digest_response_body(plane, image)));
        }
        _ => {}
    }

    let named = plane.stores.get(&name).ok_or(StoreError::NotFound)?;
    let what = next().ok_or_else(unsupported_request_error)?;
    if let ("keys", Ok(id)) = (kind.as_str(), what.parse())
        && (is_object_key_in_use(plane, named, id, from).await?
            || !plane.quarantine(named, id).await?)
    {
        return Err(StoreError::InUse);
    }
    serve_store(named, &kind, &what, request).await
}

/// Returns true if the object under an image's key may belong to the image, or to an upload or import that is still
/// running. A request to remove what a failed one left may arrive after the next one has begun. The node `from` may
/// remove the objects of its own import.
async fn is_object_key_in_use(
    plane: &DataPlane,
    named: &NamedStore,
    id: ImageId,
    from: u64,
) -> Result<bool, StoreError> {
    let check = |view: View| {
        let Some(image) = view.image(id)? else {
            return Ok(false);
        };
        let task = image.import.as_ref().and_then(|import| import.task);
        let task = task.map(|task| view.task(task)).transpose()?.flatten();
        Ok(image.is_in(&named.name)
            || image
                .upload
                .as_ref()
                .is_some_and(|upload| !upload.is_revoked())
            || task.is_some_and(|task| task.run.node != from))
    };
    let view = plane.registry.read().await;
    view.and_then(check).map_err(StoreError::unavailable)
}

fn unsupported_request_error() -> StoreError {
    StoreError::Unsupported("the peer does not support this request")
}

/// Handles a peer's request to read, stat or delete an object in this node's directory of a store. The request's path
/// is `/{kind}/{store}/{what}`, where `what` is a URL or a key.
pub async fn serve_store(
    named: &NamedStore,
    kind: &str,
    what: &str,
    request: &Parts,
) -> Result<Response, StoreError> {
    let store = named.own();
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    match (kind, &request.method) {
        ("objects", &Method::GET) => {
            let range = request.uri.query().and_then(|query| {
                let (from, to) = query.split_once('-')?;
                Some(from.parse::<u64>().ok()?..to.parse::<u64>().ok()?)
            });
            let range = range.ok_or_else(unsupported_request_error)?;
            let length = range.end.saturating_sub(range.start);
            headers.insert(header::CONTENT_LENGTH, length.into());
            *response.body_mut() = Body::from_stream(store.get(what, range).await?);
        }
        ("objects", &Method::HEAD) => {
            let stat = store.stat(what).await?;
            headers.insert(SIZE_HEADER, stat.size.into());
            headers.insert(FOREIGN_HEADER, u64::from(stat.foreign).into());
            if let Some(bytes) = stat.disk_bytes {
                headers.insert(DISK_BYTES_HEADER, bytes.into());
            }
        }
        ("objects", &Method::DELETE) => store.delete(what).await?,
        // This cannot be a `HEAD` of "keys", because a request there may quarantine the object, whatever its method.
        ("stored-keys", &Method::HEAD) => {
            let is_stored = store_has_key(store.as_ref(), what).await?;
            is_stored.then_some(()).ok_or(StoreError::NotFound)?;
        }
        ("keys", &Method::DELETE) => drop(objects::remove_key(named, what).await?),
        _ => return Err(unsupported_request_error()),
    }
    Ok(response)
}

async fn serve_manifest(plane: &DataPlane, name: &str) -> Result<Response, StoreError> {
    let name = blake3::Hash::from_hex(name).map_err(|_| StoreError::NotFound)?;
    let name = ManifestName(*name.as_bytes());
    let manifests = Arc::clone(&plane.manifests);
    let read = glimpse_base::concurrency::spawn_blocking(move || manifests.get(name)).await;
    match read {
        Ok(Ok(Some(manifest))) => Ok(Response::new(Body::from(manifest.encode().1))),
        Ok(Ok(None) | Err(_)) => Err(StoreError::NotFound),
        Err(error) => Err(StoreError::unavailable(error)),
    }
}

/// Answers a request from the node with the Raft id `from`.
pub async fn handle_request(plane: &Arc<DataPlane>, from: u64, request: Request<Body>) -> Response {
    handle_request_boxed(plane, from, request).await
}

/// Implements [`handle_request`]. The future is boxed so that only this crate compiles it.
fn handle_request_boxed(
    plane: &Arc<DataPlane>,
    from: u64,
    request: Request<Body>,
) -> BoxFuture<'_, Response> {
    Box::pin(async move {
        let (request, body) = request.into_parts();
        if let Some(copy) = CopyRequest::parse(&request) {
            return writer::handle_peer_copy_request(plane, copy, &request.headers, body).await;
        }
        route_peer_request(plane, from, &request)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot serve a peer's request");
                error_to_status(&error).into_response()
            })
    })
}
