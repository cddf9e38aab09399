//! Validates and sets image attributes one at a time, following the image schema's rules for names and values. Used by
//! both create and PATCH.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::ImageId;
use glimpse_model::image::{Attributes, Visibility};
use serde_json::Value;

use crate::image_format::ImageFormatConfig;

/// Maximum length in characters of a name, owner, tag or property key.
const MAX_TEXT_CHARS: usize = 255;
/// Maximum value of `min_disk` and `min_ram`.
const MAX_INTEGER: u64 = (1 << 31) - 1;
/// Property keys with this prefix are reserved for the service.
const RESERVED_NAMESPACE: &str = "os_glance";

/// The property that explains why an image's last import failed. Its reserved prefix tells clients not to remove it or
/// copy it to another image.
pub const LAST_IMPORT_ERROR: &str = "os_glance_last_import_error";

/// The reason an attribute change is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttributeError {
    /// Only the service may set the attribute.
    #[error("Attribute '{0}' is read-only.")]
    ReadOnly(String),
    /// The name is reserved for the service.
    #[error("Attribute '{0}' is reserved.")]
    Reserved(String),
    /// The value does not match the image schema.
    #[error("Provided object does not match schema 'image': {name}: {reason}")]
    Schema {
        /// The attribute's name.
        name: String,
        /// What is wrong with the value.
        reason: String,
    },
    /// A custom property's key is empty or too long.
    #[error("Custom property '{0:.32}' must have a name of 1 to 255 characters.")]
    KeyLength(String),
    /// The text contains a character above U+FFFF, which existing databases with 3-byte UTF-8 tables cannot store.
    #[error("Invalid input: characters above U+FFFF (4 bytes in UTF-8) are not supported.")]
    WideCharacter,
    /// The disk and container formats cannot be changed once data has arrived.
    #[error("Attribute {0} can be only replaced for a queued image.")]
    FormatsFrozen(String),
    /// Base attributes cannot be removed.
    #[error("Property {0} may not be removed.")]
    NotRemovable(String),
    /// A v2.0 patch tried to `add` a property that already exists.
    #[error("Property {0} already present.")]
    Present(String),
    /// A patch tried to `replace` or `remove` a property that does not exist.
    #[error("Property {0} does not exist.")]
    Absent(String),
    /// One custom property, or all of an image's custom properties together, exceed the size limit.
    #[error(
        "The limit has been exceeded on the length of {what}. Attempted: {attempted} bytes, \
         Maximum: {limit} bytes"
    )]
    Length {
        /// What is too long, for example `custom property x`.
        what: String,
        /// The size in bytes that the change would result in.
        attempted: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// The image would have too many properties, tags or locations.
    #[error(
        "The limit has been exceeded on the number of allowed image {what}. \
         Attempted: {attempted}, Maximum: {limit}"
    )]
    Quota {
        /// What the image would have too many of: `properties`, `tags` or `locations`.
        what: &'static str,
        /// The count that the change would result in.
        attempted: u64,
        /// The maximum count.
        limit: u64,
    },
}

impl AttributeError {
    /// Creates the error for an attribute whose value violates the image schema.
    pub fn schema(name: &str, reason: impl Into<String>) -> Self {
        Self::Schema {
            name: name.to_owned(),
            reason: reason.into(),
        }
    }
}

/// Whether a name refers to a base attribute or a custom property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttributeKind {
    /// A client-settable attribute that every image has.
    Base,
    /// A custom property.
    Custom,
}

/// Returns the attributes of a new image for which the client specified nothing.
pub fn defaults() -> Attributes {
    Attributes {
        name: None,
        visibility: Visibility::Shared,
        protected: false,
        os_hidden: false,
        owner: None,
        disk_format: None,
        container_format: None,
        min_disk: 0,
        min_ram: 0,
        tags: BTreeSet::new(),
        properties: BTreeMap::new(),
    }
}

/// Classifies a name that a client wants to set.
///
/// # Errors
/// 403 for read-only and reserved names, 400 for a name that is not a valid property key.
pub fn kind(name: &str) -> Result<AttributeKind, AttributeError> {
    match name {
        "name" | "visibility" | "protected" | "os_hidden" | "owner" | "disk_format"
        | "container_format" | "min_disk" | "min_ram" | "tags" => Ok(AttributeKind::Base),
        "created_at" | "updated_at" | "status" | "checksum" | "size" | "virtual_size"
        | "direct_url" | "self" | "file" | "schema" | "stores" | "id" | "os_hash_algo"
        | "os_hash_value" => Err(AttributeError::ReadOnly(name.to_owned())),
        "location" | "locations" | "deleted" | "deleted_at" => {
            Err(AttributeError::Reserved(name.to_owned()))
        }
        _ if name.starts_with(RESERVED_NAMESPACE) => Err(AttributeError::Reserved(name.to_owned())),
        _ if name.is_empty() || name.chars().count() > MAX_TEXT_CHARS => {
            Err(AttributeError::KeyLength(name.to_owned()))
        }
        _ => {
            reject_4_byte_chars(name)?;
            Ok(AttributeKind::Custom)
        }
    }
}

