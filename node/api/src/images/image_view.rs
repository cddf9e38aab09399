//! Serializes images to JSON. Show and list requests spend most of their time here, so it writes bytes directly.

use std::cmp::Reverse;

use glimpse_auth::{Context, policy::protection::Action};
use glimpse_base::timestamp;
use glimpse_data::stores::{location_repair::has_store_names, resolve::is_unnamed};
use glimpse_http::outbound::without_credentials;
use glimpse_model::{
    copies::is_internal,
    image::{Attributes, Image, Location},
    import::Import,
    status::Status,
};
use glimpse_protocol::attribute::LAST_IMPORT_ERROR;

use crate::{authorize, state::ApiState};

/// Internal properties that are never shown to clients.
const HIDDEN_PROPERTIES: [&str; 2] = [glimpse_model::import::STAGE_HOST, "os_glance_hash_op_host"];

/// Returns true if every record has a field with this name. Version 1 of the Image API accepted a property of any name,
/// and Glance shows the field instead of such a property.
fn is_field_name(name: &str) -> bool {
    matches!(
        name,
        "id" | "name"
            | "status"
            | "visibility"
            | "protected"
            | "os_hidden"
            | "owner"
            | "disk_format"
            | "container_format"
            | "min_disk"
            | "min_ram"
            | "size"
            | "virtual_size"
            | "checksum"
            | "os_hash_algo"
            | "os_hash_value"
            | "created_at"
            | "updated_at"
            | "tags"
            | "self"
            | "file"
            | "schema"
    )
}

/// Initial buffer capacity for a typical image record.
pub(crate) const TYPICAL_JSON_BYTES: usize = 1024;

/// Returns an upper bound on the bytes that [`write_image_json`] appends for an image with these attributes, assuming
/// locations of typical size.
pub(crate) fn max_image_json_bytes(attributes: &Attributes) -> usize {
    /// Allowance for the fields that have their own limits (names, tags, hashes, locations) and for JSON punctuation.
    const REST: usize = 16 << 10;
    /// Worst-case expansion of one byte: a control character is escaped like `\u0001`.
    const ESCAPED: usize = 6;
    let properties = attributes.properties.iter();
    let text: usize = properties
        .map(|(name, value)| name.len() + value.as_ref().map_or(0, String::len) + 1)
        .chain(attributes.tags.iter().map(|tag| tag.len() + 1))
        .sum();
    REST + text * ESCAPED
}

