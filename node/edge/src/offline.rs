//! Answers metadata requests while the edge is offline. It serves the version list, the schemas, and the records of the
//! images that the client may download. All other requests fail, and writes are never queued for later.

use std::{sync::Arc, time::Duration};

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_config::NameMatch;
use glimpse_http::error::HttpError;
use glimpse_model::collation::names_equal;
use glimpse_protocol::list_query;
use http::{HeaderMap, Method, StatusCode, header, request::Parts};
use serde_json::{Value, json};

use crate::{
    Edge,
    authorization::Authorization,
    caller::Caller,
    data::{EdgePlane, Image},
    error::EdgeError,
    headers::OFFLINE,
    inventory::Coverage,
    proxy::links::Links,
};

/// A property added to each image in a list, which says how much of it is cached: `all` or `part`.
const CACHED_PROPERTY: &str = "glimpse_held";

/// Adds the `Age` and `Glimpse-Offline` headers if this edge or an upstream edge is offline. `age` is the age of the
/// authorization, and `upstream_seconds` is the number of seconds that the upstream edge has been offline.
pub(crate) fn add_offline_headers(
    plane: &EdgePlane,
    headers: &mut HeaderMap,
    age: Duration,
    upstream_seconds: Option<u64>,
) {
    let offline_since = plane.upstream.reachability().offline_since;
    let own_seconds = offline_since.map(|since| since.elapsed().as_secs());
    if let Some(seconds) = own_seconds.or(upstream_seconds) {
        headers.insert(header::AGE, age.as_secs().into());
        headers.insert(OFFLINE, seconds.into());
    }
}

/// Maximum length of a list's query times the number of records, because the query is evaluated for each record.
const MAX_FILTER_BYTES: usize = 4 << 20;

/// Answers, from cached state, a request that cannot be proxied because the edge is offline.
pub(crate) async fn serve_metadata_offline(
    edge: &Edge,
    caller: &Caller,
    head: &Parts,
) -> Result<Response, EdgeError> {
    if head.method != Method::GET {
        return Err(EdgeError::Offline);
    }

    let path = head.uri.path();
    let mut status = StatusCode::OK;
    let mut age = Duration::ZERO;
    let body = match (path, path.strip_prefix("/v2/images/")) {
        ("/" | "/versions", _) => {
            if path == "/" {
                status = StatusCode::MULTIPLE_CHOICES;
            }
            Links::new(edge, &head.headers).rewrite_version_list_links(edge.documents.get("/")?)
        }
        ("/v2/images", _) => {
            let query = head.uri.query();
            let name_match = edge.config.api.name_match;
            let records = list_offline_authorized_images(edge, caller).await?;
            if records.len() * query.map_or(0, str::len) > MAX_FILTER_BYTES {
                return Err(EdgeError::Offline);
            }

            let mut images = Vec::new();
            let mut is_known = false;
            for (granted, record) in records {
                let record: Value = serde_json::from_slice(&record).unwrap_or_default();
                if !matches_filters(&record, query, name_match) {
                    is_known |= answers_lookup(&record, query, name_match);
                } else if let Value::Object(mut record) = record
                    && let Some(held) = cache_coverage(edge, granted.image).await
                {
                    record.insert(CACHED_PROPERTY.to_owned(), held.into());
                    images.push(record);
                    age = age.max(granted.age);
                }
            }
            // Clients take an empty result of a search to mean that the image does not exist.
            if images.is_empty() && !is_known && !lookup_filters(query).is_empty() {
                return Err(EdgeError::Offline);
            }
            json!({"images": images, "first": "/v2/images", "schema": "/v2/schemas/images"})
                .to_string()
                .into()
        }
        (_, Some(name)) if !name.contains('/') => {
            // Answer 404 for anything but an id. Clients try an image name as an id first, and search by name only
            // after a 404.
            let Ok(id) = name.parse() else {
                return Ok(HttpError::no_image(name).render(head.headers.get(header::ACCEPT)));
            };
            let (granted, record) = edge.authorizer.authorize_offline(caller, id).await?;
            age = granted.age;
            record.ok_or(EdgeError::Offline)?
        }
        _ => {
            let document = edge.documents.get(path)?;
            list_offline_authorized_images(edge, caller).await?;
            document
        }
    };

    let json = [(header::CONTENT_TYPE, "application/json")];
    let mut response = (status, json, body).into_response();
    add_offline_headers(edge, response.headers_mut(), age, None);
    Ok(response)
}