/// Sets one attribute or custom property, adding the property if it does not exist.
///
/// # Errors
/// See [`AttributeError`]. On error, `attributes` is unchanged.
pub fn set(
    attributes: &mut Attributes,
    name: &str,
    value: &Value,
    formats: &ImageFormatConfig,
) -> Result<(), AttributeError> {
    if kind(name)? == AttributeKind::Custom {
        let value = parse_custom_property_value(name, value, formats)?;
        attributes.properties.insert(name.to_owned(), value);
        return Ok(());
    }
    match name {
        "name" => attributes.name = parse_optional_text(name, value)?,
        "owner" => attributes.owner = parse_optional_text(name, value)?,
        "visibility" => {
            let reason = || format!("{value} is not one of community, public, private, shared");
            let parsed = value.as_str().and_then(Visibility::parse);
            attributes.visibility = parsed.ok_or_else(|| AttributeError::schema(name, reason()))?;
        }
        "protected" => attributes.protected = parse_boolean(name, value)?,
        "os_hidden" => attributes.os_hidden = parse_boolean(name, value)?,
        "disk_format" => {
            attributes.disk_format = parse_allowed_image_format(name, value, &formats.disk_formats)?
        }
        "container_format" => {
            attributes.container_format =
                parse_allowed_image_format(name, value, &formats.container_formats)?;
        }
        "min_disk" => attributes.min_disk = parse_integer(name, value)?,
        "min_ram" => attributes.min_ram = parse_integer(name, value)?,
        "tags" => attributes.tags = parse_tags(value)?,
        other => return Err(AttributeError::ReadOnly(other.to_owned())),
    }
    Ok(())
}

/// Validates a single tag, as given in `PUT /v2/images/{id}/tags/{tag}`.
pub fn check_tag(tag: &str) -> Result<(), AttributeError> {
    check_max_text_length("tags", tag)?;
    reject_4_byte_chars(tag)
}

/// Parses a client-supplied image ID.
pub fn image_id(value: &Value) -> Result<ImageId, AttributeError> {
    value
        .as_str()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| AttributeError::schema("id", format!("{value} is not a UUID")))
}

/// Enforces the count and size quotas on properties and tags. A quota is checked only if something it covers was added
/// or changed.
pub fn check_quotas(
    before: Option<&Attributes>,
    after: &Attributes,
    quotas: impl Into<Quotas>,
) -> Result<(), AttributeError> {
    let quotas = quotas.into();
    let is_new_key = |key: &String| before.is_none_or(|old| !old.properties.contains_key(key));
    let is_new_tag = |tag: &String| before.is_none_or(|old| !old.tags.contains(tag));
    if after.properties.keys().any(is_new_key) {
        check_count_quota("properties", after.properties.len(), quotas.properties)?;
    }
    if after.tags.iter().any(is_new_tag) {
        check_count_quota("tags", after.tags.len(), quotas.tags)?;
    }
    check_property_sizes(before, after, quotas)
}

/// Checks the size limits on custom properties. They exist because listing images holds up to 1000 records in memory.
fn check_property_sizes(
    before: Option<&Attributes>,
    after: &Attributes,
    quotas: Quotas,
) -> Result<(), AttributeError> {
    let mut changed = false;
    let mut total = 0_usize;
    for (key, value) in &after.properties {
        let length = value.as_ref().map_or(0, String::len);
        total = total.saturating_add(key.len()).saturating_add(length);
        if before.is_none_or(|before| before.properties.get(key) != Some(value)) {
            changed = true;
            if length > quotas.property_bytes {
                return Err(AttributeError::Length {
                    what: format!("custom property {key}"),
                    attempted: length,
                    limit: quotas.property_bytes,
                });
            }
        }
    }
    if changed && total > quotas.total_property_bytes {
        return Err(AttributeError::Length {
            what: "all custom properties".to_owned(),
            attempted: total,
            limit: quotas.total_property_bytes,
        });
    }
    Ok(())
}

/// Enforces the location quota if the number of locations increased.
pub fn check_locations(
    before: usize,
    after: usize,
    quotas: impl Into<Quotas>,
) -> Result<(), AttributeError> {
    if after > before {
        check_count_quota("locations", after, quotas.into().locations)
    } else {
        Ok(())
    }
}

fn check_count_quota(
    what: &'static str,
    attempted: usize,
    limit: Option<u64>,
) -> Result<(), AttributeError> {
    match limit {
        Some(limit) if attempted as u64 > limit => Err(AttributeError::Quota {
            what,
            attempted: attempted as u64,
            limit,
        }),
        _ => Ok(()),
    }
}

