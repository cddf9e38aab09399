//! What an edge answers beside data while it is cut off: the documents that clients begin with, and the records of what
//! the caller may download. All else is refused, and no write is kept for later.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use glimpse_registry::image::ImageId;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::{Edge, Failure, caller::Caller, proxy::links::Links};
use crate::{
    api::error::ApiError,
    auth::{Auth, Call, Context},
    policy::{Policy, Target},
};

/// Says that an answer is not the upstream's of now: for how many seconds it has been away.
const OFFLINE: &str = "glimpse-offline";

const SCHEMAS: [&str; 2] = ["/v2/schemas/image", "/v2/schemas/images"];

/// Marks an answer that rests on a word of this `age`, if the link is cut here or at an edge above.
pub(super) fn mark(edge: &Edge, headers: &mut HeaderMap, age: Duration) {
    let above = (age >= edge.config.edge.right_ttl).then_some(age);
    if let Some(away) = edge
        .upstream
        .reach()
        .cut
        .map(|since| since.elapsed())
        .or(above)
    {
        headers.insert(header::AGE, age.as_secs().into());
        headers.insert(OFFLINE, away.as_secs().into());
    }
}

/// What the upstream last answered where the answer is the same for all.
pub(super) struct Documents {
    by_path: Mutex<BTreeMap<String, String>>,
    unsaved: AtomicBool,
    /// Whether this process has asked for the schemas.
    has_asked: AtomicBool,
}

impl Documents {
    pub(super) fn new(saved: Option<BTreeMap<String, String>>) -> Self {
        Self {
            by_path: Mutex::new(saved.unwrap_or_default()),
            unsaved: AtomicBool::new(false),
            has_asked: AtomicBool::new(false),
        }
    }

    pub(super) fn is_one(path: &str) -> bool {
        matches!(path, "/" | "/versions") || SCHEMAS.contains(&path)
    }

    /// Asks for the schemas, once: without them glanceclient, and so Nova, reads no record.
    pub(super) async fn learn_schemas(&self, edge: &Edge, caller: &Caller) {
        if self.has_asked.swap(true, Ordering::Relaxed) {
            return;
        }
        let most = edge.config.limits.json_body_bytes;
        futures_util::future::join_all(SCHEMAS.map(async |path| {
            match edge
                .upstream
                .get(|| caller.request(Method::GET, path), most)
                .await
            {
                Ok(schema) => self.keep(path, &schema),
                Err(failure) => {
                    self.has_asked.fetch_and(
                        failure == Failure::Refused(StatusCode::NOT_FOUND),
                        Ordering::Relaxed,
                    );
                }
            }
        }))
        .await;
    }

