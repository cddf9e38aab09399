//! The payloads of the events of images, members and tasks, as `glance/notifier.py` builds them. Like Glance's, they
//! contain no locations, and no input or message of a task.

use std::{collections::BTreeSet, fmt::Display};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::{Image, Member, Visibility};
use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::{Value, json};

use crate::task::Task;

/// Serializes as an ISO 8601 string.
pub(crate) struct IsoTime(pub(crate) Timestamp);

impl Serialize for IsoTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&String::from_utf8_lossy(&self.0.iso_8601()))
    }
}

/// Serializes as the value's text form.
struct Text<T>(T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// The fields of a record, followed by the two that say whether it was deleted.
#[derive(Serialize)]
pub(crate) struct WithDeletion<T> {
    #[serde(flatten)]
    pub(crate) fields: T,
    pub(crate) deleted: bool,
    pub(crate) deleted_at: Option<IsoTime>,
}

/// The fields of an image. It borrows them, because most writes build one.
#[derive(Serialize)]
pub(crate) struct ImagePayload<'a> {
    id: Text<ImageId>,
    name: Option<&'a str>,
    status: &'static str,
    created_at: IsoTime,
    updated_at: IsoTime,
    min_disk: u32,
    min_ram: u32,
    protected: bool,
    checksum: Option<&'a str>,
    owner: Option<&'a str>,
    disk_format: Option<&'a str>,
    container_format: Option<&'a str>,
    size: Option<u64>,
    virtual_size: Option<u64>,
    is_public: bool,
    visibility: &'static str,
    properties: Properties<'a>,
    tags: &'a BTreeSet<String>,
}

impl<'a> ImagePayload<'a> {
    pub(crate) fn new(image: &'a Image) -> Self {
        let attributes = &image.attributes;
        Self {
            id: Text(image.id),
            name: attributes.name.as_deref(),
            status: image.status.as_str(),
            created_at: IsoTime(image.created_at),
            updated_at: IsoTime(image.updated_at),
            min_disk: attributes.min_disk,
            min_ram: attributes.min_ram,
            protected: attributes.protected,
            checksum: image.checksum.as_deref(),
            owner: attributes.owner.as_deref(),
            disk_format: attributes.disk_format.as_deref(),
            container_format: attributes.container_format.as_deref(),
            size: image.size,
            virtual_size: image.virtual_size,
            is_public: attributes.visibility == Visibility::Public,
            visibility: attributes.visibility.as_str(),
            properties: Properties(image),
            tags: &attributes.tags,
        }
    }
}

/// Serializes an image's properties, including those in which Glance keeps the state of an import.
struct Properties<'a>(&'a Image);

impl Serialize for Properties<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in &self.0.attributes.properties {
            map.serialize_entry(name, value)?;
        }
        let import = self.0.import.as_deref();
        if let Some(task) = import.and_then(|import| import.task) {
            map.serialize_entry("os_glance_import_task", &Text(task))?;
        }
        if let Some(progress) = import.and_then(|import| import.progress.as_ref()) {
            let importing = progress.importing.join(",");
            map.serialize_entry("os_glance_importing_to_stores", &importing)?;
            map.serialize_entry("os_glance_failed_import", &progress.failed.join(","))?;
        }
        map.end()
    }
}

/// The payload of `image.prepare`, which names the store, and of `image.upload`.
#[derive(Serialize)]
pub(crate) struct TransferPayload<'a> {
    #[serde(flatten)]
    image: ImagePayload<'a>,
    os_glance_importing_to_stores: &'a [String],
    os_glance_failed_import: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    backend: Option<&'a str>,
}

impl<'a> TransferPayload<'a> {
    pub(crate) fn new(image: &'a Image, backend: Option<&'a str>) -> Self {
        let import = image.import.as_deref();
        let progress = import.and_then(|import| import.progress.as_ref());
        let importing = progress.map(|progress| progress.importing.as_slice());
        let failed = progress.map(|progress| progress.failed.as_slice());
        Self {
            image: ImagePayload::new(image),
            os_glance_importing_to_stores: importing.unwrap_or_default(),
            os_glance_failed_import: failed.unwrap_or_default(),
            backend,
        }
    }
}

pub(crate) fn member_event_payload(member: &Member) -> Value {
    json!({
        "image_id": Text(member.image_id),
        "member_id": member.member_id,
        "status": member.status.as_str(),
        "created_at": IsoTime(member.created_at),
        "updated_at": IsoTime(member.updated_at),
    })
}

/// Returns the fields of a task. As in Glance, a task that has no expiry time yet shows the time `now`.
pub(crate) fn task_event_payload(task: &Task, now: Timestamp) -> Value {
    json!({
        "id": Text(task.id),
        "type": task.made.kind.as_str(),
        "status": task.status.as_str(),
        "result": null,
        "owner": task.made.owner,
        "message": null,
        "expires_at": IsoTime(task.expires_at.unwrap_or(now)),
        "created_at": IsoTime(task.created_at),
        "updated_at": IsoTime(task.updated_at),
    })
}
