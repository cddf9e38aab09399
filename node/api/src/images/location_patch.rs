//! Applies PATCH operations on `/locations`, and validates each new location before accepting it.
//!
//! Ordinary users may add only locations in `http` stores. Admins and services may also add objects in the node's own
//! stores, as Nova does for snapshots. The schemes `file`, `filesystem` and `swift+config` are rejected however they
//! are spelled (OSSA-2014-041, OSSA-2015-002). Before a URL is accepted, its size is queried through the outbound
//! request filter, and every failure of that query gives the same message (OSSN-0078).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_auth::Context;
use glimpse_data::{
    copies::proof::{self, Unproven},
    manifests::{external, inspection::inspect_location},
    stores::{named::NamedStore, references},
};
use glimpse_http::outbound::without_credentials;
use glimpse_model::{
    copies::is_internal,
    image::{Attributes, Image, Location},
    status::Status,
};
use glimpse_protocol::{attribute, hashes::Algorithm};
use glimpse_registry::command::ImageData;
use http::StatusCode;
use serde_json::{Map, Value};

use crate::{
    ApiError, ApiResult, images::location_access::find_store_accepting_url, shares, state::ApiState,
};

/// The reason a location change is rejected. The messages never contain a URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadLocation {
    /// The value does not match the schema.
    #[error("Provided object does not match schema 'image': locations: {0}")]
    Malformed(&'static str),
    /// No store accepts the URL, it may not be fetched, or its data is missing or of the wrong size.
    #[error("Invalid location")]
    Invalid,
    /// The list index is invalid.
    #[error("Invalid position for a location.")]
    Position,
    /// The image already has this location.
    #[error("The location already exists.")]
    Duplicate,
    /// A `replace` of the location list has different URLs from the image's current locations.
    #[error("Original locations is not empty: only their metadata can be replaced.")]
    UrlsDiffer,
    /// `api.show_multiple_locations` is off.
    #[error("It's not allowed to change locations if locations are invisible.")]
    Hidden,
    /// A `replace` of the location list would leave the image without locations.
    #[error("Cannot set locations to empty list.")]
    Empty,
    /// The data belongs to another image, or is about to be deleted.
    #[error("The data at the location is in use.")]
    InUse,
    /// The image's only location cannot be removed.
    #[error("Cannot remove last location in the image.")]
    Last,
    /// The image's status does not allow the change.
    #[error("It's not allowed to {what} locations if image status is {}.", status.as_str())]
    Status {
        /// The patch operation: `add`, `replace` or `remove`.
        what: &'static str,
        /// The image's status.
        status: Status,
    },
    /// The hashes in `validation_data` are invalid or conflict with the image's.
    #[error("{0}")]
    Validation(String),
    /// Every other copy of the image is missing or damaged.
    #[error("The image data cannot be deleted from this store, because no other copy is whole.")]
    NoOtherCopy,
    /// The stores of the other copies do not respond.
    #[error(
        "The image data cannot be deleted from this store now, because no other copy can be checked."
    )]
    OtherCopiesUnknown,
}

impl From<Unproven> for BadLocation {
    fn from(unproven: Unproven) -> Self {
        match unproven {
            Unproven::NoCopy => Self::NoOtherCopy,
            Unproven::Unknown(cause) => {
                tracing::info!(cause, "rejected the removal of a location");
                Self::OtherCopiesUnknown
            }
        }
    }
}

/// A location as submitted by a client.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RequestedLocation {
    url: String,
    metadata: BTreeMap<String, String>,
    /// Whichever of `checksum`, `os_hash_algo` and `os_hash_value` the client supplied.
    validation: BTreeMap<String, String>,
}

/// One patch operation on an image's location list.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LocationChange {
    /// Inserts a location at an index, or appends it if the index is `None`.
    Add(Option<usize>, RequestedLocation),
    /// Replaces the whole list.
    Replace(Vec<RequestedLocation>),
    /// Removes the location at an index, or the last one if the index is `None`.
    Remove(Option<usize>),
}

impl LocationChange {
    /// Parses an `add` at `position`, or a `replace` if there is no position.
    pub(crate) fn parse_add_or_replace(
        position: Option<&str>,
        value: &Value,
    ) -> Result<Self, BadLocation> {
        if let Some(position) = position {
            let at = parse_location_index(position)?;
            return Ok(Self::Add(at, RequestedLocation::parse(value)?));
        }
        let values = value
            .as_array()
            .ok_or(BadLocation::Malformed("must be an array"))?;
        if values.is_empty() {
            return Err(BadLocation::Empty);
        }
        let wanted = values.iter().map(RequestedLocation::parse);
        wanted.collect::<Result<_, _>>().map(Self::Replace)
    }

