//! Proxies the requests that the edge does not answer itself to the upstream, and relays the responses (RFC 9110 7.6).

pub(crate) mod fields;
pub(crate) mod links;
mod outgoing;

use std::pin::pin;

use axum::{body::Body, response::Response};
use glimpse_http::serve::{Client, waiting::wait_for_upstream};
use http::{Method, Request, StatusCode, header, request::Parts};
use http_body::Body as _;
use hyper::ext::on_informational;
use tokio::sync::mpsc;

use self::{links::Links, outgoing::OutgoingBody};
use crate::{
    data::{EdgePlane, Tee},
    documents::Documents,
    error::EdgeError,
    upstream::{PoolKind, UploadProgress, UpstreamBody},
};

/// Maximum number of the upstream's interim (1xx) responses that wait to be forwarded to the client.
const MAX_QUEUED_INTERIMS: usize = 4;

/// Proxies a request whose hop-by-hop headers have already been removed. The body is also copied to `tee`, if given.
pub(crate) async fn proxy_request(
    plane: &EdgePlane,
    head: &Parts,
    body: Body,
    tee: Option<&Tee>,
) -> Result<Response, EdgeError> {
    let client = head.extensions.get::<Client>();
    let expects = head.headers.get(header::EXPECT);
    let expects = expects.is_some_and(|what| what.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    let length = body.size_hint().exact();
    let progress = UploadProgress::default();
    let outgoing = (!body.is_end_stream())
        .then(|| OutgoingBody::new(body, expects, tee, progress.clone(), &plane.config.limits));
    let is_document = head.method == Method::GET && Documents::is_cacheable(head.uri.path());
    // A client of HTTP/1.0 notices a cut download only by its length, which a node leaves out for HTTP/1.1 if the image
    // has no hash.
    let needs_length = head.version == http::Version::HTTP_10
        && head.method == Method::GET
        && head.uri.path().ends_with("/file");

    let (sender, mut interims) = mpsc::channel(MAX_QUEUED_INTERIMS);
    let make = || {
        let body = outgoing.as_ref().map(OutgoingBody::body);
        let mut request = Request::new(body.unwrap_or_default());
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = fields::upstream_headers(&head.headers, length, client);
        if needs_length {
            *request.version_mut() = http::Version::HTTP_10;
        }
        if is_document {
            request.headers_mut().remove(header::ACCEPT_ENCODING);
        }
        if outgoing.is_some() {
            let sender = sender.clone();
            on_informational(&mut request, move |interim| {
                drop(sender.try_send((interim.status(), interim.headers().clone())));
            });
        }
        request
    };

    let mut sending = pin!(
        plane
            .upstream
            .send_with_failover(make, PoolKind::Proxied(&progress))
    );
    let mut waiting = pin!(wait_for_upstream());
    let response = loop {
        tokio::select! {
            biased;
            Some((status, mut headers)) = interims.recv() => {
                if status == StatusCode::CONTINUE {
                    outgoing.iter().for_each(OutgoingBody::allow_forwarding);
                } else if let Some(client) = client && head.version == http::Version::HTTP_11 {
                    fields::remove_hop_by_hop(&mut headers);
                    Links::new(plane, &head.headers).rewrite_location_headers(&mut headers);
                    client.send_interim(fields::encode_interim_response(status, &headers)).await;
                }
            }
            response = &mut sending => break response?,
            never = &mut waiting => match never {},
        }
    };

    let unsent = outgoing.as_ref().and_then(OutgoingBody::on_final_response);
    let response = response.map(|body| body.with_guard(unsent));
    relay_response(plane, head, response, is_document).await
}

/// Converts the upstream's response into this edge's response, rewriting its headers and links.
async fn relay_response(
    plane: &EdgePlane,
    request: &Parts,
    response: http::Response<UpstreamBody>,
    is_document: bool,
) -> Result<Response, EdgeError> {
    let (mut head, body) = response.into_parts();
    if head.status.is_informational() {
        return Err(EdgeError::InvalidResponse("it switches protocols"));
    }
    head.version = http::Version::HTTP_11;
    fields::remove_hop_by_hop(&mut head.headers);
    head.headers.append(header::VIA, plane.upstream.via.clone());
    let links = Links::new(plane, &request.headers);
    if head.status.is_redirection() && head.status != StatusCode::MULTIPLE_CHOICES {
        links.rewrite_redirect(&mut head.headers, &body.endpoint)?;
    } else {
        links.rewrite_location_headers(&mut head.headers);
    }
    // A 300 on any path carries the version list, whose links need rewriting. The upstream sends it for unknown
    // versions.
    let lists_versions =
        head.status == StatusCode::MULTIPLE_CHOICES && request.method != Method::HEAD;
    if !(lists_versions || (is_document && head.status == StatusCode::OK)) {
        return Ok(Response::from_parts(head, Body::new(body)));
    }
    let document = body.read_all(plane.config.limits.json_body).await?;
    if is_document && head.status == StatusCode::OK {
        plane.documents.insert(request.uri.path(), &document);
    }
    let document = links.rewrite_version_list_links(document);
    head.headers
        .insert(header::CONTENT_LENGTH, document.len().into());
    Ok(Response::from_parts(head, document.into()))
}
