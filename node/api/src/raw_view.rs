//! The raw view: the same API under `/raw`, where an eligible qcow2 image is always raw, so that Nova and Cinder clone
//! it in Ceph.
//!
//! The handlers are the ordinary ones. They render the record that [`shown_image`] makes, so the same rules decide who
//! sees its locations. A consumer reads the locations and the format in separate requests, and a clone checks nothing.
//! The view therefore never shows the location of a qcow2 file, whether or not its image is eligible at the moment.

use std::{sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_auth::Context;
use glimpse_data::{stores::resolve::is_unnamed, usage::last_use};
use glimpse_derived::raw_view::{
    self, RawError,
    copies::{self, RawCopy},
    download::raw_disk_body,
    eligibility::{self, DiskFacts, Examination},
    on_demand::ensure_copies,
    revision,
};
use glimpse_http::{delivery::Delivery, slots::Slot};
use glimpse_model::{
    image::{Image, Location},
    status::Status,
};
use glimpse_protocol::image_use;
use glimpse_registry::View;
use http::{HeaderValue, Method, header, request::Parts};
use tokio::time::timeout;

use crate::{ApiError, ApiResult, state::ApiState};

/// What precedes `/v2` in the paths of the view.
pub(crate) const PREFIX: &str = "/raw";

/// A request waits this long for an image's examination and for its copies, or as long as the data takes at this rate.
const MIN_WAIT: Duration = Duration::from_secs(300);
const SLOWEST_BYTES_PER_SECOND: u64 = 50 << 20;

/// How long a list waits for the examinations of its images, and how many it starts at once.
const MAX_LIST_WAIT: Duration = Duration::from_secs(1);
const MAX_LIST_EXAMINATIONS: usize = 4;

/// The attributes whose values in the view differ from those that the registry can search and sort by.
const CHANGED_ATTRIBUTES: [&str; 8] = [
    "disk_format",
    "size",
    "size_min",
    "size_max",
    "virtual_size",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
];

/// Returns the path without the view's prefix, and whether it had one.
pub(crate) fn strip_prefix(path: &str) -> (&str, bool) {
    match path.strip_prefix(PREFIX) {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => (rest, true),
        Some(_) | None => (path, false),
    }
}

/// Makes a response's `Location` point into the view. Links in bodies are relative to the endpoint, and need no change.
pub(crate) fn prefix_location_header(response: &mut Response) {
    let headers = response.headers_mut();
    let url = headers
        .get(header::LOCATION)
        .and_then(|url| url.to_str().ok());
    let url = url.map(|url| url.replacen("/v2/", &format!("{PREFIX}/v2/"), 1));
    if let Some(url) = url.and_then(|url| HeaderValue::try_from(url).ok()) {
        headers.insert(header::LOCATION, url);
    }
}

/// Returns the record that the view shows, from what is known now.
pub(crate) fn shown_image(app: &ApiState, view: &View, image: &Image) -> ApiResult<Image> {
    let mut shown = image.clone();
    // An image without a format can still be declared as qcow2.
    if !eligibility::is_qcow2(image) && image.attributes.disk_format.is_some() {
        return Ok(shown);
    }

    shown.locations.clear();
    if eligibility::is_candidate(image) {
        match eligibility::known_examination(view, image)? {
            Some(Examination::Refused(_)) => {}
            Some(Examination::Eligible(facts)) => {
                replace_format(&mut shown, Some(facts.size));
                shown.locations = copy_locations(app, copies::copies_of(view, image)?);
            }
            // Only a list or the response to a write can come before the examination. Neither format is certain yet.
            None => replace_format(&mut shown, None),
        }
    }

    // `stores` is made from the locations. Nova needs it even without them, to follow a copy to another store.
    if shown.locations.is_empty() && image.status == Status::Active {
        let stores = image.locations.iter().map(|at| at.store.as_str());
        let stores = Vec::from_iter(stores.filter(|name| !is_unnamed(name))).join(",");
        if !stores.is_empty() {
            let properties = &mut shown.attributes.properties;
            properties.insert("stores".to_owned(), Some(stores));
        }
    }
    Ok(shown)
}

/// Describes a raw disk of this size, or data that is not known yet.
fn replace_format(shown: &mut Image, raw_size: Option<u64>) {
    shown.attributes.disk_format = raw_size.map(|_| "raw".to_owned());
    shown.size = raw_size;
    shown.virtual_size = raw_size;
    shown.checksum = None;
    shown.os_hash_algo = None;
    shown.os_hash_value = None;
    shown.manifest = None;
}

/// Returns the location of one complete copy in each store.
fn copy_locations(app: &ApiState, copies: Vec<RawCopy>) -> Vec<Location> {
    let mut locations: Vec<Location> = Vec::new();
    for copy in copies.into_iter().filter(RawCopy::is_ready) {
        if let Some(named) = copy.store(&app.stores)
            && !Location::any_in(&locations, &named.name)
        {
            locations.push(named.location(copy.url));
        }
    }
    locations
}

/// Returns the record that the view shows, once the image is examined. If the caller `gets_locations` or is a service, it
/// also waits for the image's copies.
pub(crate) async fn prepare_shown_image(
    app: &ApiState,
    context: &Context,
    image: &Arc<Image>,
    gets_locations: bool,
) -> ApiResult<Image> {
    // A tenant's request says nothing about the settings of Nova and Cinder.
    let is_service = context.is_service();
    if (is_service || (gets_locations && context.is_admin))
        && let Err(error) = raw_view::record_use(&app.registry).await
    {
        tracing::debug!(%error, "cannot record that the raw view is in use");
    }

    if let Some(facts) = eligible_disk(app, image).await?
        && (gets_locations || is_service)
        && image.status == Status::Active
    {
        // Without a location the consumer downloads the disk, which is slow but right.
        if timeout(
            wait_for_data(facts.allocated),
            ensure_copies(&app.plane, image, &facts),
        )
        .await
        .is_err()
        {
            tracing::warn!(image.id = %image.id, "a raw copy was not finished in time");
        }
    }
    shown_image(app, &app.registry.read().await?, image)
}

/// Returns how long a request waits for work on so many bytes.
fn wait_for_data(bytes: u64) -> Duration {
    Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND).max(MIN_WAIT)
}

