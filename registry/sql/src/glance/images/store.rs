//! Writes changes of an image to its rows in the same way as Glance, so that both can share the database.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Location, Member},
    import::STAGE_HOST,
    status::Status,
};
use glimpse_registry::record::ImageRecord;

use super::{
    ChildRow, FAILED_PROPERTY, IMPORTING_PROPERTY, ImageRows, LOCATIONS, LOCK_PROPERTY, MEMBERS,
    PROPERTIES, TAGS, find_member, is_staged, public_location_metadata,
};
use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    glance::columns::escape_non_ascii,
    s3_keys::{is_row_of_location, updated_metadata},
    target::Dialect,
    value::{Cell, cells, sql_placeholders},
};

/// Maximum number of rows that one statement names in its condition.
const MAX_NAMED_ROWS: usize = 250;

/// Writes the images of one transaction. New rows are buffered, so that a batch needs one statement per table.
pub(in crate::glance) struct Writer<'c> {
    pub(in crate::glance) db: &'c mut Connection,
    now: Cell,
    config: &'c Config,
    /// The buffered rows: first those for `images`, then those for each table in [`CHILD_INSERT_COLUMNS`].
    new: [Vec<Vec<Cell>>; 5],
    /// The buffered rows that only reserve the IDs of deleted images.
    deleted_images: Vec<Vec<Cell>>,
    /// The image ID and member ID of each added member that has not been checked for a collision yet.
    added_members: Vec<Vec<Cell>>,
}

const COLUMNS: [&str; 15] = [
    "status",
    "name",
    "visibility",
    "protected",
    "os_hidden",
    "owner",
    "disk_format",
    "container_format",
    "min_disk",
    "min_ram",
    "size",
    "virtual_size",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
];

/// Returns the image's values for [`COLUMNS`], in the same order.
fn image_column_values(image: &Image) -> Vec<Cell> {
    let attributes = &image.attributes;
    cells![
        image.status.as_str(),
        attributes.name.clone(),
        attributes.visibility.as_str(),
        attributes.protected,
        attributes.os_hidden,
        attributes.owner.clone(),
        attributes.disk_format.clone(),
        attributes.container_format.clone(),
        attributes.min_disk,
        attributes.min_ram,
        image.size,
        image.virtual_size,
        image.checksum.clone(),
        image.os_hash_algo.clone(),
        image.os_hash_value.clone(),
    ]
}

/// The child tables, each with the columns of a new row that follow `image_id, deleted, created_at, updated_at`.
const CHILD_INSERT_COLUMNS: [(&str, &str); 4] = [
    (PROPERTIES, "name, value"),
    (TAGS, "value"),
    (MEMBERS, "`member`, status, can_share"),
    (LOCATIONS, "value, meta_data, status"),
];

/// The assignments that restore a soft-deleted row.
const UNDELETE_ASSIGNMENTS: &str = "deleted = 0, deleted_at = NULL, updated_at = ?";

/// Returns the image's properties, including those that represent the lock and progress of an import.
fn properties_with_import_state(image: &Image) -> BTreeMap<&str, Option<String>> {
    let own = image.attributes.properties.iter();
    let mut all: BTreeMap<_, _> = own
        .map(|(name, value)| (name.as_str(), value.clone()))
        .collect();
    if let Some(import) = &image.import {
        if let Some(task) = import.task {
            all.insert(LOCK_PROPERTY, Some(task.to_string()));
        }
        if let Some(progress) = &import.progress {
            all.insert(IMPORTING_PROPERTY, Some(progress.importing.join(",")));
            all.insert(FAILED_PROPERTY, Some(progress.failed.join(",")));
        }
    }
    all
}

impl<'c> Writer<'c> {
    pub(in crate::glance) fn new(
        db: &'c mut Connection,
        config: &'c Config,
        now: Timestamp,
    ) -> Self {
        Self {
            now: db.timestamp_to_sql_value(now),
            db,
            config,
            new: Default::default(),
            deleted_images: Vec::new(),
            added_members: Vec::new(),
        }
    }

