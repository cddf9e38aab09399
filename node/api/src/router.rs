//! Passes an authenticated request to the handler of its [`Resource`] and method, after the checks that all resources
//! share.

use std::{pin::pin, sync::Arc};

use axum::body::Body;
use glimpse_auth::{Context, policy::image::check_project};
use glimpse_data::stores::projects::ensure_location_trusts;
use http::{Method, Request, StatusCode};

use crate::{
    ApiError, ApiResult, cache, memory,
    request::body,
    resource::{Effect, Flag, Resource},
    routes::call_handler,
    shares,
    state::ApiState,
    transfer::chunks::{continuation, continuation_keys::rotate_continuation_keys, tickets},
};

/// Checks an authenticated request's resource, method and body, and passes the request to its handler.
pub(crate) async fn route_request(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    resource: Option<&Resource<'_>>,
    request: Request<Body>,
) -> ApiResult {
    let method = request.method();
    let headers = request.headers();

    let resource = resource.ok_or_else(|| unknown_path_error(method))?;
    let schema = resource.schema_name();
    if resource.is_disabled(&app.config)
        || schema.is_some_and(|name| app.schemas.get(name).is_none())
    {
        return Err(unknown_path_error(method));
    }
    let rules = match resource.method_rules(method) {
        Some(rules) => rules,
        None if resource.has_flag(Flag::HidesMethods) => return Err(unknown_path_error(method)),
        None => return Err(ApiError::method_not_allowed(resource.route.allow)),
    };
    if resource.refuses_body(rules) && body::request_has_body(method, headers) {
        return Err(ApiError::bad_request(
            "A body is not expected with this request.",
        ));
    }

    if resource.has_flag(Flag::ImageFile) && tickets::is_ticket_requested(app, headers) {
        Box::pin(tickets::ensure_ticket_signing_key(app)).await;
    }
    if resource.has_flag(Flag::ImageFile) && continuation::is_continuation_requested(app, headers) {
        Box::pin(rotate_continuation_keys(app)).await;
    }
    if app.stores.has_multi_tenant()
        && (method != Method::GET || resource.has_flag(Flag::NeedsTrust))
        && let Some(id) = resource.image_id()
    {
        Box::pin(ensure_location_trusts(app, context, headers, id)).await;
    }

    if resource.has_flag(Flag::LegacyCacheApi) {
        check_project(&app.policy, cache::legacy::RULE, context)?;
    }
    let write = shares::Write::from_request(app, context, resource, rules, &request);
    let (head, body) = request.into_parts();
    let relayed = (rules.effect == Some(Effect::CacheChange)).then(|| Box::new(head.clone()));
    let handler = pin!(memory::with_memory_charged_to_caller(
        Arc::clone(context),
        call_handler(app, context, resource, Request::from_parts(head, body))
    ));

    let result = match write {
        Some(write) => {
            Box::pin(
                app.shares
                    .run_write_within_project_limits(app, write, handler),
            )
            .await
        }
        None => handler.await,
    };
    match relayed {
        Some(head) => Box::pin(cache::relay_cache_change(app, resource, &head, result)).await,
        None => result,
    }
}

/// Returns the error for an unknown path: 404, or 501 if no resource supports the method.
fn unknown_path_error(method: &Method) -> ApiError {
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
    use glimpse_data::testing::{Fixture, user_context};

    #[tokio::test(flavor = "multi_thread")]
    async fn only_listed_methods_have_handlers() {
        let rig = Fixture::open();
        let app = Arc::new(ApiState::new(Arc::clone(&rig.services)));
        for template in crate::routes::PATHS {
            let path = template.replace("{id}", "11111111-2222-3333-4444-555555555555");
            let resource = Resource::from_path(&path).unwrap();
            for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"] {
                let method = Method::from_bytes(method.as_bytes()).unwrap();
                let listed = resource.method_rules(&method).is_some();
                let request = Request::builder()
                    .method(&method)
                    .uri("/")
                    .body(Body::empty())
                    .unwrap();
                let caller = Arc::new(user_context("p", &["admin", "member", "reader"], true));
                let answer = call_handler(&app, &caller, &resource, request).await;
                // Deleting a task is listed as allowed but always returns 405, with an explanation from
                // `tasks::reject_task_deletion`.
                let task = *template == "tasks/{id}" && method == Method::DELETE;
                let none = answer.is_err_and(|error| error.status == 405);
                assert_eq!(none, !listed || task, "{method} {template}");
            }
        }
    }

    #[test]
    fn unknown_methods_on_unknown_paths_are_501() {
        assert_eq!(unknown_path_error(&Method::GET).status, 404);
        assert_eq!(
            unknown_path_error(&Method::from_bytes(b"BREW").unwrap()).status,
            501
        );
    }
}
