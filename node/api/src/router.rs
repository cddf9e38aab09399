//! Passes an authenticated request to the handler of its [`Resource`] and method, after the checks that all resources
//! share.

use std::{pin::pin, sync::Arc};

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_data::stores::projects::ensure_location_trusts;
use glimpse_http::error::ApiError;
use http::{Method, Request, StatusCode};

use crate::{
    ApiResult, cache,
    discovery::info,
    images::{self, actions, deleted, import, locations, members, tags},
    memory, metadefs,
    request::body,
    resource::Resource,
    responses,
    service::Api,
    shares, tasks,
    transfer::{chunks, image_data, resumable},
};

/// Checks an authenticated request's resource, method and body, and passes the request to its handler.
pub(crate) async fn route_request(
    api: &Api,
    context: Arc<Context>,
    resource: Option<Resource<'_>>,
    request: Request<Body>,
) -> ApiResult {
    let method = request.method().clone();
    let unknown = |resource: &Resource<'_>| {
        matches!(resource, Resource::Schema(name) if api.schemas.get(name).is_none())
            || resource.is_disabled(&api.app.config)
    };
    let Some(resource) = resource.filter(|resource| !unknown(resource)) else {
        return Err(unroutable(&method));
    };
    if !resource.supports(&method) {
        // Glance treats an unsupported method on `/v2/info/usage` like an unknown path, not as a 405, so do the same.
        return Err(if resource == Resource::InfoUsage {
            unroutable(&method)
        } else {
            ApiError::method_not_allowed(resource.allow())
        });
    }
    if resource.refuses_body(&method) && body::has_body(&method, request.headers()) {
        return Err(ApiError::bad_request(
            "A body is not expected with this request.",
        ));
    }
    let is_file = matches!(resource, Resource::File(_));
    if is_file && chunks::tickets::is_requested(&api.app, request.headers()) {
        Box::pin(chunks::tickets::ensure_key(&api.app.registry, &api.edges)).await;
    }
    if is_file && chunks::continuation::is_requested(&api.app, request.headers()) {
        Box::pin(chunks::continuation_keys::rotate(
            &api.app.registry,
            &api.edges,
        ))
        .await;
    }
    let reads_data = matches!(
        resource,
        Resource::File(_) | Resource::Manifest(_) | Resource::Chunks(_)
    );
    if api.app.stores.has_multi_tenant()
        && (method != Method::GET || reads_data)
        && let Some(id) = resource.image()
    {
        let headers = request.headers();
        Box::pin(ensure_location_trusts(&api.app, &context, headers, id)).await;
    }
    let limited = shares::Write::of(&api.app, &context, resource, &request);
    let handler = pin!(memory::on_behalf_of(
        Arc::clone(&context),
        dispatch_request(api, context, resource, method, request)
    ));
    match limited {
        Some(write) => Box::pin(api.shares.limit_write(&api.app, write, handler)).await,
        None => handler.await,
    }
}