/// Rejects characters above U+FFFF. They are the only ones that take 4 bytes in UTF-8, so their first byte is 0xF0 or
/// higher.
pub fn reject_4_byte_chars(text: &str) -> Result<(), AttributeError> {
    if text.bytes().any(|byte| byte >= 0xF0) {
        Err(AttributeError::WideCharacter)
    } else {
        Ok(())
    }
}

fn check_max_text_length(name: &str, text: &str) -> Result<(), AttributeError> {
    // Check the byte length first: it is cheaper, and never less than the character count.
    if text.len() > MAX_TEXT_CHARS && text.chars().count() > MAX_TEXT_CHARS {
        let reason = format!("longer than {MAX_TEXT_CHARS} characters");
        return Err(AttributeError::schema(name, reason));
    }
    Ok(())
}

fn parse_string_attribute<'v>(name: &str, value: &'v Value) -> Result<&'v str, AttributeError> {
    let text = value.as_str();
    let text = text.ok_or_else(|| invalid_attribute_value_error(name, value, "is not a string"))?;
    reject_4_byte_chars(text)?;
    Ok(text)
}

fn parse_optional_text(name: &str, value: &Value) -> Result<Option<String>, AttributeError> {
    if value.is_null() {
        return Ok(None);
    }
    let text = parse_string_attribute(name, value)?;
    check_max_text_length(name, text)?;
    Ok(Some(text.to_owned()))
}

fn parse_boolean(name: &str, value: &Value) -> Result<bool, AttributeError> {
    value
        .as_bool()
        .ok_or_else(|| invalid_attribute_value_error(name, value, "is not a boolean"))
}

fn parse_integer(name: &str, value: &Value) -> Result<u32, AttributeError> {
    // JSON Schema counts a number such as 1.0 as an integer.
    let is_valid =
        |number: f64| number.fract() == 0.0 && (0.0..=MAX_INTEGER as f64).contains(&number);
    match value.as_f64() {
        Some(number) if is_valid(number) => Ok(number as u32),
        _ => {
            let problem = format!("is not an integer from 0 to {MAX_INTEGER}");
            Err(invalid_attribute_value_error(name, value, &problem))
        }
    }
}

fn parse_allowed_image_format(
    name: &str,
    value: &Value,
    allowed: &[String],
) -> Result<Option<String>, AttributeError> {
    if value.is_null() {
        return Ok(None);
    }
    match value.as_str() {
        Some(text) if allowed.iter().any(|format| format == text) => Ok(Some(text.to_owned())),
        _ => {
            let problem = format!("is not one of {}", allowed.join(", "));
            Err(invalid_attribute_value_error(name, value, &problem))
        }
    }
}

fn parse_tags(value: &Value) -> Result<BTreeSet<String>, AttributeError> {
    let list = value.as_array();
    let list =
        list.ok_or_else(|| invalid_attribute_value_error("tags", value, "is not an array"))?;
    let mut tags = BTreeSet::new();
    for tag in list {
        let tag = parse_string_attribute("tags", tag)?;
        check_max_text_length("tags", tag)?;
        tags.insert(tag.to_owned());
    }
    Ok(tags)
}

/// Validates the value of a custom property. It must be a string, or null where that is allowed, and match the
/// property's definition if there is one.
fn parse_custom_property_value(
    name: &str,
    value: &Value,
    formats: &ImageFormatConfig,
) -> Result<Option<String>, AttributeError> {
    if value.is_null() && formats.properties.is_nullable(name) {
        return Ok(None);
    }
    let text = parse_string_attribute(name, value)?;
    match formats.properties.check(name, text) {
        Ok(()) => Ok(Some(text.to_owned())),
        Err(problem) => Err(invalid_attribute_value_error(name, value, &problem)),
    }
}

/// Creates the error for a value that violates the schema. The message shows at most 64 bytes of the value.
fn invalid_attribute_value_error(name: &str, value: &Value, problem: &str) -> AttributeError {
    let mut text = value.to_string();
    if text.len() > 64 {
        text.truncate(text.floor_char_boundary(64));
        text.push('…');
    }
    AttributeError::schema(name, format!("{text} {problem}"))
}

/// The configured limits on the attributes of one image. `None` means no limit.
#[derive(Debug, Clone, Copy)]
pub struct Quotas {
    /// Maximum number of custom properties.
    pub properties: Option<u64>,
    /// Maximum number of tags.
    pub tags: Option<u64>,
    /// Maximum number of locations.
    pub locations: Option<u64>,
    /// Maximum size of one property's value, in bytes.
    pub property_bytes: usize,
    /// Maximum size of all property names and values together, in bytes.
    pub total_property_bytes: usize,
}
