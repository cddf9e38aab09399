//! The types of the events that notifications report.

/// The event type of a download.
pub const IMAGE_SEND: &str = "image.send";

/// The type of every event that can be recorded.
pub const EVENT_TYPES: &[&str] = &[
    "image.create",
    "image.update",
    "image.delete",
    "image.prepare",
    "image.upload",
    "image.activate",
    IMAGE_SEND,
    "image.temp_url",
    "image.member.create",
    "image.member.update",
    "image.member.delete",
    "task.create",
    "task.run",
    "task.processing",
    "task.success",
    "task.failure",
    "task.delete",
    "metadef_namespace.create",
    "metadef_namespace.update",
    "metadef_namespace.delete",
    "metadef_namespace.delete_objects",
    "metadef_namespace.delete_properties",
    "metadef_namespace.delete_tags",
    "metadef_object.create",
    "metadef_object.update",
    "metadef_object.delete",
    "metadef_property.create",
    "metadef_property.update",
    "metadef_property.delete",
    "metadef_resource_type.create",
    "metadef_resource_type.delete",
    "metadef_tag.create",
    "metadef_tag.update",
    "metadef_tag.delete",
];

/// Returns true if `name` is the event type itself, or the part of it before a dot, such as `image` or `image.member`.
pub fn is_in_group(event_type: &str, name: &str) -> bool {
    let rest = event_type.strip_prefix(name);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
