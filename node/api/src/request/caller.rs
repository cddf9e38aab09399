//! Authenticates a request and produces the [`Context`] that handlers and policy rules see. Fails with 401, or with 503
//! if the identity service is unavailable.

use std::sync::Arc;

use glimpse_auth::{AuthError, AuthRequest, Context};
use http::{HeaderValue, Method, StatusCode, header};

use crate::{
    ApiError, ApiResult,
    resource::{Authentication, Resource},
    state::ApiState,
    transfer::chunks::continuation::authenticate_continuation_token,
};

/// Authenticates the caller, or fails with a 401 that names the identity service. Anonymous callers may only use GET
/// and HEAD. The role `image-host` takes effect here, if the route is one for hosts.
pub(crate) async fn authenticate_caller(
    app: &ApiState,
    resource: Option<&Resource<'_>>,
    call: &AuthRequest<'_>,
) -> ApiResult<Arc<Context>> {
    let mut context = identify_caller(app, resource, call).await?;
    if context.has_image_host_role()
        && resource.is_some_and(|resource| resource.is_for_hosts(call.method))
    {
        Arc::make_mut(&mut context).is_image_host = true;
    }
    Ok(context)
}

async fn identify_caller(
    app: &ApiState,
    resource: Option<&Resource<'_>>,
    call: &AuthRequest<'_>,
) -> ApiResult<Arc<Context>> {
    let without_token = resource.and_then(|resource| match resource.route.authentication {
        Authentication::Token => None,
        Authentication::TokenOrContinuation => {
            authenticate_continuation_token(app, resource.id_parameter(), call.headers)
        }
        Authentication::ByHandler => Some(Arc::default()),
    });
    if let Some(context) = without_token {
        return Ok(context);
    }
    let context = app.auth.caller(call, &app.policy).await;
    let context = context.map_err(|cause| auth_error(app, cause))?;
    if context.read_only && !matches!(*call.method, Method::GET | Method::HEAD) {
        return Err(ApiError::forbidden("Anonymous callers may only read."));
    }
    Ok(context)
}

fn auth_error(app: &ApiState, cause: AuthError) -> ApiError {
    let error = match cause {
        AuthError::Unauthorized(_) => ApiError::new(StatusCode::UNAUTHORIZED, "").with_cause(cause),
        AuthError::Unavailable(cause) => return cause.into(),
    };
    // Tell the client where to get a token. The URI comes from the configuration, never from the request.
    let uri = app.config.auth.keystone.www_authenticate_uri();
    match HeaderValue::try_from(format!("Keystone uri=\"{uri}\"").into_bytes()) {
        Ok(value) => error.with_header(header::WWW_AUTHENTICATE, value),
        Err(_) => error,
    }
}
