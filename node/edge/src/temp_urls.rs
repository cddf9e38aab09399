//! Serves temporary URLs. Their clients have no token, so the edge downloads with the login of `[api.temp_urls]`, which
//! the upstream authorizes like any other client.

use std::{net::IpAddr, time::Duration};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_base::ImageId;
use glimpse_http::error::HttpError;
use http::{StatusCode, request::Parts};

use crate::{
    Edge,
    account::{AccountError, Session},
    authorization::fetch_upstream_image_record,
    download,
    error::EdgeError,
    proxy,
};

/// An upstream that allows anonymous clients answers an expired token with 403 or 404. Such a denial causes a new login
/// only if the last one is this old, so that the URL of a deleted image cannot keep the edge logging in.
const MIN_RELOGIN_AGE: Duration = Duration::from_secs(60);

/// Serves a request that [`glimpse_auth::temp_urls::verify_and_rewrite_temp_url`] has verified and rewritten.
pub(crate) async fn serve_temp_url(
    edge: &Edge,
    id: ImageId,
    head: &Parts,
    client: IpAddr,
) -> Result<Download, HttpError> {
    match download_with_relogin(edge, id, head, client).await {
        Ok(download) => Ok(download),
        Err(AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::NO_CONTENT))) => {
            Ok(Download::Local(StatusCode::NO_CONTENT.into_response()))
        }
        Err(
            AccountError::Login
            | AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED)),
        ) => {
            let message = "This edge cannot log in with api.temp_urls.credentials.";
            Err(HttpError::unavailable(message))
        }
        Err(AccountError::Edge(failure)) => Err(failure.into()),
    }
}

/// A response, either from the edge itself or passed on from the upstream.
pub(crate) enum Download {
    Local(Response),
    Proxied(Response),
}

/// Starts a download. Tries once more after a denial, which may be outdated or due to an expired token.
async fn download_with_relogin(
    edge: &Edge,
    id: ImageId,
    head: &Parts,
    client: IpAddr,
) -> Result<Download, AccountError> {
    let account = &edge.temp_url_account;
    let mut session = account.get_or_renew_session(client, None).await?;
    let denial = match start_temp_url_download(edge, id, head, &session).await {
        Err(failure) if failure.is_denial() && !edge.upstream.is_offline() => failure,
        result => return Ok(result?),
    };
    if denial == EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED)
        || session.logged_in.elapsed() >= MIN_RELOGIN_AGE
    {
        session = account.get_or_renew_session(client, Some(&session)).await?;
    }
    edge.authorizations
        .clear_denial(id, &session.caller.for_temp_url());
    Ok(start_temp_url_download(edge, id, head, &session).await?)
}

async fn start_temp_url_download(
    edge: &Edge,
    id: ImageId,
    head: &Parts,
    session: &Session,
) -> Result<Download, EdgeError> {
    let caller = session.caller.for_temp_url();
    let served = match edge.authorizer.authorize(&caller, id).await {
        Ok(granted) => {
            download::serve_image_data(&edge.plane, &edge.authorizer, &caller, granted, head).await
        }
        Err(failure) => Err(failure),
    };
    match served {
        Err(EdgeError::Uncacheable(_)) => {}
        Err(EdgeError::TooManyNewCallers) => return Err(EdgeError::Busy),
        result => return result.map(Download::Local),
    }
    // The edge remembers that an image is uncacheable, and is not told when such an image changes.
    caller.reject_temp_url_if_deactivated(
        &fetch_upstream_image_record(&edge.plane, &caller, id).await?,
    )?;
    let mut head = head.clone();
    head.headers.extend(caller.headers());
    let response = proxy::proxy_request(edge, &head, Body::empty(), None).await?;
    let failure = EdgeError::UpstreamStatus(response.status());
    if failure.is_denial() {
        return Err(failure);
    }
    Ok(Download::Proxied(response))
}