/// Returns `all` or `part` depending on how much of an image's data is cached, or `None` if none of it is.
async fn cache_coverage(edge: &Edge, image: Arc<Image>) -> Option<&'static str> {
    let plane = Arc::clone(&edge.plane);
    let count = glimpse_base::concurrency::spawn_blocking(move || Coverage::count(&plane, image));
    let coverage = count.await.ok()?;
    if coverage.is_complete() {
        return Some("all");
    }
    (coverage.cached_chunks > 0).then_some("part")
}

/// Returns the authorization and record of every image that the client may download while the edge is offline. Fails
/// with `Offline` if there are none.
async fn list_offline_authorized_images(
    edge: &Edge,
    caller: &Caller,
) -> Result<Vec<(Authorization, Bytes)>, EdgeError> {
    // Check the token once up front. If Keystone is unreachable too, each image would otherwise wait for its own
    // timeout.
    let mut is_verified = false;
    if let Some(offline) = &edge.authorizer.offline {
        is_verified = offline
            .authenticate(caller, ImageId([0; 16]))
            .await
            .is_some();
    }
    let mut records = Vec::new();
    let grants = &edge.authorizations;
    for image in edge.images.all() {
        let grant =
            grants.cached_grant(image.id, caller, edge.max_authorization_age(), is_verified);
        if grant.is_some()
            && let Ok((granted, Some(record))) =
                edge.authorizer.authorize_offline(caller, image.id).await
        {
            records.push((granted, record));
        }
    }
    Some(records)
        .filter(|records| !records.is_empty())
        .ok_or(EdgeError::Offline)
}

/// Returns the filters of a list query with which clients search for a particular image.
fn lookup_filters(query: Option<&str>) -> Vec<&str> {
    const KEYS: [&str; 5] = ["name=", "id=", "tag=", "checksum=", "os_hash_value="];
    let pairs = query.unwrap_or_default().split('&');
    pairs
        .filter(|pair| KEYS.iter().any(|key| pair.starts_with(*key)))
        .collect()
}

/// Returns true if `record` is the image that a query searches for, although the query excludes it. Clients search in
/// steps, which must not fail: they ask for a next page or for hidden images, and try the prefix of an ID as a name.
fn answers_lookup(record: &Value, query: Option<&str>, name_match: NameMatch) -> bool {
    let id = record["id"].as_str().unwrap_or_default();
    lookup_filters(query).into_iter().all(|pair| {
        matches_filters(record, Some(pair), name_match)
            || pair
                .strip_prefix("name=eq:")
                .is_some_and(|name| id.starts_with(&name.to_ascii_lowercase()))
    })
}

/// Returns true if a record matches the filters in a list query. Limits and sort parameters are ignored, so the list is
/// a single unsorted page.
fn matches_filters(record: &Value, query: Option<&str>, name_match: NameMatch) -> bool {
    let pairs = query.unwrap_or_default().split('&');
    pairs
        .filter(|pair| pair.contains('='))
        .flat_map(|pair| form_urlencoded::parse(pair.as_bytes()).into_owned())
        .map(|(key, value)| match key.as_str() {
            "status" | "visibility" | "disk_format" | "container_format" | "checksum"
            | "os_hash_algo" | "os_hash_value"
                if record[&key] != value =>
            {
                (key, value.to_ascii_lowercase())
            }
            _ => (key, value),
        })
        .all(|(key, value)| match (key.as_str(), &record[&key]) {
            ("limit" | "sort" | "sort_key" | "sort_dir", _) => true,
            ("visibility", _) if value == "all" => true,
            ("tag", _) => record["tags"]
                .as_array()
                .is_some_and(|tags| tags.contains(&value.into())),
            (_, Value::String(actual)) => {
                let is_collated = key == "name" && name_match == NameMatch::Mysql;
                let fits =
                    |wanted: &str| actual == wanted || (is_collated && names_equal(actual, wanted));
                match value.strip_prefix("in:") {
                    Some(list) => {
                        list_query::split(list).is_ok_and(|list| list.iter().any(|one| fits(one)))
                    }
                    None => fits(value.strip_prefix("eq:").unwrap_or(&value)),
                }
            }
            (_, other) => !other.is_null() && other.to_string().eq_ignore_ascii_case(&value),
        })
}
