//! Parses the JSON patch of `PATCH /v2/images/{id}`, in either media type, and applies it to an image's attributes. It
//! does no I/O and no authorization.

use glimpse_model::{image::Attributes, status::Status};
use glimpse_protocol::{
    attribute::{self, AttributeError, AttributeKind},
    image_format::ImageFormatConfig,
};
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;

use crate::{
    ApiError,
    images::location_patch::{BadLocation, LocationChange},
};

/// The media types of a PATCH body, as `Accept-Patch` lists them.
pub(crate) const ACCEPT_PATCH: &str = "application/openstack-images-v2.0-json-patch, \
     application/openstack-images-v2.1-json-patch";

/// The number of operations on locations that one patch may have, however low the location quota is.
const MIN_LOCATION_OPERATIONS: u64 = 256;

/// The reason a patch is rejected. No part of a rejected patch is applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPatch {
    /// The `Content-Type` is not a supported patch type (415).
    #[error("Image PATCH expects Content-Type one of: {ACCEPT_PATCH}")]
    MediaType,
    /// The document or one of its operations is malformed.
    #[error("{0}")]
    Malformed(String),
    /// A change to `/locations` is invalid.
    #[error(transparent)]
    Location(#[from] BadLocation),
    /// An operation violates the rules for its attribute.
    #[error(transparent)]
    Invalid(#[from] AttributeError),
}

fn malformed_patch_error(message: impl Into<String>) -> BadPatch {
    BadPatch::Malformed(message.into())
}

/// The two supported patch formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MediaType {
    /// Version 2.0 of the patch format, where the operation is a key: `{"add": "/name", "value": "x"}`.
    V20,
    /// Version 2.1 of the patch format, as in JSON Patch: `{"op": "add", "path": "/name", "value": "x"}`.
    V21,
}

impl MediaType {
    /// Parses a `Content-Type`, ignoring its parameters.
    pub(crate) fn parse(content_type: Option<&str>) -> Result<Self, BadPatch> {
        let name = content_type
            .and_then(|value| value.split(';').next())
            .unwrap_or_default()
            .trim();
        if name.eq_ignore_ascii_case("application/openstack-images-v2.1-json-patch") {
            Ok(Self::V21)
        } else if name.eq_ignore_ascii_case("application/openstack-images-v2.0-json-patch") {
            Ok(Self::V20)
        } else {
            Err(BadPatch::MediaType)
        }
    }
}

/// One operation on one attribute.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Change {
    /// Creates or overwrites an attribute. If `fresh` is set (v2.0), the attribute must not exist yet.
    Add {
        name: String,
        value: Value,
        fresh: bool,
    },
    /// Overwrites an existing attribute.
    Replace { name: String, value: Value },
    /// Removes a custom property.
    Remove { name: String },
    /// Changes the image's locations.
    Locations(LocationChange),
}

impl Change {
    /// Returns the name of the attribute being changed.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Add { name, .. } | Self::Replace { name, .. } | Self::Remove { name } => name,
            Self::Locations(_) => "locations",
        }
    }

    /// Returns the new value, if the change sets an attribute.
    pub(crate) fn value(&self) -> Option<&Value> {
        match self {
            Self::Add { value, .. } | Self::Replace { value, .. } => Some(value),
            Self::Remove { .. } | Self::Locations(_) => None,
        }
    }
}

/// The `op` of a patch operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Add,
    Replace,
    Remove,
}

const OPERATIONS: [(&str, Operation); 3] = [
    ("add", Operation::Add),
    ("remove", Operation::Remove),
    ("replace", Operation::Replace),
];

/// Parses a patch and runs all checks that do not need the image: syntax, names and values.
pub(crate) fn parse_patch(
    media: MediaType,
    document: Value,
    formats: &ImageFormatConfig,
) -> Result<Vec<Change>, BadPatch> {
    let Value::Array(operations) = document else {
        return Err(malformed_patch_error(
            "Request body must be a JSON array of operation objects.",
        ));
    };
    // Set each value on throwaway attributes, to reject invalid values before the image is read.
    let mut trial = attribute::defaults();
    operations
        .into_iter()
        .map(|operation| parse_patch_operation(media, operation, &mut trial, formats))
        .collect()
}

/// Fails if a patch has more operations on locations than it takes to remove and add as many as the `quota` allows. Each
/// can send requests to every store of the image, and the quota does not limit a patch that adds and removes in turn.
pub(crate) fn check_location_operations(
    changes: &[Change],
    quota: Option<u64>,
) -> Result<(), BadPatch> {
    let Some(quota) = quota else {
        return Ok(());
    };
    let limit = quota.saturating_mul(2).max(MIN_LOCATION_OPERATIONS);
    let on_locations = changes
        .iter()
        .filter(|change| matches!(change, Change::Locations(_)));
    if on_locations.count() as u64 > limit {
        return Err(malformed_patch_error(format!(
            "A patch can have at most {limit} operations on locations."
        )));
    }
    Ok(())
}

