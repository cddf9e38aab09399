//! Loads the rows of an image: its row in `images`, and its properties, tags, members and locations.

mod record;
mod store;

use std::collections::{BTreeMap, btree_map::Entry};

use glimpse_base::Timestamp;
use glimpse_model::{
    copies::is_internal,
    image::{Image, Location, Member},
    status::Status,
};

pub(super) use self::{record::image_record_from_rows, store::Writer};
use super::subjects::{ImageLookup, Subjects};
use crate::{
    connection::Connection,
    error::Result,
    schema::IMAGE,
    target::Dialect,
    value::{Cell, Row, cells},
};

/// The property that locks an image during an import. Its value is the ID of the import task.
const LOCK_PROPERTY: &str = "os_glance_import_task";
/// The properties that report an import's progress: the stores that are pending, and those that have failed.
const IMPORTING_PROPERTY: &str = "os_glance_importing_to_stores";
const FAILED_PROPERTY: &str = "os_glance_failed_import";

const PROPERTIES: &str = "image_properties";
const TAGS: &str = "image_tags";
const MEMBERS: &str = "image_members";
const LOCATIONS: &str = "image_locations";

/// A row of `images` with all rows that refer to it, including soft-deleted ones. Child rows are sorted by ID.
#[derive(Debug, Default)]
pub(super) struct ImageRows {
    /// The image ID as spelled in the row, with its original case.
    id: String,
    /// The ID of a newer row that differs from this row's ID only in case.
    colliding_id: Option<String>,
    status: String,
    deleted: bool,
    created_at: Option<Timestamp>,
    updated_at: Option<Timestamp>,
    deleted_at: Option<Timestamp>,
    name: Option<String>,
    visibility: String,
    protected: bool,
    os_hidden: bool,
    owner: Option<String>,
    disk_format: Option<String>,
    container_format: Option<String>,
    min_disk: Option<i64>,
    min_ram: Option<i64>,
    size: Option<i64>,
    virtual_size: Option<i64>,
    checksum: Option<String>,
    os_hash_algo: Option<String>,
    os_hash_value: Option<String>,
    properties: Vec<ChildRow>,
    tags: Vec<ChildRow>,
    members: Vec<ChildRow>,
    locations: Vec<ChildRow>,
}

/// A property, tag, member or location row of an image.
#[derive(Debug)]
struct ChildRow {
    id: i64,
    deleted: bool,
    deleted_at: Option<Timestamp>,
    /// The property name, the tag, the member ID or the decrypted location URL.
    name: String,
    /// The property value, or the location's `meta_data`.
    value: Option<String>,
    /// The status of a member or a location.
    status: String,
    /// The creation time. It is loaded only for members.
    created_at: Option<Timestamp>,
    updated_at: Option<Timestamp>,
}

const DELETED: &str = "deleted, CAST(deleted_at AS CHAR)";
const TIMES: &str = "CAST(created_at AS CHAR), CAST(updated_at AS CHAR)";

/// Returns the key under which the rows of `id` are grouped, normally the ID in lower case.
///
/// In SQLite, a client of Glance can create an image whose ID differs from another's only in case. Glimpse looks up
/// only the all-lower-case and all-upper-case spellings, so a mixed-case ID is its own key.
pub(super) fn normalize_image_id(dialect: Dialect, id: &str) -> String {
    if dialect == Dialect::MySql || id == id.to_ascii_uppercase() {
        id.to_ascii_lowercase()
    } else {
        id.to_owned()
    }
}