    /// Updates `rows`, which currently represent the record `before`, so that they represent `after`.
    pub(in crate::glance) async fn write_image_change(
        &mut self,
        id: ImageId,
        rows: Option<&ImageRows>,
        before: Option<&ImageRecord>,
        after: Option<&ImageRecord>,
    ) -> Result<()> {
        let fresh = ImageRows {
            id: id.to_string(),
            ..ImageRows::default()
        };
        let (is_new, rows) = (rows.is_none(), rows.unwrap_or(&fresh));
        let Some((after, image)) = after.and_then(|record| Some((record, record.image.as_ref()?)))
        else {
            return match after.and_then(|after| after.deleted_at) {
                Some(at) if is_new => {
                    self.buffer_deleted_image_row(&rows.id, at);
                    Ok(())
                }
                Some(at) => self.soft_delete_image(rows, Status::Deleted, at).await,
                None => purge_image_rows(self.db, &rows.id).await,
            };
        };

        let known = before.and_then(|before| before.image.as_ref());
        if known.is_some_and(|known| known.created_at > image.created_at) {
            // The registry's time was set back.
            let created_at = self.db.timestamp_to_sql_value(image.created_at);
            let values = cells![created_at, rows.id.as_str()];
            let sql = "UPDATE images SET created_at = ? WHERE id = ?";
            self.db.execute(sql, &values).await?;
        }
        if let Some(known) = known.filter(|known| known.is_deleted() && image.is_deleted()) {
            // The image is pending deletion, so write only its locations. Workers still repair and move its copies, but
            // nothing else in its record changes.
            if known.locations != image.locations {
                self.write_location_rows(rows, &image.locations).await?;
                self.insert_buffered_rows().await?;
                (self.soft_delete_image(rows, Status::PendingDelete, image.updated_at)).await?;
            }
            return Ok(());
        }

        let existing = if is_new { None } else { known };
        self.write_image_row(rows, existing, image).await?;

        // If the image is being restored, all its child rows are soft-deleted, so treat them as absent.
        let live = known.filter(|known| !known.is_deleted());
        let members = if live.is_some() {
            before.map(|before| &*before.members)
        } else {
            None
        };
        self.write_property_rows(rows, live, image).await?;
        self.write_tag_rows(rows, live, image).await?;
        (self.write_member_rows(rows, members.unwrap_or_default(), &after.members)).await?;
        if live.is_none_or(|live| live.locations != image.locations) {
            self.write_location_rows(rows, &image.locations).await?;
        }

        if image.is_deleted() {
            self.insert_buffered_rows().await?;
            (self.soft_delete_image(rows, Status::PendingDelete, image.updated_at)).await?;
        }
        Ok(())
    }

    /// Inserts the buffered new rows, and checks the added members.
    pub(in crate::glance) async fn insert_buffered_rows(&mut self) -> Result<()> {
        let [images, children @ ..] = std::mem::take(&mut self.new);
        let columns = COLUMNS.join(", ");
        let head = format!("INSERT INTO images (id, deleted, created_at, updated_at, {columns})");
        self.db.insert(&head, images, "").await?;
        for ((table, columns), rows) in CHILD_INSERT_COLUMNS.into_iter().zip(children) {
            let head = format!(
                "INSERT INTO {table} (image_id, deleted, created_at, updated_at, {columns})"
            );
            self.db.insert(&head, rows, "").await?;
        }

        let head = "INSERT INTO images (id, status, deleted, min_disk, min_ram, created_at, updated_at, deleted_at)";
        let deleted_images = std::mem::take(&mut self.deleted_images);
        self.db.insert(head, deleted_images, "").await?;

        self.reject_colliding_members().await
    }

    /// Buffers a soft-deleted row for a deleted image that has no row, so that its ID stays reserved.
    fn buffer_deleted_image_row(&mut self, id: &str, at: Timestamp) {
        let mut row = cells![id, Status::Deleted.as_str(), true, 0_u32, 0_u32];
        row.extend(vec![self.db.timestamp_to_sql_value(at); 3]);
        self.deleted_images.push(row);
    }