fn parse_patch_operation(
    media: MediaType,
    operation: Value,
    trial: &mut Attributes,
    formats: &ImageFormatConfig,
) -> Result<Change, BadPatch> {
    let Value::Object(mut members) = operation else {
        return Err(malformed_patch_error("Operations must be JSON objects."));
    };

    let (kind, pointer) = match media {
        MediaType::V21 => {
            let name = match members.get("op") {
                Some(Value::String(name)) => name.as_str(),
                Some(_) => "",
                None => {
                    return Err(malformed_patch_error(
                        "Unable to find 'op' in the operation.",
                    ));
                }
            };
            let Some(&(_, kind)) = OPERATIONS.iter().find(|(known, _)| *known == name) else {
                return Err(malformed_patch_error(format!(
                    "Invalid operation: `{name:.32}`. It must be one of the following: \
                     add, remove, replace."
                )));
            };
            let pointer = members
                .get("path")
                .ok_or_else(|| malformed_patch_error("Unable to find 'path' in the operation."))?;
            (kind, pointer)
        }
        MediaType::V20 => {
            let mut named = OPERATIONS
                .iter()
                .filter_map(|(name, kind)| Some((*kind, members.get(*name)?)));
            match (named.next(), named.next()) {
                (Some(one), None) => one,
                _ => {
                    return Err(malformed_patch_error(
                        "Operation objects must contain exactly one member named \"add\", \
                         \"remove\", or \"replace\".",
                    ));
                }
            }
        }
    };

    let pointer = pointer
        .as_str()
        .ok_or_else(|| malformed_patch_error("The path of an operation must be a string."))?;
    let path = decode_json_pointer(pointer)?;
    let (name, position) = match (path.as_slice(), kind) {
        ([root], Operation::Replace) if root == "locations" => (root.clone(), None),
        ([root, at], Operation::Add | Operation::Remove) if root == "locations" => {
            (root.clone(), Some(at.as_str()))
        }
        ([root], _) if root != "locations" => (root.clone(), None),
        _ => {
            return Err(malformed_patch_error(format!(
                "Invalid JSON pointer for this resource: '/{:.64}'",
                path.join("/")
            )));
        }
    };

    let change = match kind {
        Operation::Remove if name == "locations" => {
            Change::Locations(LocationChange::parse_remove(position)?)
        }
        Operation::Remove => Change::Remove { name },
        Operation::Add | Operation::Replace => {
            let value = members.remove("value").ok_or_else(|| {
                malformed_patch_error("The operation requires a member named \"value\".")
            })?;
            if name == "locations" {
                Change::Locations(LocationChange::parse_add_or_replace(position, &value)?)
            } else if kind == Operation::Add {
                let fresh = media == MediaType::V20;
                Change::Add { name, value, fresh }
            } else {
                Change::Replace { name, value }
            }
        }
    };

    if change.name() != "locations" {
        attribute::kind(change.name())?;
        if let Some(value) = change.value() {
            attribute::set(trial, change.name(), value, formats)?;
        }
    }
    Ok(change)
}

/// Splits a JSON pointer into unescaped tokens. Whitespace around a token is trimmed, and empty tokens are rejected.
fn decode_json_pointer(pointer: &str) -> Result<Vec<String>, BadPatch> {
    let invalid = |problem: &str| {
        Err(malformed_patch_error(format!(
            "Pointer `{pointer:.64}` {problem}."
        )))
    };
    let Some(path) = pointer.strip_prefix('/') else {
        return invalid("does not start with \"/\"");
    };
    let mut tokens = Vec::new();
    for token in path.split('/').map(str::trim) {
        if token.is_empty() {
            return invalid("contains an empty token");
        }
        let mut escapes = token.split('~').skip(1);
        if !escapes.all(|rest| rest.starts_with(['0', '1'])) {
            return invalid("contains \"~\" not part of a recognized escape sequence");
        }
        // Unescape `~1` before `~0`, so that `~01` becomes `~1` and not `/` (RFC 6901 4).
        tokens.push(token.replace("~1", "/").replace("~0", "~"));
    }
    Ok(tokens)
}

/// Applies one operation to the attributes of an image whose status is `status`.
pub(crate) fn apply_attribute_patch_operation(
    change: &Change,
    attributes: &mut Attributes,
    status: Status,
    formats: &ImageFormatConfig,
) -> Result<(), BadPatch> {
    let name = change.name();
    let base = attribute::kind(name)? == AttributeKind::Base;
    let present = base || attributes.properties.contains_key(name);
    match change {
        Change::Remove { .. } if base => Err(AttributeError::NotRemovable(name.to_owned()).into()),
        Change::Remove { .. } | Change::Replace { .. } if !present => {
            Err(AttributeError::Absent(name.to_owned()).into())
        }
        Change::Add { fresh: true, .. } if present => {
            Err(AttributeError::Present(name.to_owned()).into())
        }
        Change::Remove { .. } => {
            attributes.properties.remove(name);
            Ok(())
        }
        // Not reached, because `attribute::kind` above rejects `locations`. `location_patch` applies these changes.
        Change::Locations(_) => Ok(()),
        Change::Add { value, .. } | Change::Replace { value, .. } => {
            let format = match name {
                "disk_format" => Some(&attributes.disk_format),
                "container_format" => Some(&attributes.container_format),
                _ => None,
            };
            if format.is_some_and(|known| !status.takes_format(known.is_some())) {
                return Err(AttributeError::FormatsFrozen(name.to_owned()).into());
            }
            Ok(attribute::set(attributes, name, value, formats)?)
        }
    }
}

impl From<BadPatch> for ApiError {
    fn from(bad: BadPatch) -> Self {
        match bad {
            BadPatch::Invalid(invalid) => invalid.into(),
            BadPatch::MediaType => Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, bad.to_string())
                .with_header(
                    HeaderName::from_static("accept-patch"),
                    HeaderValue::from_static(ACCEPT_PATCH),
                ),
            BadPatch::Malformed(_) => Self::bad_request(bad.to_string()),
            BadPatch::Location(bad) => bad.into(),
        }
    }
}

#[cfg(test)]
mod tests;
