//! Converts the rows of an image into its registry record.

use std::{collections::BTreeMap, time::Duration};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    copies::is_internal,
    image::{Attributes, Image, Location, Member, MemberStatus, Visibility},
    import::{Import, Progress, STAGE_HOST},
    status::Status,
};
use glimpse_registry::record::ImageRecord;
use serde_json::Value;

use super::{
    ChildRow, FAILED_PROPERTY, IMPORTING_PROPERTY, ImageRows, LOCATIONS, LOCK_PROPERTY, MEMBERS,
    PROPERTIES, find_member, is_staged, public_location_metadata,
};
use crate::{
    glance::columns::{Inconsistencies, parse_json_object},
    s3_keys::is_row_of_location,
    times::restore_subsecond_precision,
};

/// MySQL's column limits: characters in a name, and bytes in a value. SQLite accepts more.
const MAX_NAME_CHARS: usize = 255;
const MAX_VALUE_BYTES: usize = 65_535;

/// How far apart Glance's own writes of `updated_at` and `deleted_at` can be during one deletion.
const MAX_DELETION_TIME: Duration = Duration::from_secs(60);

/// Builds an image's record from its rows, and adds any inconsistencies to `flaws`. `before` is the previous record for
/// that ID. `rows` is `None` if the image was purged.
pub(in crate::glance) fn image_record_from_rows(
    rows: Option<&ImageRows>,
    before: Option<&ImageRecord>,
    flaws: &mut Inconsistencies,
) -> ImageRecord {
    // Keep the record of an unfinished upload, because Glimpse must clean up its data whatever happened to the image.
    let upload = before.and_then(|before| before.upload.clone());
    let mut record = ImageRecord {
        upload,
        ..ImageRecord::default()
    };
    let Some((rows, Ok(id))) = rows.map(|rows| (rows, rows.id.parse())) else {
        return record;
    };
    if let Some(other_id) = &rows.colliding_id {
        flaws.push(format!(
            "a newer row with the id {other_id:?} is not served"
        ));
    }

    let known = before.and_then(|before| before.image.as_ref());
    let status = Status::parse(&rows.status);
    let is_pending = status == Some(Status::PendingDelete);
    if !is_pending && (rows.deleted || status == Some(Status::Deleted)) {
        let stored = rows.deleted_at.or(rows.updated_at).unwrap_or_default();
        record.deleted_at = before.and_then(|before| before.deleted_at).or(Some(stored));
        return record;
    }

    if let Some(before) = before
        && is_pending
        && known.is_some_and(Image::is_deleted)
    {
        // The image was already pending deletion. Keep its previous record, because the rows do not show for certain
        // which child rows were deleted with it. Reload only the locations, which Glance's scrubber deletes one by one.
        let mut record = before.clone();
        if let Some(image) = &mut record.image {
            // The scrubber only marks a row. One that is gone was taken by Glance's purge, which leaves the data.
            let mut purged = std::mem::take(&mut image.locations);
            purged.retain(|location| !rows.has_location_row(&location.url));
            image.locations = build_locations_from_rows(rows, known, flaws);
            image.locations.append(&mut purged);
            if let Some(deleted_at) = rows.postponed_deletion_time() {
                image.updated_at = image.updated_at.max(deleted_at);
            }
        }
        return record;
    }

    let status = status.unwrap_or_else(|| {
        let value = &rows.status;
        flaws.push(format!(
            "its status {value:?} is unknown, so it is served as killed"
        ));
        Status::Killed
    });
    let members = before.map_or(&[][..], |before| &before.members);
    ImageRecord {
        deleted_at: None,
        upload: if status.has_upload() {
            record.upload
        } else {
            None
        },
        members: build_members_from_rows(id, rows, members, flaws),
        out_of_order: before.is_some_and(|before| before.out_of_order),
        image: Some(build_image_from_rows(id, status, rows, known, flaws)),
    }
}

impl ImageRows {
    /// Returns `deleted_at` if the image is pending deletion and that column was set to a later time than `updated_at`.
    /// Glance's scrubber counts the retention from the former, and the reaper from the record's `updated_at`.
    fn postponed_deletion_time(&self) -> Option<Timestamp> {
        let updated_at = self.updated_at.or(self.created_at).unwrap_or_default();
        self.deleted_at.filter(|deleted_at| {
            self.status == Status::PendingDelete.as_str()
                && deleted_at.since(updated_at) > MAX_DELETION_TIME
        })
    }