    /// Buffers a new row for `table`. `times` are its `created_at` and `updated_at`.
    fn buffer_row(&mut self, table: &str, rows: &ImageRows, times: [Cell; 2], values: Vec<Cell>) {
        let index = CHILD_INSERT_COLUMNS
            .iter()
            .position(|(name, _)| *name == table);
        let start = [Cell::from(rows.id.as_str()), Cell::from(false)];
        let row = Vec::from_iter(start.into_iter().chain(times).chain(values));
        if let Some(new) = self.new.get_mut(index.map_or(0, |index| index + 1)) {
            new.push(row);
        }
    }

    fn new_row_timestamps(&self) -> [Cell; 2] {
        [self.now.clone(), self.now.clone()]
    }

    async fn write_image_row(
        &mut self,
        rows: &ImageRows,
        before: Option<&Image>,
        after: &Image,
    ) -> Result<()> {
        let updated_at = self.db.timestamp_to_sql_value(after.updated_at);
        let Some(before) = before else {
            let times = [self.db.timestamp_to_sql_value(after.created_at), updated_at];
            self.buffer_row("images", rows, times, image_column_values(after));
            return Ok(());
        };
        if before == after {
            return Ok(());
        }
        let mut set = UNDELETE_ASSIGNMENTS.to_owned();
        let mut bound = vec![updated_at];
        let pairs = image_column_values(before)
            .into_iter()
            .zip(image_column_values(after));
        for (column, (old, new)) in COLUMNS.iter().zip(pairs) {
            if old != new {
                set += &format!(", {column} = ?");
                bound.push(new);
            }
        }
        bound.extend(cells![rows.id.as_str(), rows.status.as_str(), rows.deleted]);
        let sql = format!("UPDATE images SET {set} WHERE id = ? AND status = ? AND deleted = ?");
        match self.db.execute(&sql, &bound).await? {
            0 => Err(Error::Conflict(format!("image {} has changed", rows.id))),
            _ => Ok(()),
        }
    }