/// Loads the rows of the images in `subjects`, keyed by [`normalize_image_id`]. Also returns whether a child row was
/// found without an image of exactly its ID.
///
/// The `images` row is read first, with the SQL suffix `lock`. Glance updates that row in every transaction that
/// changes more than one of an image's tables, so no such transaction is seen half applied.
pub(super) async fn load_image_rows(
    db: &mut Connection,
    subjects: &Subjects,
    lock: &str,
) -> Result<(BTreeMap<String, ImageRows>, bool)> {
    let mut all = BTreeMap::<_, ImageRows>::new();
    let Some(last_image) = subjects.images.last() else {
        return Ok((all, false));
    };

    let dialect = db.dialect();
    let mut join = String::new();
    let (condition, values) = match (dialect, &subjects.lookup) {
        (Dialect::Sqlite, _) | (_, ImageLookup::List) => db.id_in_clause(&subjects.images),
        (Dialect::MySql, ImageLookup::RangeFrom(start)) => (
            "BETWEEN ? AND ?".to_owned(),
            cells![start.as_str(), last_image.as_str()],
        ),
        (Dialect::MySql, ImageLookup::InboxJoin(first, last)) => {
            join = format!(
                "(SELECT subject FROM glimpse_inbox WHERE id BETWEEN ? AND ? AND kind = '{IMAGE}') queued STRAIGHT_JOIN "
            );
            ("= subject".to_owned(), cells![*first, *last])
        }
    };

    let sql = format!(
        "SELECT id, status, {DELETED}, {TIMES}, name, visibility, protected, os_hidden, owner, disk_format, container_format, \
         min_disk, min_ram, size, virtual_size, checksum, os_hash_algo, os_hash_value \
         FROM {join}images{} WHERE id {condition}{lock}",
        db.primary_key_hint()
    );
    let mut found = Vec::with_capacity(subjects.images.len());
    let add = |row: Row| found.push(parse_image_row(row));
    db.for_each_row(&sql, &values, add).await?;
    // If two IDs differ only in case, the older row counts as the image and the newer one as a collision.
    found.sort_by_cached_key(|rows| rows.created_at);
    for rows in found {
        match all.entry(normalize_image_id(dialect, &rows.id)) {
            Entry::Vacant(slot) => drop(slot.insert(rows)),
            // A join repeats the rows of an image that is in the inbox twice.
            Entry::Occupied(same) if same.get().id == rows.id => {}
            Entry::Occupied(older) => older.into_mut().colliding_id = Some(rows.id),
        }
    }

    type Accessor = fn(&mut ImageRows) -> &mut Vec<ChildRow>;
    let children: [(&str, &str, Accessor); 4] = [
        (PROPERTIES, "name, value", |rows| &mut rows.properties),
        (TAGS, "value", |rows| &mut rows.tags),
        (
            MEMBERS,
            &format!("`member`, NULL, status, {TIMES}"),
            |rows| &mut rows.members,
        ),
        (LOCATIONS, "value, meta_data, status", |rows| {
            &mut rows.locations
        }),
    ];
    let mut may_have_orphans = false;
    for (table, columns, children_mut) in children {
        let sql = format!(
            "SELECT image_id, id, {DELETED}, {columns} FROM {join}{table} WHERE image_id {condition}"
        );
        for (id, run) in query_child_rows(db, &sql, &values).await? {
            let has_same_id = |rows: &&mut ImageRows| dialect == Dialect::MySql || rows.id == id;
            if let Some(rows) = all
                .get_mut(&normalize_image_id(dialect, &id))
                .filter(has_same_id)
            {
                may_have_orphans |= rows.id != id;
                let children = children_mut(rows);
                if children.is_empty() {
                    *children = run;
                } else {
                    children.extend(run);
                }
            } else {
                may_have_orphans = true;
            }
        }

        // Sort in Rust, because with ORDER BY the server might scan the whole table.
        for rows in all.values_mut() {
            let children = children_mut(rows);
            children.sort_by_key(|child| child.id);
            children.dedup_by_key(|child| child.id);
        }
    }

    for location in all.values_mut().flat_map(|rows| &mut rows.locations) {
        if let Some(url) = db
            .cipher()
            .and_then(|cipher| cipher.decrypt_url(&location.name))
        {
            location.name = url;
        }
    }
    Ok((all, may_have_orphans))
}

/// Returns each run of rows that have the same image ID. The rows of an image normally arrive together.
async fn query_child_rows(
    db: &mut Connection,
    sql: &str,
    values: &[Cell],
) -> Result<Vec<(String, Vec<ChildRow>)>> {
    let mut runs = Vec::<(String, Vec<ChildRow>)>::new();
    let add = |mut row: Row| {
        let id = row.bytes().unwrap_or_default();
        let child = parse_image_child_row(row);
        match runs.last_mut() {
            Some((last, children)) if last.as_bytes() == id.as_slice() => children.push(child),
            Some(_) | None => runs.push((String::from_utf8_lossy(&id).into_owned(), vec![child])),
        }
    };
    db.for_each_row(sql, values, add).await?;
    Ok(runs)
}

fn parse_image_row(mut row: Row) -> ImageRows {
    ImageRows {
        id: row.text_or_empty(),
        status: row.text_or_empty(),
        deleted: row.flag(),
        deleted_at: row.time(),
        created_at: row.time(),
        updated_at: row.time(),
        name: row.text(),
        visibility: row.text_or_empty(),
        protected: row.flag(),
        os_hidden: row.flag(),
        owner: row.text(),
        disk_format: row.text(),
        container_format: row.text(),
        min_disk: row.int(),
        min_ram: row.int(),
        size: row.int(),
        virtual_size: row.int(),
        checksum: row.text(),
        os_hash_algo: row.text(),
        os_hash_value: row.text(),
        ..ImageRows::default()
    }
}

fn parse_image_child_row(mut row: Row) -> ChildRow {
    ChildRow {
        id: row.number(),
        deleted: row.flag(),
        deleted_at: row.time(),
        name: row.text_or_empty(),
        value: row.text(),
        status: row.text_or_empty(),
        created_at: row.time(),
        updated_at: row.time(),
    }
}

/// Finds a member in the member list of a record, which is ordered by member ID.
fn find_member<'m>(members: &'m [Member], id: &str) -> Option<&'m Member> {
    let index = members.binary_search_by(|member| member.member_id.as_str().cmp(id));
    members.get(index.ok()?)
}

/// Returns true if a node has staged data for the image that awaits an import. Glance's rows then need a property that
/// names the staging host, which the registry's record does not have.
fn is_staged(image: &Image) -> bool {
    image.status == Status::Uploading
        && image
            .import
            .as_ref()
            .is_some_and(|import| import.staged.is_some())
}

/// Returns the metadata to store in a location's `meta_data` column. Internal keys are omitted, because Glance would
/// show them to its clients.
fn public_location_metadata(location: &Location) -> BTreeMap<String, String> {
    let mut metadata = location.metadata.clone();
    metadata.retain(|key, _| !is_internal(key));
    if !location.store.is_empty() {
        metadata.insert("store".to_owned(), location.store.clone());
    }
    metadata
}