/// Dispatches a request to its handler. Large handler futures are boxed, because they would otherwise enlarge this
/// future, which is moved several times for every request. Every method that [`Resource::allow`] lists needs a match
/// arm here; without one, the request gets 405 and a test fails.
async fn dispatch_request(
    api: &Api,
    context: Arc<Context>,
    resource: Resource<'_>,
    method: Method,
    request: Request<Body>,
) -> ApiResult {
    type R<'p> = Resource<'p>;
    const GET: Method = Method::GET;
    const HEAD: Method = Method::HEAD;
    const POST: Method = Method::POST;
    const PUT: Method = Method::PUT;
    const PATCH: Method = Method::PATCH;
    const DELETE: Method = Method::DELETE;

    let app = &api.app;
    let caller: &Context = &context;
    let (query, headers) = (request.uri().query(), request.headers());
    match (resource, method) {
        (R::Images, GET) => images::list(api, Arc::clone(&context), query, headers).await,
        (R::Images, POST) => {
            let base = api.base_url(headers);
            Box::pin(images::create(app, caller, request, &base)).await
        }
        (R::Image(id), GET) => images::show(app, caller, id, headers).await,
        (R::Image(id), PATCH) => Box::pin(images::update(api, caller, id, request)).await,
        (R::Image(id), DELETE) => Box::pin(images::delete(app, caller, id, headers)).await,
        (R::File(id), PUT) if resumable::is_requested(headers) => {
            let base = api.base_url(headers);
            Box::pin(resumable::create(app, caller, id, request, &base)).await
        }
        (R::File(id), PUT) => Box::pin(image_data::upload(app, caller, id, request)).await,
        (R::File(id), GET | HEAD) => Box::pin(image_data::download(app, caller, id, request)).await,
        (R::Upload(id, upload), GET | HEAD | PATCH | DELETE) => {
            Box::pin(resumable::handle_request(
                app, &context, id, upload, request,
            ))
            .await
        }
        (R::DeletedImages, GET) => Box::pin(deleted::list(app, caller, query)).await,
        (R::Manifest(id), GET) => Box::pin(chunks::manifest(app, caller, id, query)).await,
        (R::Delta(id), PUT) => Box::pin(chunks::delta(app, &context, id, request)).await,
        (R::Chunks(id), GET) => {
            let (request, _) = request.into_parts();
            Box::pin(chunks::batch(app, &api.edges, caller, id, &request)).await
        }
        (R::BootSet(id), GET) => Box::pin(chunks::boot_sets::show(app, caller, id)).await,
        (R::BootSet(id), POST) => {
            Box::pin(chunks::boot_sets::add(app, &api.edges, caller, id, request)).await
        }
        (R::Hold(id), POST) => Box::pin(chunks::holds::grant(app, &api.edges, caller, id)).await,
        (R::HeldChunks(id), GET) => {
            let (request, _) = request.into_parts();
            Box::pin(chunks::holds::chunks(app, &api.edges, id, &request)).await
        }
        (R::Events, POST) => Box::pin(chunks::events(app, &api.edges, request)).await,
        (R::Stage(id), PUT) => Box::pin(image_data::stage(app, caller, id, request)).await,
        (R::Import(id), POST) => Box::pin(import::start(api, caller, id, request)).await,
        (R::ImageTasks(id), GET) => tasks::list_for_image(app, caller, id).await,
        (R::Locations(id), GET) => locations::list(app, caller, id).await,
        (R::Locations(id), POST) => Box::pin(locations::add(api, caller, id, request)).await,
        (R::Deactivate(id) | R::Reactivate(id), POST) => {
            let active = matches!(resource, R::Reactivate(_));
            Box::pin(actions::set_active(app, caller, id, headers, active)).await
        }
        (R::Restore(id), POST) => Box::pin(actions::restore(app, caller, id)).await,
        (R::Tag(id, tag), PUT) => Box::pin(tags::add(app, caller, id, tag, headers)).await,
        (R::Tag(id, tag), DELETE) => Box::pin(tags::remove(app, caller, id, tag, headers)).await,
        (R::Members(id), GET) => members::list(app, caller, id).await,
        (R::Members(id), POST) => Box::pin(members::create(app, caller, id, request)).await,
        (R::Member(id, member), GET) => members::show(app, caller, id, member).await,
        (R::Member(id, member), PUT) => {
            Box::pin(members::update(app, caller, id, member, request)).await
        }
        (R::Member(id, member), DELETE) => {
            Box::pin(members::delete(app, caller, id, member, headers)).await
        }
        (R::StoreImage(store, id), DELETE) => {
            Box::pin(locations::remove_from_store(
                app, caller, store, id, headers,
            ))
            .await
        }
        (R::Schema(name), GET) => match api.schemas.get(name) {
            Some(document) => Ok(responses::json(document)),
            None => Err(ApiError::not_found("")),
        },
        (R::InfoImport, GET) => Ok(info::import(app)),
        (R::InfoStores, GET) => Ok(info::stores(app)),
        (R::InfoStoresDetail, GET) => info::stores_detail(app, caller),
        (R::InfoUsage, GET) => info::usage(app, caller).await,
        (R::Tasks, GET) => tasks::list(app, caller, query).await,
        (R::Tasks, POST) => {
            let base = api.base_url(headers);
            Box::pin(tasks::create(api, caller, request, &base)).await
        }
        (R::Task(id), GET) => tasks::show(app, caller, id).await,
        (R::TaskCancel(id), POST) => Box::pin(tasks::cancel(app, caller, id)).await,
        (R::Task(_), DELETE) => tasks::delete(app, caller),
        (
            R::Cache
            | R::CacheImage(_)
            | R::CacheNodes(_)
            | R::CachePin(_)
            | R::CacheExplain(_)
            | R::CacheClean
            | R::CachePrune
            | R::CachedImages
            | R::CachedImage(_)
            | R::QueuedImages
            | R::QueuedImage(_),
            _,
        ) => {
            let (request, _) = request.into_parts();
            Box::pin(cache::handle_request(api, caller, resource, &request)).await
        }
        (
            R::Namespaces
            | R::MetadefTypes
            | R::Namespace(_)
            | R::NamespacePart(..)
            | R::NamespaceItem(..),
            method,
        ) => {
            Box::pin(metadefs::handle_request(
                api, caller, resource, method, request,
            ))
            .await
        }
        (resource, _) => Err(ApiError::method_not_allowed(resource.allow())),
    }
}

/// Returns the error for an unknown path: 404, or 501 if no resource supports the method.
fn unroutable(method: &Method) -> ApiError {
    match *method {
        Method::GET
        | Method::HEAD
        | Method::POST
        | Method::PUT
        | Method::DELETE
        | Method::PATCH => ApiError::not_found(""),
        _ => ApiError::new(StatusCode::NOT_IMPLEMENTED, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::ApiState;
    use glimpse_data::testing::{Fixture, user_context};

    #[tokio::test(flavor = "multi_thread")]
    async fn every_method_that_a_resource_lists_has_an_answer_and_no_other_has_one() {
        let rig = Fixture::open();
        let api = Api::from_state(Arc::new(ApiState::new(Arc::clone(&rig.services))));
        for resource in crate::operations::all_resources() {
            for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"] {
                let method = Method::from_bytes(method.as_bytes()).unwrap();
                let listed = resource.supports(&method);
                let request = Request::builder()
                    .method(&method)
                    .uri("/")
                    .body(Body::empty())
                    .unwrap();
                let caller = Arc::new(user_context("p", &["admin", "member", "reader"], true));
                let answer =
                    dispatch_request(&api, caller, resource, method.clone(), request).await;
                // Deleting a task is listed as allowed but always returns 405, with an explanation from
                // `tasks::delete`.
                let task = matches!(resource, Resource::Task(_)) && method == Method::DELETE;
                let none = answer.is_err_and(|error| error.status == 405);
                assert_eq!(none, !listed || task, "{method} {resource:?}");
            }
        }
    }

    #[test]
    fn unknown_methods_on_unknown_paths_are_501() {
        assert_eq!(unroutable(&Method::GET).status, 404);
        assert_eq!(
            unroutable(&Method::from_bytes(b"BREW").unwrap()).status,
            501
        );
    }
}
