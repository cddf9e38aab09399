//! Checks with the upstream whether a client may download an image, by starting a download with the client's own token.
//! Reading the image record would not prove that, because the upstream applies further checks to downloads.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_client::header_text;
use glimpse_protocol::{
    access::Access,
    tickets::{HEADER as TICKET, HIDES_PROPERTIES, PROJECT},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::{Instant, timeout};

use super::{Authorization, Authorizer, offline_record};
use crate::{
    caller::{Caller, Project},
    data::{self, DownloadHeaders, EdgePlane, FetchMethod, Image, VerifiedBy},
    error::EdgeError,
    grants::{Grant, GrantTable},
    headers::OFFLINE,
};

/// Maximum length in bytes of an invalidation token (`Glimpse-Ticket`).
const MAX_TICKET_BYTES: usize = 128;

/// Maximum length in bytes of a project id. A longer one counts as unknown.
const MAX_PROJECT_BYTES: usize = 255;

/// How long an authorization waits for the site's Keystone to name the client's project and roles.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the upstream whether `caller` may download the image, and caches the answer. `changes` is the image's change
/// counter from before the request. If the image has changed since, the authorization is returned but not cached.
pub(super) async fn fetch_and_cache_authorization(
    authorizer: Arc<Authorizer>,
    caller: Arc<Caller>,
    id: ImageId,
    changes: u64,
) -> Result<Authorization, EdgeError> {
    let plane = &authorizer.plane;
    plane.metrics.edge_right_questions.inc();
    let result = request_download_authorization(&authorizer, &caller, id).await;
    let mut table = plane.authorizations.table.lock();
    match result {
        Ok((authorization, grant)) => {
            if authorizer.offline.is_some() && grant.roles.is_none() {
                glimpse_base::concurrency::spawn(add_roles_to_grant(
                    Arc::clone(&authorizer),
                    Arc::clone(&caller),
                    id,
                ));
            }
            if table.image_change_count(id) == changes
                && table.put(id, caller.key, grant, authorization.ticket.clone())
            {
                plane.authorizations.tickets_changed.notify_one();
                plane.authorizations.revoked.notify_one();
            }
            Ok(authorization)
        }
        Err(failure) => {
            let was_authorized = table.grant(id, &caller.key).is_some();
            // Besides denials, remember that an image cannot be cached. That never changes, and finding it out again
            // could mean starting another download.
            if failure.is_permanent() && table.record_denial(id, caller.key, failure.clone()) {
                plane.authorizations.revoked.notify_one();
            } else if failure == EdgeError::UpstreamStatus(StatusCode::NO_CONTENT) {
                table.invalidate_caller(id, &caller.key);
            }
            if failure == EdgeError::UpstreamStatus(StatusCode::NOT_FOUND) {
                note_missing_image(plane, &table, id, was_authorized);
            }
            Err(failure)
        }
    }
}

/// Marks an image as gone after a 404. That proves nothing if the caller could never see the image, or if the upstream
/// has just authorized another caller.
fn note_missing_image(plane: &EdgePlane, table: &GrantTable, id: ImageId, was_authorized: bool) {
    let ttl = plane.config.edge.authorization_ttl;
    let latest = table.latest_image_grant(id);
    if let Some(image) = plane.images.get_by_id(id)
        && (was_authorized || image.description().is_visible_to_all)
        && latest.is_none_or(|grant| !grant.is_valid(ttl))
    {
        image.mark_gone();
    }
}

async fn request_download_authorization(
    authorizer: &Authorizer,
    caller: &Arc<Caller>,
    id: ImageId,
) -> Result<(Authorization, Grant), EdgeError> {
    let plane = &authorizer.plane;
    let began = Instant::now();
    // Reuse the image record of the client's previous authorization only if offline authorization is off. With it on,
    // other clients are authorized from that record, so it must be refetched every time. A temporary URL needs the
    // current status from it.
    let table = &plane.authorizations.table;
    let previous = table.lock().grant(id, &caller.key).cloned();
    let known_project = previous.as_ref().and_then(|grant| grant.project.clone());
    let known_roles = previous.as_ref().and_then(|grant| grant.roles.clone());
    let known_ticket = table.lock().invalidation_token(id);
    let previous = previous
        .filter(|grant| !grant.invalidated && authorizer.offline.is_none() && !caller.is_temp_url)
        .and_then(|grant| Some((plane.images.get(id, &grant.tag)?, grant)));

    let (download, mut record, image) = match previous {
        Some((image, grant)) => {
            match probe_download(plane, caller, id, image.fetch_method()).await? {
                download if hash_validator_headers(&download.headers) == grant.fingerprint => {
                    (download, grant.record, Some(image))
                }
                download => (
                    download,
                    fetch_upstream_image_record(plane, caller, id).await?,
                    None,
                ),
            }
        }
        None if plane.images.fetch_method(id) == Some(FetchMethod::Chunks) => {
            let (download, record) = tokio::join!(
                probe_download(plane, caller, id, FetchMethod::Chunks),
                fetch_upstream_image_record(plane, caller, id)
            );
            (download?, record?, None)
        }
        None => {
            // Fetch the record first, because Glance fails on a range request for an image that has no size.
            let record = fetch_upstream_image_record(plane, caller, id).await?;
            if serde_json::from_slice::<serde_json::Value>(&record)
                .is_ok_and(|record| record["size"].is_null())
            {
                return Err(EdgeError::UpstreamStatus(StatusCode::NO_CONTENT));
            }
            let download = probe_download(plane, caller, id, FetchMethod::Ranges).await?;
            (download, record, None)
        }
    };

    let ticket = header_text(&download.headers, TICKET.as_str())
        .filter(|ticket| ticket.len() <= MAX_TICKET_BYTES);
    // Other clients are authorized from the record while the invalidation token is current, so it must not be older.
    if authorizer.offline.is_some() && ticket != known_ticket.as_deref() {
        record = fetch_upstream_image_record(plane, caller, id).await?;
    }
    caller.reject_temp_url_if_deactivated(&record)?;

    let mut image = match image {
        Some(image) => image,
        None => data::get_or_add_image(plane, caller, id, &record, &download).await?,
    };
    // An image that Glance has stored may get its manifest after this edge has first seen it.
    if ticket.is_some() && image.verification_and_etag().is_none() {
        Box::pin(data::adopt_upstream_manifest(
            plane, caller, &image, &download,
        ))
        .await?;
        image = plane.images.get(id, &image.tag).unwrap_or(image);
    }
    update_fetch_method(plane, &image, &download);
    image.update_description(&record);

    // If the upstream is another edge, its authorization has already aged by `Age` seconds.
    let age = header_text(&download.headers, "age").and_then(|age| age.parse().ok());
    let age = Duration::from_secs(age.unwrap_or(0));
    let requested_at = if age < plane.max_authorization_age() {
        began.checked_sub(age)
    } else {
        None
    };
    let requested_at = requested_at.ok_or(EdgeError::Offline)?;

    // Prefer the project that the upstream names. It changes if the upstream treats an expired token as anonymous.
    let named = header_text(&download.headers, PROJECT.as_str()).map(Project::from);
    let context = match known_roles {
        Some(_) => None,
        None => look_up_caller_in_keystone(authorizer, caller, id).await,
    };
    let project = named.or(known_project).or_else(|| match &context {
        Some(context) => Some(context.project_id.as_deref().unwrap_or_default().into()),
        // The edge keeps this header only with `trusted-headers`.
        None => header_text(&caller.headers(), "x-project-id").map(Project::from),
    });
    let project = project.filter(|project| project.len() <= MAX_PROJECT_BYTES);
    if let Some(project) = &project {
        image.project.get_or_init(|| Arc::clone(project));
    }

    plane.authorizations.keep_subscriber_key(&download.headers);

    let hides_properties = download
        .headers
        .get(HIDES_PROPERTIES)
        .map(|value| value != "?0");
    let is_admin = Access::from_headers(&download.headers).is_admin && !caller.is_temp_url;
    let grant = Grant {
        requested_at,
        tag: image.tag,
        fingerprint: hash_validator_headers(&download.headers),
        record,
        project: project.clone(),
        roles: known_roles.or_else(|| context.as_deref().map(offline_record::effective_roles)),
        hides_properties,
        is_admin,
        caller: Some(Arc::clone(caller)),
        is_host_token: caller.is_host_login && !caller.headers().is_empty(),
        invalidated: false,
        renewing: false,
    };
    let max_bytes = plane.config.limits.json_body;
    plane
        .documents
        .fetch_schemas(&plane.upstream, caller, max_bytes)
        .await;

    let authorization = Authorization {
        image,
        age: requested_at.elapsed(),
        offline_seconds: header_text(&download.headers, OFFLINE).and_then(|text| text.parse().ok()),
        ticket: ticket.map(Arc::from),
        project,
        hides_properties,
        is_admin,
    };
    Ok((authorization, grant))
}

/// Follows an upstream that supports ranges again, or that has changed between Glimpse and Glance.
fn update_fetch_method(plane: &EdgePlane, image: &Image, download: &DownloadHeaders) {
    let delays_ranges = download.delays_ranges;
    image
        .upstream_delays_ranges
        .store(delays_ranges, Ordering::Relaxed);
    if !download.has_ranges {
        return;
    }

    let has_chunks = image.verification_and_etag().is_some_and(|(proof, etag)| {
        // Only an upstream with the chunk API sends a ticket.
        let has_chunk_api = proof == VerifiedBy::Chunks
            || image.fetch_method() == FetchMethod::Chunks
            || download.headers.contains_key(TICKET);
        has_chunk_api && download.headers.get(header::ETAG) == Some(&etag)
    });
    image.set_fetch_method(if has_chunks {
        FetchMethod::Chunks
    } else if delays_ranges && plane.fits_in_cache(image) {
        FetchMethod::Whole
    } else {
        FetchMethod::Ranges
    });
}

/// Asks the site's Keystone about a client, if `auth.mode` is `keystone`.
async fn look_up_caller_in_keystone(
    authorizer: &Authorizer,
    caller: &Caller,
    id: ImageId,
) -> Option<Arc<Context>> {
    let lookup = authorizer.offline.as_ref()?.authenticate(caller, id);
    timeout(LOOKUP_TIMEOUT, lookup).await.ok()?
}

/// Adds a client's roles to its authorization, for a Keystone that takes longer than `LOOKUP_TIMEOUT`.
async fn add_roles_to_grant(authorizer: Arc<Authorizer>, caller: Arc<Caller>, id: ImageId) {
    if let Some(offline) = &authorizer.offline
        && let Some(context) = offline.authenticate(&caller, id).await
    {
        let mut table = authorizer.plane.authorizations.table.lock();
        table.set_roles(id, &caller.key, offline_record::effective_roles(&context));
    }
}

/// Returns a hash of the response headers that identify the image's data.
fn hash_validator_headers(headers: &HeaderMap) -> [u8; 32] {
    let values =
        ["etag", "content-md5", "last-modified", "glimpse-ticket"].map(|name| headers.get(name));
    blake3::hash(format!("{values:?}").as_bytes()).into()
}

/// Fetches the image record as `caller` sees it.
pub(crate) async fn fetch_upstream_image_record(
    plane: &EdgePlane,
    caller: &Caller,
    id: ImageId,
) -> Result<Bytes, EdgeError> {
    let path = format!("/v2/images/{id}");
    let request = || caller.build_authenticated_request(Method::GET, &path);
    plane
        .upstream
        .get(request, plane.config.limits.page_size)
        .await
}

/// Starts a download with the cheapest request that the upstream is likely to support: `HEAD`, a one-byte range, or a
/// full `GET`. `previous` is how the image was fetched before.
async fn probe_download(
    plane: &EdgePlane,
    caller: &Caller,
    id: ImageId,
    previous: FetchMethod,
) -> Result<DownloadHeaders, EdgeError> {
    let (mut method, mut use_range) = match previous {
        FetchMethod::Chunks => (Method::HEAD, false),
        FetchMethod::Ranges | FetchMethod::Whole => (Method::GET, true),
    };
    let path = format!("/v2/images/{id}/file");
    let mut delays_ranges = false;
    loop {
        let make = || {
            let mut request = caller.build_authenticated_request(method.clone(), &path);
            let headers = request.headers_mut();
            headers.insert(TICKET, HeaderValue::from_static("?1"));
            if use_range {
                headers.insert(header::RANGE, HeaderValue::from_static("bytes=0-0"));
            }
            request
        };

        let (head, body) = plane.upstream.request(make).await?.into_parts();
        let is_part = head.status == StatusCode::PARTIAL_CONTENT;
        if head.status != StatusCode::OK {
            // Read the body to its end so that the connection can be reused.
            drop(body.read_all(4 << 10).await);
        }

        match head.status {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => {
                let field = |name| header_text(&head.headers, name);
                let length = if is_part {
                    field("content-range").and_then(|range| range.rsplit('/').next())
                } else {
                    field("content-length")
                };
                return Ok(DownloadHeaders {
                    length: length.and_then(|length| length.parse().ok()),
                    has_ranges: is_part || field("accept-ranges") == Some("bytes"),
                    delays_ranges,
                    headers: head.headers,
                });
            }
            // A node or an edge has not verified the image yet. A full `GET` would make it do that at once, even for
            // the many images that a compute host only offers.
            StatusCode::BAD_REQUEST
                if use_range
                    && !delays_ranges
                    && header_text(&head.headers, "accept-ranges") == Some("none") =>
            {
                (method, use_range, delays_ranges) = (Method::HEAD, false, true);
            }
            // Glance responds with 400 to a range request if the store does not support ranges.
            StatusCode::BAD_REQUEST if use_range => use_range = false,
            // Glance, which may have taken the place of a Glimpse upstream, has no `HEAD` for the data.
            StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED
                if method == Method::HEAD =>
            {
                (method, use_range) = (Method::GET, true);
            }
            other => return Err(EdgeError::UpstreamStatus(other)),
        }
    }
}