/// Appends the image as JSON, omitting what the caller may not see.
pub(crate) fn write_image_json(
    out: &mut Vec<u8>,
    app: &ApiState,
    context: &Context,
    image: &Image,
) {
    let attributes = &image.attributes;
    let mut id = [0; uuid::fmt::Hyphenated::LENGTH];
    let id = uuid::Uuid::from_bytes(image.id.0)
        .hyphenated()
        .encode_lower(&mut id)
        .as_bytes();

    out.extend_from_slice(b"{\"id\":\"");
    out.extend_from_slice(id);
    out.extend_from_slice(b"\",\"name\":");
    write_json_string_or_null(out, attributes.name.as_deref());
    out.extend_from_slice(b",\"status\":\"");
    out.extend_from_slice(image.status.as_str().as_bytes());
    out.extend_from_slice(b"\",\"visibility\":\"");
    out.extend_from_slice(attributes.visibility.as_str().as_bytes());
    out.extend_from_slice(b"\",\"protected\":");
    write_json_scalar(out, attributes.protected);
    out.extend_from_slice(b",\"os_hidden\":");
    write_json_scalar(out, attributes.os_hidden);
    out.extend_from_slice(b",\"owner\":");
    write_json_string_or_null(out, attributes.owner.as_deref());
    out.extend_from_slice(b",\"disk_format\":");
    write_json_string_or_null(out, attributes.disk_format.as_deref());
    out.extend_from_slice(b",\"container_format\":");
    write_json_string_or_null(out, attributes.container_format.as_deref());
    out.extend_from_slice(b",\"min_disk\":");
    write_json_scalar(out, attributes.min_disk);
    out.extend_from_slice(b",\"min_ram\":");
    write_json_scalar(out, attributes.min_ram);
    out.extend_from_slice(b",\"size\":");
    write_json_scalar(out, image.size);
    out.extend_from_slice(b",\"virtual_size\":");
    write_json_scalar(out, image.virtual_size);
    out.extend_from_slice(b",\"checksum\":");
    write_json_string_or_null(out, image.checksum.as_deref());
    out.extend_from_slice(b",\"os_hash_algo\":");
    write_json_string_or_null(out, image.os_hash_algo.as_deref());
    out.extend_from_slice(b",\"os_hash_value\":");
    write_json_string_or_null(out, image.os_hash_value.as_deref());
    out.extend_from_slice(b",\"created_at\":\"");
    timestamp::write(out, image.created_at);
    out.extend_from_slice(b"\",\"updated_at\":\"");
    timestamp::write(out, image.updated_at);
    out.extend_from_slice(b"\",\"tags\":[");
    write_comma_separated(out, &attributes.tags, |out, tag| {
        write_json_string(out, tag)
    });
    out.extend_from_slice(b"],\"self\":\"/v2/images/");
    out.extend_from_slice(id);
    out.extend_from_slice(b"\",\"file\":\"/v2/images/");
    out.extend_from_slice(id);
    out.extend_from_slice(b"/file\",\"schema\":\"/v2/schemas/image\"");
    // Ask once per image, because each call to the policy costs two atomic operations.
    let is_protected = !attributes.properties.is_empty() && app.policy.has_protections();
    for (name, value) in &attributes.properties {
        if HIDDEN_PROPERTIES.contains(&name.as_str())
            || is_field_name(name)
            || is_protected && !app.policy.may(Action::Read, name, context)
        {
            continue;
        }
        // The schema allows null only for a property that it defines, but an old row can have it for any.
        let value = match value {
            None if !app
                .config
                .image_format
                .properties
                .definitions()
                .contains_key(name) =>
            {
                Some("")
            }
            None | Some(_) => value.as_deref(),
        };
        write_json_property(out, name, value);
    }
    if let Some(import) = &image.import {
        write_import_properties(out, context, image, import);
    }
    if image.is_lost() && is_owner_or_admin(context, image) {
        write_data_lost_property(out, image);
    }
    write_visible_location_fields(out, app, context, image);
    out.push(b'}');
}

/// Returns whether the caller owns the image or is an admin.
fn is_owner_or_admin(context: &Context, image: &Image) -> bool {
    let owner = &image.attributes.owner;
    context.is_admin || owner.is_some() && *owner == context.project_id
}

/// Appends the property `os_glance_data_error`, which tells clients that no intact copy of an active image is left. The
/// image's other fields are shown unchanged, because a copy may still be restored.
fn write_data_lost_property(out: &mut Vec<u8>, image: &Image) {
    out.extend_from_slice(b",\"os_glance_data_error\":\"No intact copy of the data is left: ");
    write_comma_separated(out, &image.locations, |out, location| {
        write_json_escaped(out, location.defect().unwrap_or_default());
        write_json_escaped(out, " in store ");
        write_json_escaped(out, &location.store);
    });
    out.push(b'"');
}

