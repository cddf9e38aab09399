//! The rows of an image: `images`, and its properties, tags, members and locations.

mod record;
mod store;

use std::collections::{BTreeMap, btree_map::Entry};

use glimpse_registry::{
    copies::is_internal,
    image::{Image, Location, Timestamp},
    record::Record,
    status::Status,
};

pub(super) use self::{record::record, store::Writer};
use super::{Changed, Subjects, among};
use crate::{
    cipher::Cipher,
    connection::Connection,
    error::Result,
    target::Dialect,
    value::{Row, cells},
};

/// The property that is the lock of an import (image-api 3.2).
const LOCK: &str = "os_glance_import_task";
/// Those that tell its progress.
const IMPORTING: &str = "os_glance_importing_to_stores";
const FAILED: &str = "os_glance_failed_import";

const PROPERTIES: &str = "image_properties";
const TAGS: &str = "image_tags";
const MEMBERS: &str = "image_members";
const LOCATIONS: &str = "image_locations";

/// A row of `images`, and all rows that refer to it, deleted ones too, by their ids.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// As it is spelled.
    id: String,
    /// A younger row with that id in another case.
    twin: Option<String>,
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
    properties: Vec<Child>,
    tags: Vec<Child>,
    members: Vec<Child>,
    locations: Vec<Child>,
}

/// A row that refers to an image.
#[derive(Debug)]
struct Child {
    id: i64,
    deleted: bool,
    deleted_at: Option<Timestamp>,
    /// Of a property; the tag; the member; the URL, decrypted.
    name: String,
    /// Of a property; a location's `meta_data`.
    value: Option<String>,
    /// Of a member or a location.
    status: String,
    /// Of a member.
    created_at: Option<Timestamp>,
    updated_at: Option<Timestamp>,
}

const DELETED: &str = "deleted, CAST(deleted_at AS CHAR)";
const TIMES: &str = "CAST(created_at AS CHAR), CAST(updated_at AS CHAR)";

/// What the rows of an id go by: it in lower case. In SQLite clients of Glance can make one row for each spelling of somebody
/// else's id, and only two of those can be looked up: the others go by themselves.
pub(super) fn name(dialect: Dialect, id: &str) -> String {
    match dialect == Dialect::MySql || id == id.to_ascii_uppercase() {
        true => id.to_ascii_lowercase(),
        false => id.to_owned(),
    }
}

/// By their [`name`]s. The row of an image is read first, with the `lock`: Glance changes it in every transaction that changes
/// more than one of its tables, so none of those is seen in half.
pub(super) async fn load(
    db: &mut Connection,
    cipher: Option<&Cipher>,
    subjects: &Subjects,
    lock: &str,
) -> Result<BTreeMap<String, Rows>> {
    let mut all = BTreeMap::<_, Rows>::new();
    let (list, values) = match &*subjects.images {
        [] => return Ok(all),
        // In SQLite the other spelling of an id lies elsewhere.
        [first, .., last] if subjects.are_neighbours && db.dialect() == Dialect::MySql => {
            ("BETWEEN ? AND ?".to_owned(), cells![&**first, &**last])
        }
        ids => among(db, ids),
    };
    let sql = format!(
        "SELECT id, status, {DELETED}, {TIMES}, name, visibility, protected, os_hidden, owner, disk_format, container_format, \
         min_disk, min_ram, size, virtual_size, checksum, os_hash_algo, os_hash_value FROM images{} WHERE id {list}{lock}",
        db.by_key()
    );
    let dialect = db.dialect();
    let mut found = Vec::from_iter(db.query(&sql, &values).await?.into_iter().map(image));
    // Of two of one name the older is the image.
    found.sort_by_key(|rows| rows.created_at);
    for rows in found {
        match all.entry(name(dialect, &rows.id)) {
            Entry::Vacant(place) => drop(place.insert(rows)),
            Entry::Occupied(older) => older.into_mut().twin = Some(rows.id),
        }
    }
    type Place = fn(&mut Rows) -> &mut Vec<Child>;
    let children: [(&str, &str, Place); 4] = [
        (PROPERTIES, "name, value", |it| &mut it.properties),
        (TAGS, "value", |it| &mut it.tags),
        (MEMBERS, &format!("`member`, NULL, status, {TIMES}"), |it| {
            &mut it.members
        }),
        (LOCATIONS, "value, meta_data, status", |it| {
            &mut it.locations
        }),
    ];
    for (table, columns, place) in children {
        let sql =
            format!("SELECT image_id, id, {DELETED}, {columns} FROM {table} WHERE image_id {list}");
        for mut row in db.query(&sql, &values).await? {
            let id = row.word();
            let is_its = |rows: &&mut Rows| dialect == Dialect::MySql || rows.id == id;
            if let Some(rows) = all.get_mut(&name(dialect, &id)).filter(is_its) {
                place(rows).push(child(row));
            }
        }
        // Not by the server, which might walk the whole table for it.
        (all.values_mut()).for_each(|rows| place(rows).sort_by_key(|child| child.id));
    }
    for location in all.values_mut().flat_map(|rows| &mut rows.locations) {
        let url = cipher.and_then(|cipher| cipher.open_url(&location.name));
        location.name = url.unwrap_or_else(|| location.name.clone());
    }
    Ok(all)
}

fn image(mut row: Row) -> Rows {
    Rows {
        id: row.word(),
        status: row.word(),
        deleted: row.flag(),
        deleted_at: row.time(),
        created_at: row.time(),
        updated_at: row.time(),
        name: row.text(),
        visibility: row.word(),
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
        ..Rows::default()
    }
}

fn child(mut row: Row) -> Child {
    Child {
        id: row.number(),
        deleted: row.flag(),
        deleted_at: row.time(),
        name: row.word(),
        value: row.text(),
        status: row.word(),
        created_at: row.time(),
        updated_at: row.time(),
    }
}

/// Whether more has changed than the upload, of which Glance knows nothing.
pub(super) fn concerns_rows(change: &Changed) -> bool {
    let [before, after] = [&change.before, &change.after].map(|record| {
        let record = record.as_ref().and_then(Record::image);
        record.map(|it| (&it.image, &it.members, it.deleted_at))
    });
    before != after
}

/// Whether a node has staged data of it that waits for an import. Its rows say so to Glance, and its record does not.
fn is_staged(image: &Image) -> bool {
    image.status == Status::Uploading && image.import.as_ref().is_some_and(|it| it.staged.is_some())
}

/// What `meta_data` says of a location: not what only nodes are to know, which Glance would show to its clients.
fn shown_metadata(location: &Location) -> BTreeMap<String, String> {
    let mut shown = location.metadata.clone();
    shown.retain(|key, _| !is_internal(key));
    if !location.store.is_empty() {
        shown.insert("store".to_owned(), location.store.clone());
    }
    shown
}