    /// Returns the property, tag or member rows that are not soft-deleted. After a delayed delete, also returns those
    /// that were soft-deleted together with the image.
    fn undeleted_child_rows<'r>(
        &self,
        children: &'r [ChildRow],
    ) -> impl Iterator<Item = &'r ChildRow> {
        let since = if self.deleted { self.deleted_at } else { None };
        let shares_deletion = move |child: &ChildRow| since.is_some() && child.deleted_at >= since;
        children
            .iter()
            .filter(move |child| !child.deleted || shares_deletion(child))
    }

    /// Returns true if the location at `url` has a row, whatever its status.
    fn has_location_row(&self, url: &str) -> bool {
        let mut rows = self.locations.iter();
        rows.any(|row| is_row_of_location(&row.name, url))
    }

    /// Returns the location rows that are active, or that are pending deletion together with the image.
    pub(super) fn live_locations(&self) -> impl Iterator<Item = &ChildRow> {
        self.locations.iter().filter(|row| match &*row.status {
            "active" => !row.deleted,
            status => status == "pending_delete" && self.status == status,
        })
    }
}

fn build_image_from_rows(
    id: ImageId,
    status: Status,
    rows: &ImageRows,
    known: Option<&Image>,
    flaws: &mut Inconsistencies,
) -> Image {
    let created_at = rows.created_at.unwrap_or_else(|| {
        flaws.push("its created_at is not a valid timestamp".to_owned());
        Timestamp::default()
    });

    let updated_at = rows.postponed_deletion_time().or(rows.updated_at);
    let mut attributes = build_attributes_from_rows(rows, flaws);
    let mut image = Image {
        id,
        row: known.map_or(0, |known| known.row),
        version: known.map_or(0, |known| known.version),
        status,
        import: take_import_state_from_properties(&mut attributes.properties, status, known),
        attributes,
        size: convert_number_column("size", rows.size, flaws),
        virtual_size: convert_number_column("virtual_size", rows.virtual_size, flaws),
        checksum: rows.checksum.clone(),
        os_hash_algo: rows.os_hash_algo.clone(),
        os_hash_value: rows.os_hash_value.clone(),
        created_at: restore_subsecond_precision(created_at, known.map(|known| known.created_at)),
        updated_at: restore_subsecond_precision(
            updated_at.unwrap_or(created_at),
            known.map(|known| known.updated_at),
        ),
        locations: build_locations_from_rows(rows, known, flaws),
        manifest: None,
        upload: None,
    };
    if is_staged(&image) {
        image.attributes.properties.remove(STAGE_HOST);
    }

    let is_same_data = |known: &&Image| {
        let hashes = |image: &Image| {
            (
                image.size,
                image.checksum.clone(),
                image.os_hash_value.clone(),
            )
        };
        let has_data = status == known.status || !image.locations.is_empty();
        has_data && hashes(known) == hashes(&image)
    };
    image.manifest = known.filter(is_same_data).and_then(|known| known.manifest);
    image
}

fn convert_number_column<T: TryFrom<i64>>(
    column: &str,
    value: Option<i64>,
    flaws: &mut Inconsistencies,
) -> Option<T> {
    let (value, number) = (value?, T::try_from(value?).ok());
    flaws.extend(number.is_none().then(|| format!("its {column} is {value}")));
    number
}

fn build_attributes_from_rows(rows: &ImageRows, flaws: &mut Inconsistencies) -> Attributes {
    let is_long = |name: &str| name.chars().count() > MAX_NAME_CHARS;
    if rows.name.as_deref().is_some_and(is_long) {
        flaws.push(format!(
            "its name has more than {MAX_NAME_CHARS} characters"
        ));
    }
    let mut properties = BTreeMap::new();
    for row in rows.undeleted_child_rows(&rows.properties) {
        let value_bytes = row.value.as_ref().map_or(0, String::len);
        if is_long(&row.name) || value_bytes > MAX_VALUE_BYTES {
            let id = row.id;
            flaws.push(format!(
                "{PROPERTIES}, id {id}, exceeds MySQL's column size"
            ));
        }
        properties.insert(row.name.clone(), row.value.clone());
    }
    let tags = rows.undeleted_child_rows(&rows.tags);
    Attributes {
        name: rows.name.clone(),
        visibility: Visibility::parse(&rows.visibility).unwrap_or_else(|| {
            let value = &rows.visibility;
            flaws.push(format!(
                "its visibility {value:?} is unknown, so it is private"
            ));
            Visibility::Private
        }),
        protected: rows.protected,
        os_hidden: rows.os_hidden,
        owner: rows.owner.clone(),
        disk_format: rows.disk_format.clone(),
        container_format: rows.container_format.clone(),
        min_disk: convert_number_column("min_disk", rows.min_disk, flaws).unwrap_or(0),
        min_ram: convert_number_column("min_ram", rows.min_ram, flaws).unwrap_or(0),
        tags: tags.map(|tag| tag.name.clone()).collect(),
        properties,
    }
}