/// Appends the properties that describe an import. Everyone sees its progress and the ID of the task that is importing
/// the image, but only the owner and admins see why the last import failed.
fn write_import_properties(out: &mut Vec<u8>, context: &Context, image: &Image, import: &Import) {
    if let Some(progress) = &import.progress {
        for (name, stores) in [
            ("os_glance_importing_to_stores", &progress.importing),
            ("os_glance_failed_import", &progress.failed),
        ] {
            out.extend_from_slice(b",\"");
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(b"\":\"");
            write_comma_separated(out, stores, |out, store| write_json_escaped(out, store));
            out.push(b'"');
        }
    }
    if let Some(task) = import.task {
        write_json_property(out, "os_glance_import_task", Some(&task.to_string()));
    }
    if let Some(failure) = &import.failure
        && is_owner_or_admin(context, image)
    {
        write_json_property(out, LAST_IMPORT_ERROR, Some(failure.as_str()));
    }
}

/// Appends `stores`, `direct_url` and `locations` if the caller may see them. Only admins see the locations of a
/// deactivated image.
fn write_visible_location_fields(
    out: &mut Vec<u8>,
    app: &ApiState,
    context: &Context,
    image: &Image,
) {
    let withheld = image.status == Status::Deactivated && !context.is_admin;
    let sorted;
    let locations: &[Location] = if withheld {
        &[]
    } else if image
        .locations
        .is_sorted_by_key(|location| location_sort_key(app, location))
    {
        &image.locations
    } else {
        sorted = sort_locations_by_store_weight(app, image.locations.clone());
        &sorted
    };

    let has_names = has_store_names(app);
    let mut named = locations
        .iter()
        .filter(|at| !is_unnamed(&at.store))
        .peekable();
    // A client that copies or moves an image must see where it is, even if the replaced Glance showed no stores.
    if (has_names || has_several_writable_stores(app)) && named.peek().is_some() {
        out.extend_from_slice(b",\"stores\":\"");
        write_comma_separated(out, named, |out, location| {
            write_json_escaped(out, &location.store);
        });
        out.push(b'"');
    }

    let api = &app.config.api;
    let is_for_cloning = |at: &Location| super::clones::is_shown_for_cloning(context, image, at);
    let shows_list = api.show_multiple_locations || locations.iter().any(is_for_cloning);
    if !api.show_image_direct_url && !shows_list {
        return;
    }

    let may_see = authorize::may_see_locations(&app.policy, context, image);
    let locations = if may_see { locations } else { &[] };
    // Cinder ignores `locations` in a record without `direct_url`.
    let best = locations
        .iter()
        .filter(|at| !super::clones::is_damaged_clone_source(at))
        .find(|at| api.show_image_direct_url || is_for_cloning(at));
    if let Some(best) = best {
        out.extend_from_slice(b",\"direct_url\":");
        write_json_string(out, &without_credentials(&best.url));
    }
    if shows_list {
        // The configured list is complete, because a `PATCH` refers to its positions.
        let shown = locations
            .iter()
            .filter(|at| api.show_multiple_locations || is_for_cloning(at));
        out.extend_from_slice(b",\"locations\":[");
        write_comma_separated(out, shown, |out, location| {
            write_location_json(out, location, has_names);
        });
        out.push(b']');
    }
}

fn has_several_writable_stores(app: &ApiState) -> bool {
    let stores = app.stores.by_name.values();
    stores
        .filter(|named| named.store.capabilities().writable)
        .count()
        > 1
}

/// Sorts locations as clients see them: highest store weight first, equal weights in stored order.
pub(crate) fn sort_locations_by_store_weight(
    app: &ApiState,
    mut locations: Vec<Location>,
) -> Vec<Location> {
    locations.sort_by_key(|location| location_sort_key(app, location));
    locations
}

/// Returns a location's sort key. A store that is not configured has weight 0.
fn location_sort_key(app: &ApiState, location: &Location) -> Reverse<i64> {
    let store = app.stores.get(&location.store);
    Reverse(store.map_or(0, |store| store.weight))
}