    pub(super) fn keep(&self, path: &str, document: &[u8]) {
        // The list of versions is taken only from the edge's own question, which no client has a say in.
        if path == "/versions" || serde_json::from_slice::<Map<String, Value>>(document).is_err() {
            return;
        }
        let document = String::from_utf8_lossy(document).into_owned();
        if self
            .by_path
            .lock()
            .insert(path.to_owned(), document.clone())
            != Some(document)
        {
            self.unsaved.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn to_save(&self) -> Option<BTreeMap<String, String>> {
        self.unsaved
            .swap(false, Ordering::Relaxed)
            .then(|| self.by_path.lock().clone())
    }

    fn get(&self, path: &str) -> Result<Bytes, Failure> {
        self.by_path
            .lock()
            .get(path)
            .cloned()
            .map(Bytes::from)
            .ok_or(Failure::CutOff)
    }
}

/// Lets in those whose tokens the site's Keystone verifies (`auth.mode = "keystone"`), by the last record and this
/// edge's policy. Members of shared images are not known here.
pub(super) struct Doorman {
    pub(super) auth: Auth,
    pub(super) policy: Policy,
}

/// What another caller is shown of a record: not its locations, nor properties that may be protected, but for those
/// that a boot needs.
const SHOWN: &str = "id name status visibility protected owner size virtual_size checksum disk_format container_format \
    min_disk min_ram tags created_at updated_at self file schema architecture kernel_id ramdisk_id";
const SHOWN_PREFIXES: [&str; 3] = ["hw_", "img_", "os_"];

impl Doorman {
    /// Who it is, if it may ask for this download.
    pub(super) async fn identify(&self, caller: &Caller, id: ImageId) -> Option<Arc<Context>> {
        let (path, headers) = (format!("/v2/images/{id}/file"), caller.headers());
        let call = Call {
            method: &Method::GET,
            path: &path,
            headers: &headers,
        };
        self.auth.caller(&call, &self.policy).await.ok()
    }

    /// The record as this one may see it, if it may download the image.
    pub(super) fn admit(&self, who: &Context, id: ImageId, record: &[u8]) -> Option<Bytes> {
        let mut record: Map<String, Value> = serde_json::from_slice(record).ok()?;
        let text = |key| record.get(key).and_then(Value::as_str);
        let target = Target {
            owner: text("owner"),
            visibility: text("visibility"),
            id: Some(id),
            ..Target::default()
        };
        let is_own = target.owner.is_some() && target.owner == who.project_id.as_deref();
        let is_open = is_own || matches!(target.visibility, Some("public" | "community"));
        let allows = |rule| self.policy.allows(rule, who, &target);
        if !(is_open
            && text("status") == Some("active")
            && !who.foreign_scope
            && allows("get_image")
            && allows("download_image"))
        {
            return None;
        }
        record.retain(|key, _| {
            let is_of_boot = SHOWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
            (is_of_boot && !key.starts_with("os_glance"))
                || SHOWN.split(' ').any(|shown| shown == key)
        });
        Some(Value::Object(record).to_string().into())
    }
}

/// The answer to a request that cannot be passed on.
pub(super) async fn answer(
    edge: &Edge,
    caller: &Caller,
    head: &Parts,
) -> Result<Response, Failure> {
    if head.method != Method::GET {
        return Err(Failure::CutOff);
    }
    let path = head.uri.path();
    let (mut status, mut age) = (StatusCode::OK, Duration::ZERO);
    let body = match (path, path.strip_prefix("/v2/images/")) {
        ("/" | "/versions", _) => {
            status = if path == "/" {
                StatusCode::MULTIPLE_CHOICES
            } else {
                status
            };
            Links::new(edge, &head.headers).versions(edge.documents.get("/")?)
        }
        ("/v2/images", _) => {
            let mut images = Vec::new();
            for (record, its_age) in records(edge, caller).await? {
                age = age.max(its_age);
                images.extend(
                    serde_json::from_slice(&record)
                        .ok()
                        .filter(|one| is_listed(one, head.uri.query())),
                );
            }
            json!({"images": images, "first": "/v2/images", "schema": "/v2/schemas/images"})
                .to_string()
                .into()
        }
        (_, Some(name)) if !name.contains('/') => {
            // Clients try a name as an id first, and go on to the list only after a 404.
            let Ok(id) = name.parse() else {
                return Ok(ApiError::no_image(name).render(head.headers.get(header::ACCEPT)));
            };
            let (right, record) = edge.while_cut(caller, id).await?;
            age = right.age;
            record
        }
        _ => {
            let document = edge.documents.get(path)?;
            records(edge, caller).await?;
            document
        }
    };
    let json = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    )];
    let mut response = (status, json, body).into_response();
    mark(edge, response.headers_mut(), age);
    Ok(response)
}

/// The records of all that the caller may download, and their ages; never none.
async fn records(edge: &Edge, caller: &Caller) -> Result<Vec<(Bytes, Duration)>, Failure> {
    // Once: a Keystone that is away too would be waited for with each image.
    let is_verified = match &edge.doorman {
        Some(doorman) => doorman.identify(caller, ImageId([0; 16])).await.is_some(),
        None => false,
    };
    let mut records = Vec::new();
    for image in edge.images.all() {
        if edge
            .rights
            .remembered(image.id, caller, edge.grace(), is_verified)
            .is_some()
            && let Ok((right, record)) = edge.while_cut(caller, image.id).await
        {
            records.push((record, right.age));
        }
    }
    Some(records)
        .filter(|records| !records.is_empty())
        .ok_or(Failure::CutOff)
}

/// Whether a record has what the filters of a query name. All is on one page, in no order.
fn is_listed(record: &Value, query: Option<&str>) -> bool {
    let pairs = query
        .unwrap_or_default()
        .split('&')
        .filter_map(|pair| pair.split_once('='));
    let decoded = |text: &str| {
        percent_encoding::percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    pairs
        .map(|(key, value)| (decoded(key), decoded(value)))
        .all(|(key, value)| match (key.as_str(), &record[&key]) {
            ("limit" | "sort" | "sort_key" | "sort_dir", _) => true,
            ("visibility", _) if value == "all" => true,
            ("tag", _) => record["tags"]
                .as_array()
                .is_some_and(|tags| tags.contains(&value.into())),
            (_, Value::String(has)) => match value.strip_prefix("in:") {
                Some(list) => list.split(',').any(|one| one == has),
                None => *has == value,
            },
            (_, other) => !other.is_null() && other.to_string().eq_ignore_ascii_case(&value),
        })
}