    /// Parses a `remove` at `position`.
    pub(crate) fn parse_remove(position: Option<&str>) -> Result<Self, BadLocation> {
        parse_location_index(position.unwrap_or_default()).map(Self::Remove)
    }

    /// Returns the number of locations after this change, given that there are `now` before it.
    pub(crate) fn location_count_after(&self, now: usize) -> usize {
        match self {
            Self::Add(..) => now.saturating_add(1),
            Self::Replace(wanted) => wanted.len(),
            Self::Remove(_) => now.saturating_sub(1),
        }
    }
}

fn parse_location_index(position: &str) -> Result<Option<usize>, BadLocation> {
    match position {
        "-" => Ok(None),
        // An index that overflows is simply past the end of the list.
        digits if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            Ok(Some(digits.parse().unwrap_or(usize::MAX)))
        }
        _ => Err(BadLocation::Position),
    }
}

impl RequestedLocation {
    /// Returns the metadata to record for this location in `store`. Clients cannot set internal keys.
    fn metadata_for_store(&self, store: &str) -> BTreeMap<String, String> {
        let mut metadata = self.metadata.clone();
        metadata.insert("store".to_owned(), store.to_owned());
        metadata.retain(|key, _| !is_internal(key));
        metadata
    }

    fn parse(value: &Value) -> Result<Self, BadLocation> {
        let bad = |what| BadLocation::Malformed(what);
        let members = value
            .as_object()
            .ok_or(bad("each location must be an object"))?;
        let url = members.get("url").and_then(Value::as_str);
        let url = url.ok_or(bad("'url' must be a string"))?;
        if url.chars().count() > 255 || attribute::reject_4_byte_chars(url).is_err() {
            return Err(bad("'url' is too long or has characters above U+FFFF"));
        }
        let metadata = members.get("metadata").and_then(Value::as_object);
        let metadata = metadata.ok_or(bad("'metadata' must be an object"))?;
        let metadata =
            parse_string_map(metadata).ok_or(bad("values of 'metadata' must be strings"))?;
        let validation = match members.get("validation_data") {
            None => BTreeMap::new(),
            Some(value) => {
                let data = value.as_object().and_then(parse_string_map);
                let data = data.ok_or(bad("'validation_data' must be an object of strings"))?;
                // `checksum` is optional. The map yields its keys in sorted order.
                let keys = data.keys().map(String::as_str);
                let other_keys = keys.filter(|key| *key != "checksum");
                if !other_keys.eq(["os_hash_algo", "os_hash_value"]) {
                    let problem = "'validation_data' needs os_hash_algo and os_hash_value";
                    return Err(bad(problem));
                }
                data
            }
        };
        Ok(Self {
            url: url.to_owned(),
            metadata,
            validation,
        })
    }
}

fn parse_string_map(members: &Map<String, Value>) -> Option<BTreeMap<String, String>> {
    let text = |(key, value): (&String, &Value)| {
        attribute::reject_4_byte_chars(key).ok()?;
        let value = value.as_str()?;
        attribute::reject_4_byte_chars(value).ok()?;
        Some((key.clone(), value.to_owned()))
    };
    members.iter().map(text).collect()
}

/// Applies the location changes of one PATCH request. It remembers the size of the data at each new URL, so that a
/// retry after a version conflict does not ask the store again.
pub(crate) struct LocationPatcher<'a> {
    pub(super) app: &'a ApiState,
    pub(super) context: &'a Context,
    sizes: BTreeMap<String, u64>,
}

impl<'a> LocationPatcher<'a> {
    pub(crate) fn new(app: &'a ApiState, context: &'a Context) -> Self {
        Self {
            app,
            context,
            sizes: BTreeMap::new(),
        }
    }