/// Appends `{"url":..., "metadata":{...}}`. Without `has_store_names`, the store is shown only if it was recorded.
pub(crate) fn write_location_json(out: &mut Vec<u8>, location: &Location, has_store_names: bool) {
    out.extend_from_slice(b"{\"url\":");
    write_json_string(out, &without_credentials(&location.url));
    out.extend_from_slice(b",\"metadata\":{");
    let store = if has_store_names {
        Some(&location.store)
    } else {
        location.metadata.get("store")
    };
    let store = store.filter(|name| !is_unnamed(name));
    let store = store.map(|name| ("store", name));
    let others = location
        .metadata
        .iter()
        .map(|(name, value)| (name.as_str(), value));
    let others = others.filter(|(name, _)| *name != "store" && !is_internal(name));
    write_comma_separated(
        out,
        store.into_iter().chain(others),
        |out, (name, value)| {
            write_json_string(out, name);
            out.push(b':');
            write_json_string(out, value);
        },
    );
    out.extend_from_slice(b"}}");
}

/// Appends the items with commas between them.
pub(crate) fn write_comma_separated<T>(
    out: &mut Vec<u8>,
    items: impl IntoIterator<Item = T>,
    mut write: impl FnMut(&mut Vec<u8>, T),
) {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(out, item);
    }
}

/// Appends a JSON string.
pub(crate) fn write_json_string(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    write_json_escaped(out, text);
    out.push(b'"');
}

/// Appends `text` with JSON escaping but without the surrounding quotes (RFC 8259 7).
fn write_json_escaped(out: &mut Vec<u8>, text: &str) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    if !text
        .bytes()
        .any(|byte| byte < 0x20 || byte == b'"' || byte == b'\\')
    {
        out.extend_from_slice(text.as_bytes());
        return;
    }
    for byte in text.bytes() {
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            0..0x20 => {
                let digit = |nibble: u8| HEX.get(usize::from(nibble)).copied().unwrap_or(b'0');
                out.extend_from_slice(b"\\u00");
                out.push(digit(byte >> 4));
                out.push(digit(byte & 0xF));
            }
            other => out.push(other),
        }
    }
}

/// Appends `,"name":value` to an open JSON object.
fn write_json_property(out: &mut Vec<u8>, name: &str, value: Option<&str>) {
    out.push(b',');
    write_json_string(out, name);
    out.push(b':');
    write_json_string_or_null(out, value);
}

fn write_json_string_or_null(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(text) => write_json_string(out, text),
        None => out.extend_from_slice(b"null"),
    }
}

/// Appends a boolean, a number or null.
fn write_json_scalar(out: &mut Vec<u8>, value: impl serde::Serialize) {
    // Writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(out, &value);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn json_strings_round_trip(text in any::<String>()) {
            let mut out = Vec::new();
            write_json_string(&mut out, &text);
            let read: String = serde_json::from_slice(&out).unwrap();
            prop_assert_eq!(read, text);
        }
    }

    #[test]
    fn json_strings_escape_control_characters() {
        let mut out = Vec::new();
        write_json_string(&mut out, "a\"\\\n\r\t\u{1}\u{1f}é");
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "\"a\\\"\\\\\\n\\r\\t\\u0001\\u001fé\""
        );
    }

    #[test]
    fn location_json_has_one_store_key() {
        let mut out = Vec::new();
        let metadata = [("store", "other"), ("k", "v")]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into();
        write_location_json(
            &mut out,
            &Location {
                url: "file:///x".into(),
                store: "local".into(),
                metadata,
            },
            true,
        );
        let value: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            value,
            serde_json::json!({"url": "file:///x", "metadata": {"store": "local", "k": "v"}})
        );
    }

    #[test]
    fn location_json_omits_credentials() {
        for scheme in ["s3", "swift+https", "vsphere"] {
            let old = Location {
                url: format!("{scheme}://user:se/cr@et@host/a/b"),
                store: String::new(),
                metadata: [].into(),
            };
            let mut out = Vec::new();
            write_location_json(&mut out, &old, true);
            let shown: serde_json::Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(shown["url"], format!("{scheme}://host/a/b"));
        }
    }
}