/// Returns the image's disk if the view shows the image as raw. Fails with 503 if that cannot be found out now.
pub(crate) async fn eligible_disk(
    app: &ApiState,
    image: &Arc<Image>,
) -> ApiResult<Option<DiskFacts>> {
    if !eligibility::is_candidate(image) {
        return Ok(None);
    }
    let wait = wait_for_data(image.size.unwrap_or(0));
    let examined = timeout(wait, revision::examine_for_consumer(&app.plane, image)).await;
    let examined =
        examined.map_err(|_| ApiError::unavailable("The image is being examined. Retry later."))?;
    Ok(match examined? {
        Examination::Eligible(facts) => Some(facts),
        Examination::Refused(_) => None,
    })
}

/// Fails with 400 if a list filters or sorts by an attribute that the view changes.
pub(crate) fn refuse_query_on_changed_attributes(query: &str) -> ApiResult<()> {
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let is_order = name == "sort" || name == "sort_key";
        let names = if is_order { &value } else { &name };
        for name in names.split([',', ':']).map(str::trim) {
            if CHANGED_ATTRIBUTES.contains(&name) {
                return Err(ApiError::bad_request(format!(
                    "Under {PREFIX}, a list cannot be filtered or sorted by '{name}'."
                )));
            }
        }
    }
    Ok(())
}

/// Examines as many of the images as it can in a short time. An examination that has begun continues afterwards.
pub(crate) async fn examine_briefly(app: &ApiState, mut images: Vec<Arc<Image>>) {
    images.retain(|image| eligibility::is_candidate(image));
    let examine_all = async {
        let mut running = FuturesUnordered::new();
        for image in &images {
            running.push(eligibility::examine(&app.plane, image));
            if running.len() == MAX_LIST_EXAMINATIONS {
                running.next().await;
            }
        }
        while running.next().await.is_some() {}
    };
    let _ = timeout(MAX_LIST_WAIT, examine_all).await;
}

/// Fails with 409 if the view hides the image's own locations, because the client's positions would name others.
pub(crate) fn refuse_change_of_hidden_locations(image: &Image) -> ApiResult<()> {
    if eligibility::is_qcow2(image) && !image.locations.is_empty() {
        return Err(ApiError::conflict(format!(
            "The locations of a qcow2 image cannot be changed under {PREFIX}."
        )));
    }
    Ok(())
}

/// Responds to an authorized `GET` or `HEAD` of an eligible image's data.
pub(crate) async fn download_raw_disk(
    app: &ApiState,
    context: &Context,
    image: &Arc<Image>,
    facts: DiskFacts,
    request: &Parts,
    slot: Slot,
) -> ApiResult {
    if let Some(damage) = facts.damage {
        return Err(RawError::BadData(damage).into());
    }
    if image_use::counts_as_image_use(&request.method, &request.headers) {
        last_use::record_image_use(app, image.id);
    }

    let etag = format!("\"raw-{}\"", eligibility::data_tag(image));
    let delivery = Delivery {
        length: facts.size,
        etag: HeaderValue::try_from(etag).ok(),
        checksum: None,
        has_hash: false,
    };
    let Some(wanted) = delivery.requested_range(request)? else {
        return Ok(delivery.not_modified());
    };
    let body = if request.method == Method::HEAD {
        Body::empty()
    } else {
        let range = wanted.bytes(facts.size);
        let body = raw_disk_body(&app.plane, image, context, range, slot).await?;
        revision::keep_format_during_download(&app.plane, image, body)
    };
    Ok(delivery.build_response(request, &wanted, body))
}