/// Builds the import state, removing the import's lock and progress from `properties`.
fn take_import_state_from_properties(
    properties: &mut BTreeMap<String, Option<String>>,
    status: Status,
    known: Option<&Image>,
) -> Option<Box<Import>> {
    let task = properties
        .get(LOCK_PROPERTY)
        .and_then(|id| id.as_ref()?.parse().ok());
    if task.is_some() {
        properties.remove(LOCK_PROPERTY);
    }
    let [importing, failed] = [IMPORTING_PROPERTY, FAILED_PROPERTY].map(|name| {
        let stores = properties.remove(name)?.unwrap_or_default();
        let stores = stores.split(',').filter(|store| !store.is_empty());
        Some(stores.map(str::to_owned).collect::<Vec<_>>())
    });
    let progress = (importing.is_some() || failed.is_some()).then(|| Progress {
        importing: importing.unwrap_or_default(),
        failed: failed.unwrap_or_default(),
    });
    let before = known.and_then(|known| known.import.as_deref());
    // The rows hold only the import's task and progress. Keep the rest of the previous import state, unless an external
    // writer has changed the image's status.
    let own = if known.is_some_and(|known| known.status == status) {
        before
    } else {
        None
    };
    let import = Import {
        task,
        progress,
        ..own.cloned().unwrap_or_default()
    };
    (before.is_some() || import != Import::default()).then(|| Box::new(import))
}

fn build_members_from_rows(
    id: ImageId,
    rows: &ImageRows,
    known: &[Member],
    flaws: &mut Inconsistencies,
) -> Vec<Member> {
    let mut members = BTreeMap::new();
    for row in rows.undeleted_child_rows(&rows.members) {
        let known = find_member(known, &row.name);
        let created_at = row.created_at.unwrap_or_default();
        let updated_at = row.updated_at.unwrap_or(created_at);
        let member = Member {
            image_id: id,
            member_id: row.name.clone(),
            status: MemberStatus::parse(&row.status).unwrap_or_else(|| {
                let (id, value) = (row.id, &row.status);
                flaws.push(format!(
                    "{MEMBERS}, id {id}, has the unknown status {value:?}"
                ));
                MemberStatus::Pending
            }),
            created_at: restore_subsecond_precision(
                created_at,
                known.map(|known| known.created_at),
            ),
            updated_at: restore_subsecond_precision(
                updated_at,
                known.map(|known| known.updated_at),
            ),
        };
        members.entry(&row.name).or_insert(member);
    }
    members.into_values().collect()
}

/// Returns the image's locations. The placeholder rows that Glance creates during an import have other statuses and are
/// skipped.
fn build_locations_from_rows(
    rows: &ImageRows,
    known: Option<&Image>,
    flaws: &mut Inconsistencies,
) -> Vec<Location> {
    let mut known: Vec<&Location> = known.iter().flat_map(|known| &known.locations).collect();
    let location = |row: &ChildRow| {
        let id = row.id;
        if !row.name.contains("://") {
            flaws.push(format!(
                "{LOCATIONS}, id {id}, is not a URL; it may be encrypted with another key"
            ));
        }
        let mut metadata = row.parse_location_metadata().unwrap_or_else(|| {
            flaws.push(format!(
                "{LOCATIONS}, id {id}, has meta_data that is not a JSON object"
            ));
            BTreeMap::new()
        });
        if let Some(index) = known
            .iter()
            .position(|known| is_row_of_location(&row.name, &known.url))
        {
            let known = known.remove(index);
            if public_location_metadata(known) == metadata {
                return known.clone();
            }
            let own = known.metadata.clone().into_iter();
            metadata.extend(own.filter(|(key, _)| is_internal(key)));
        }
        Location {
            url: row.name.clone(),
            // A Glance with a single store records no store name. Such a location is matched to a store when it is
            // read.
            store: metadata.get("store").cloned().unwrap_or_default(),
            metadata,
        }
    };
    rows.live_locations().map(location).collect()
}

impl ChildRow {
    /// Parses a location's `meta_data`, or returns `None` if it is malformed. Internal keys are dropped, because
    /// clients of Glance can set any key.
    pub(super) fn parse_location_metadata(&self) -> Option<BTreeMap<String, String>> {
        let members = parse_json_object(self.value.as_deref().unwrap_or("null"))?.into_iter();
        let text = |value: Value| match value.as_str() {
            Some(text) => text.to_owned(),
            None => value.to_string(),
        };
        let public = members.filter(|(key, _)| !is_internal(key));
        Some(public.map(|(key, value)| (key, text(value))).collect())
    }
}