    /// Soft-deletes the given child rows.
    async fn soft_delete_rows<'r>(
        &mut self,
        table: &str,
        children: impl Iterator<Item = &'r ChildRow>,
    ) -> Result<()> {
        let status = match table {
            LOCATIONS => ", status = 'deleted'",
            _ => "",
        };
        let ids = Vec::from_iter(children.map(|child| Cell::from(child.id)));
        for ids in ids.chunks(MAX_NAMED_ROWS) {
            // Without the hint, MySQL may scan a small table and wait for unrelated locked rows.
            let sql = format!(
                "UPDATE {table}{} SET deleted = 1, updated_at = ?, deleted_at = ?{status} WHERE id IN ({})",
                self.db.primary_key_hint(),
                sql_placeholders(ids.len())
            );
            let values = [&self.new_row_timestamps()[..], ids].concat();
            self.db.execute(&sql, &values).await?;
        }
        Ok(())
    }

    /// Updates the property rows. An image keeps one row per property name forever, and reuses it after a soft delete.
    /// Only the row of the import lock (`os_glance_import_task`) is deleted permanently.
    async fn write_property_rows(
        &mut self,
        rows: &ImageRows,
        before: Option<&Image>,
        after: &Image,
    ) -> Result<()> {
        let was_staged = before.is_some_and(is_staged);
        let is_staged = is_staged(after);
        let mut before = before.map(properties_with_import_state).unwrap_or_default();
        let mut after = properties_with_import_state(after);
        // The staging host property keeps naming the node that staged the data, even if another node writes later.
        let host = Some(self.config.self_url.clone()).filter(|url| was_staged || url.is_some());
        for (all, staged) in [(&mut before, was_staged), (&mut after, is_staged)] {
            if let Some(url) = host.clone()
                && staged
            {
                all.insert(STAGE_HOST, url);
            }
        }

        let is_removed = |name: &str| before.contains_key(name) && !after.contains_key(name);
        let removed = rows.properties.iter().filter(|row| is_removed(&row.name));
        let (lock, removed): (Vec<&ChildRow>, Vec<_>) =
            removed.partition(|row| row.name == LOCK_PROPERTY);
        for row in lock {
            let sql = "DELETE FROM image_properties WHERE id = ?";
            self.db.execute(sql, &cells![row.id]).await?;
        }
        let has_deleted = !removed.is_empty() || rows.properties.iter().any(|row| row.deleted);
        self.soft_delete_rows(PROPERTIES, removed.into_iter())
            .await?;

        after.retain(|name, value| before.get(name) != Some(&*value));
        let set =
            format!("UPDATE {PROPERTIES} SET {UNDELETE_ASSIGNMENTS}, name = ?, value = ? WHERE");
        for (name, value) in after {
            let value = Cell::from(value);
            let found = match rows.properties.iter().find(|row| row.name == name) {
                Some(row) => {
                    let values = cells![self.now.clone(), name, value.clone(), row.id];
                    self.db.execute(&format!("{set} id = ?"), &values).await?
                }
                // Reuse a soft-deleted row whose name is equal under the server's collation.
                None if has_deleted => {
                    let values = cells![
                        self.now.clone(),
                        name,
                        value.clone(),
                        rows.id.as_str(),
                        name
                    ];
                    let sql = format!("{set} image_id = ? AND name = ? AND deleted = 1");
                    self.db.execute(&sql, &values).await?
                }
                None => 0,
            };
            if found == 0 {
                self.buffer_row(
                    PROPERTIES,
                    rows,
                    self.new_row_timestamps(),
                    cells![name, value],
                );
            }
        }
        Ok(())
    }

    /// Updates the tag rows. A tag that is added again gets a new row.
    async fn write_tag_rows(
        &mut self,
        rows: &ImageRows,
        before: Option<&Image>,
        after: &Image,
    ) -> Result<()> {
        let none = BTreeSet::new();
        let after = &after.attributes.tags;
        let before = before.map_or(&none, |before| &before.attributes.tags);
        let live = || rows.tags.iter().filter(|row| !row.deleted);
        let removed = live().filter(|row| before.contains(&row.name) && !after.contains(&row.name));
        self.soft_delete_rows(TAGS, removed).await?;
        for tag in after.difference(before) {
            if live().all(|row| row.name != *tag) {
                self.buffer_row(TAGS, rows, self.new_row_timestamps(), cells![tag.as_str()]);
            }
        }
        Ok(())
    }

    /// Updates the member rows. A member that is added again reuses its old row.
    async fn write_member_rows(
        &mut self,
        rows: &ImageRows,
        before: &[Member],
        after: &[Member],
    ) -> Result<()> {
        let live = rows.members.iter().filter(|row| !row.deleted);
        let removed = live.filter(|row| find_member(after, &row.name).is_none());
        self.soft_delete_rows(MEMBERS, removed).await?;
        for member in after {
            let known = find_member(before, &member.member_id);
            if known == Some(member) {
                continue;
            }
            let (name, status) = (member.member_id.as_str(), member.status.as_str());
            let [created_at, updated_at] = [member.created_at, member.updated_at]
                .map(|time| self.db.timestamp_to_sql_value(time));
            if after.len() > 1 && known.is_none() {
                self.added_members.push(cells![rows.id.as_str(), name]);
            }
            let own = rows.members.iter().filter(|row| row.name == name);
            match own.min_by_key(|row| row.deleted) {
                Some(row) => {
                    let sql = format!(
                        "UPDATE {MEMBERS} SET {UNDELETE_ASSIGNMENTS}, created_at = ?, status = ? WHERE id = ?"
                    );
                    let values = cells![updated_at, created_at, status, row.id];
                    self.db.execute(&sql, &values).await?;
                }
                None => {
                    let values = cells![name, status, false];
                    self.buffer_row(MEMBERS, rows, [created_at, updated_at], values);
                }
            }
        }
        Ok(())
    }

    /// Fails if the image of an added member has another member whose ID is equal under the server's collation. MySQL
    /// accepts both and later refuses to delete the image, because both rows would get the same `deleted_at`, which is
    /// part of the unique key.
    async fn reject_colliding_members(&mut self) -> Result<()> {
        let added = std::mem::take(&mut self.added_members);
        if self.db.dialect() == Dialect::Sqlite {
            // SQLite compares bytes.
            return Ok(());
        }

        for members in added.chunks(MAX_NAMED_ROWS) {
            let is_added = vec!["image_id = ? AND `member` = ?"; members.len()].join(" OR ");
            // `+ 0` keeps the server from using the index of that column.
            let sql = format!(
                "SELECT MIN(CAST(`member` AS BINARY)) AS lowest, MAX(CAST(`member` AS BINARY)) AS highest FROM {MEMBERS} \
                 WHERE deleted + 0 = 0 AND ({is_added}) GROUP BY image_id, `member` HAVING lowest <> highest"
            );
            if let Some(mut row) = self.db.query_row(&sql, &members.concat()).await? {
                let (one, other) = (row.text_or_empty(), row.text_or_empty());
                return Err(Error::Duplicate(format!("members {one:?} and {other:?}")));
            }
        }
        Ok(())
    }

    /// Updates the location rows to match `after`. Row IDs define the order of locations, so the first location that is
    /// out of order, and every later one, gets a new row.
    async fn write_location_rows(&mut self, rows: &ImageRows, after: &[Location]) -> Result<()> {
        let mut left = rows.live_locations();
        let mut removed = Vec::new();
        for location in after {
            let metadata = public_location_metadata(location);
            let json = escape_non_ascii(&serde_json::json!(metadata).to_string());
            let found = left.find(|row| {
                let is_same = is_row_of_location(&row.name, &location.url);
                removed.extend((!is_same).then_some(*row));
                is_same
            });
            let Some(row) = found else {
                let values = cells![self.db.location_column_value(&location.url), json, "active"];
                self.buffer_row(LOCATIONS, rows, self.new_row_timestamps(), values);
                continue;
            };
            let json = updated_metadata(&row.name, row.value.as_deref().unwrap_or_default(), json);
            // Do not rewrite unchanged metadata, because that would turn non-string values into strings.
            let json =
                (row.parse_location_metadata().unwrap_or_default() != metadata).then_some(json);
            if json.is_some() || row.deleted {
                let sql = format!(
                    "UPDATE {LOCATIONS} SET {UNDELETE_ASSIGNMENTS}, status = 'active', meta_data = COALESCE(?, meta_data) WHERE id = ?"
                );
                self.db
                    .execute(&sql, &cells![self.now.clone(), json, row.id])
                    .await?;
            }
        }
        self.soft_delete_rows(LOCATIONS, removed.into_iter().chain(left))
            .await
    }

    /// Soft-deletes an image and all its child rows.
    async fn soft_delete_image(
        &mut self,
        rows: &ImageRows,
        status: Status,
        at: Timestamp,
    ) -> Result<()> {
        const SET: &str = "deleted = 1, updated_at = ?, deleted_at = ?";
        let times = vec![self.db.timestamp_to_sql_value(at); 2];
        let id = cells![rows.id.as_str()];
        let with_status = [&times[..], &cells![status.as_str()], &id].concat();
        let image = format!("UPDATE images SET {SET}, status = ? WHERE id = ?");
        self.db.execute(&image, &with_status).await?;
        let locations = format!(
            "UPDATE {LOCATIONS} SET {SET}, status = ? WHERE image_id = ? AND (deleted = 0 OR status = 'pending_delete')"
        );
        self.db.execute(&locations, &with_status).await?;
        let values = [times, id].concat();
        for table in [PROPERTIES, TAGS, MEMBERS] {
            let sql = format!("UPDATE {table} SET {SET} WHERE image_id = ? AND deleted = 0");
            self.db.execute(&sql, &values).await?;
        }
        Ok(())
    }
}

/// Permanently deletes an image's rows, like `glance-manage db purge` and `purge_images_table`.
async fn purge_image_rows(db: &mut Connection, id: &str) -> Result<()> {
    for (table, _) in CHILD_INSERT_COLUMNS {
        let sql = format!("DELETE FROM {table} WHERE image_id = ?");
        db.execute(&sql, &cells![id]).await?;
    }
    let sql = "DELETE FROM images WHERE id = ?";
    db.execute(sql, &cells![id]).await.map(drop)
}