    /// Adds, replaces or removes locations in `data`, which is the request's working copy of the image's locations,
    /// size, hashes and status.
    pub(crate) async fn apply_change(
        &mut self,
        image: &Image,
        change: &LocationChange,
        data: &mut ImageData,
    ) -> ApiResult<()> {
        if !self.app.config.api.show_multiple_locations {
            return Err(BadLocation::Hidden.into());
        }
        let status = data.status;
        let is_active_or_queued = matches!(status, Status::Active | Status::Queued);
        let (what, allowed) = match change {
            LocationChange::Add(..) => ("add", is_active_or_queued),
            LocationChange::Replace(_) => ("replace", is_active_or_queued),
            LocationChange::Remove(_) => ("remove", status == Status::Active),
        };
        if !allowed {
            return Err(BadLocation::Status { what, status }.into());
        }

        let algorithm = self.app.config.api.hashing_algorithm;
        match change {
            LocationChange::Remove(at) => {
                let last = match data.locations.len() {
                    0 | 1 => return Err(BadLocation::Last.into()),
                    count => count - 1,
                };
                let at = at.unwrap_or(last);
                // Reject an index past the end, so that a client with a stale list does not remove a different copy.
                if at > last {
                    return Err(BadLocation::Position.into());
                }

                let removed = [data.locations.remove(at)];
                super::clones::refuse_cloned_locations(self.app, self.context, image.id, &removed)
                    .await?;
                let stores = &self.app.stores;
                proof::check_location_is_removable(stores, data.size, &data.locations, &removed[0])
                    .await
                    .map_err(BadLocation::from)?;
            }
            LocationChange::Add(at, wanted) => {
                apply_client_supplied_hashes(data, std::slice::from_ref(wanted), algorithm)?;
                let location = self.validate_new_location(image, wanted, data).await?;
                let end = data.locations.len();
                data.locations
                    .insert(at.map_or(end, |at| at.min(end)), location);
            }
            LocationChange::Replace(wanted) => {
                apply_client_supplied_hashes(data, wanted, algorithm)?;
                if data.locations.is_empty() {
                    for wanted in wanted {
                        let location = self.validate_new_location(image, wanted, data).await?;
                        data.locations.push(location);
                    }
                } else {
                    data.locations = replace_location_metadata(&data.locations, wanted)?;
                }
            }
        }

        data.status = Status::Active;
        Ok(())
    }

    /// Inspects the data at each location that the patch adds to `image`, whose new state is `attributes` and `data`.
    pub(crate) async fn inspect_added_locations(
        &self,
        image: &Image,
        attributes: &Attributes,
        data: &ImageData,
    ) -> ApiResult<()> {
        // Once an image has a manifest, no location can give it other data.
        let (None, Some(size)) = (data.manifest, data.size) else {
            return Ok(());
        };
        let before = ImageData::from_image(image).locations;
        for location in &data.locations {
            if before.iter().any(|known| known.url == location.url) {
                continue;
            }
            let store = self.app.stores.get(&location.store);
            let store = store.ok_or(BadLocation::Invalid)?;

            // The same patch may set the formats.
            let mut patched = image.clone();
            patched.attributes.clone_from(attributes);
            let plane = Arc::clone(&self.app.plane);
            let driver = Arc::clone(&store.store);
            let url = location.url.clone();
            let inspection = async move {
                inspect_location(&plane.config, &patched, driver.as_ref(), &url, size).await
            };
            self.run_store_query(store, inspection)
                .await?
                .map_err(|refused| ApiError::bad_request(refused.to_string()))?;
        }
        Ok(())
    }

    /// Asks a store for the size of the data at `url`.
    async fn query_size(&self, store: &NamedStore, url: &str) -> ApiResult<u64> {
        let plane = Arc::clone(&self.app.plane);
        let named = store.clone();
        let url = url.to_owned();
        let query = async move { external::size_at(&plane, &named, &url).await };
        let size = self.run_store_query(store, query).await?;
        Ok(size.ok_or(BadLocation::Invalid)?)
    }

    /// Runs a query of a new location in `store`. If the caller chooses the host, the whole query counts as one of the
    /// project's name lookups, because each redirect needs another.
    async fn run_store_query<T: Send + 'static>(
        &self,
        store: &NamedStore,
        query: impl Future<Output = T> + Send + 'static,
    ) -> ApiResult<T> {
        if store.store.capabilities().one_server {
            Ok(query.await)
        } else {
            shares::run_url_check_with_permit(self.app, self.context, query).await
        }
    }

    /// Validates a new location. It must not be a duplicate or in use, and its data must match the image's size.
    async fn validate_new_location(
        &mut self,
        image: &Image,
        wanted: &RequestedLocation,
        data: &mut ImageData,
    ) -> ApiResult<Location> {
        let named = wanted.metadata.get("store");
        let found = find_store_accepting_url(self.app, self.context, image, &wanted.url, named);
        let url = found.as_ref().map_or(&wanted.url, |(_, url)| url);
        if data.locations.iter().any(|location| location.url == *url) {
            return Err(BadLocation::Duplicate.into());
        }

        let (store, _) = found.as_ref().ok_or(BadLocation::Invalid)?;
        // Allow only one location per writable store. Different URLs can name the same object, and removing either
        // would delete it.
        let is_in_store = Location::any_in(&data.locations, &store.name);
        if is_in_store && store.store.capabilities().writable {
            return Err(BadLocation::Duplicate.into());
        }

        let view = self.app.registry.read_local();
        let is_taken = references::is_taken(&view, store, url, image.id).await;
        drop(view);
        if is_taken.map_err(|_| BadLocation::Invalid)? {
            return Err(BadLocation::InUse.into());
        }

        let size = match self.sizes.get(url) {
            Some(size) => *size,
            None => self.query_size(store, url).await?,
        };
        self.sizes.insert(url.clone(), size);
        if data.size.is_some_and(|known| known != size) {
            return Err(BadLocation::Invalid.into());
        }
        data.size = Some(size);

        let location = Location {
            url: url.clone(),
            store: store.name.clone(),
            metadata: wanted.metadata_for_store(&store.name),
        };
        Ok(location.added_by_client())
    }
}

/// Applies a `replace` to an image that already has locations, which may change only their order and metadata. A URL
/// matches with or without its credentials, and each location keeps its store.
fn replace_location_metadata(
    before: &[Location],
    wanted: &[RequestedLocation],
) -> Result<Vec<Location>, BadLocation> {
    let new: BTreeSet<&str> = wanted.iter().map(|wanted| wanted.url.as_str()).collect();
    if new.len() != wanted.len() {
        return Err(BadLocation::Duplicate);
    }
    if wanted.len() != before.len() {
        return Err(BadLocation::UrlsDiffer);
    }
    let mut left = Vec::from_iter(before);
    let replace = |wanted: &RequestedLocation| {
        let has_url =
            |at: &&Location| at.url == wanted.url || without_credentials(&at.url) == wanted.url;
        let location = left.swap_remove(left.iter().position(has_url)?);
        let mut metadata = wanted.metadata_for_store(&location.store);
        let own = location.metadata.clone().into_iter();
        metadata.extend(own.filter(|(key, _)| is_internal(key)));
        Some(Location {
            metadata,
            ..location.clone()
        })
    };
    let all: Option<_> = wanted.iter().map(replace).collect();
    all.ok_or(BadLocation::UrlsDiffer)
}

/// Copies the hashes from the locations' `validation_data` into `data`. A hash that the image already has is always
/// accepted, but a new one only while the image is queued.
fn apply_client_supplied_hashes(
    data: &mut ImageData,
    wanted: &[RequestedLocation],
    algorithm: Algorithm,
) -> Result<(), BadLocation> {
    let bad = |text: String| Err(BadLocation::Validation(text));
    let mut new = BTreeMap::new();
    for (key, value) in wanted.iter().flat_map(|wanted| &wanted.validation) {
        if new.get(key.as_str()).is_some_and(|other| *other != value) {
            return bad(format!("Conflicting values for {key}"));
        }
        new.insert(key.as_str(), value);
    }

    let current = |data: &ImageData, key: &str| match key {
        "checksum" => data.checksum.clone(),
        "os_hash_algo" => data.os_hash_algo.clone(),
        _ => data.os_hash_value.clone(),
    };
    let same = |now: &Option<String>, value: &str| {
        now.as_deref()
            .is_some_and(|now| now.eq_ignore_ascii_case(value))
    };
    new.retain(|key, value| !same(&current(data, key), value));
    if new.is_empty() {
        return Ok(());
    }

    if let Some(key) = new.keys().find(|key| current(data, key).is_some()) {
        return bad(format!("{key} is already set with a different value"));
    }
    if data.status != Status::Queued {
        return bad("New hashes may only be provided when image status is 'queued'".to_owned());
    }
    let named = new.get("os_hash_algo").map(|name| name.as_str());
    if named != Some(algorithm.as_str()) {
        return bad(format!("os_hash_algo must be {}", algorithm.as_str()));
    }

    for (key, digits) in [("checksum", 32), ("os_hash_value", algorithm.hex_digits())] {
        let Some(value) = new.get(key) else {
            continue;
        };
        if value.len() != digits || !value.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return bad(format!("{key} must be {digits} hexadecimal digits"));
        }
        let value = Some(value.to_ascii_lowercase());
        match key {
            "checksum" => data.checksum = value,
            _ => data.os_hash_value = value,
        }
    }
    data.os_hash_algo = named.map(str::to_owned);
    Ok(())
}

impl From<BadLocation> for ApiError {
    fn from(bad: BadLocation) -> Self {
        let status = match &bad {
            BadLocation::Malformed(_)
            | BadLocation::Invalid
            | BadLocation::Position
            | BadLocation::Duplicate
            | BadLocation::UrlsDiffer => StatusCode::BAD_REQUEST,
            BadLocation::Hidden | BadLocation::Empty | BadLocation::Last => StatusCode::FORBIDDEN,
            BadLocation::InUse
            | BadLocation::Status { .. }
            | BadLocation::Validation(_)
            | BadLocation::NoOtherCopy
            | BadLocation::OtherCopiesUnknown => StatusCode::CONFLICT,
        };
        Self::new(status, bad.to_string())
    }
}
