//! Read access to the registry. A view is a consistent snapshot that later writes do not affect.

use std::{ops::Bound, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Location, Member, PendingDelete, UploadRow, Visibility},
    import::TaskId,
    metadef::{Definition, Kind, Namespace, NamespaceId, ResourceType},
    query::{Direction, Scope},
    status::Status,
};
use glimpse_replication::{Fault, LogIndex};

use crate::{
    Result,
    changes::{ALL, KeyRange},
    cluster::Cluster,
    encoding::{decode_table_value, fault},
    machine::MetadefView as _,
    postings::{self, Posting},
    recount,
    state::State,
    tables::{self, NAMESPACES, RESOURCE_TYPES, UploadState, Usage},
    task::Task,
};

/// A consistent, read-only snapshot of the registry. Cheap to create and to clone.
#[derive(Clone)]
pub struct View(State);

impl View {
    /// Creates a view of `state`.
    pub(crate) const fn new(state: State) -> Self {
        Self(state)
    }

    /// Returns the underlying tables.
    pub(crate) const fn state(&self) -> &State {
        &self.0
    }

    /// Returns the image with this id. An image in `pending_delete` is returned too, although [`View::visible`] is
    /// false for every caller.
    pub fn image(&self, id: ImageId) -> Result<Option<Arc<Image>>> {
        match tables::find_row_number(&self.0, id)? {
            Some(row) => self.image_at_row(row).map(Some),
            None => Ok(None),
        }
    }

    /// Returns true if the id belongs to an existing or deleted image.
    pub fn id_taken(&self, id: ImageId) -> Result<bool> {
        Ok(tables::find_row_number(&self.0, id)?.is_some() || tables::has_tombstone(&self.0, id)?)
    }

    /// Returns those of `ids` that name no active or deactivated image. It reads only indexes, and decodes no record.
    pub fn images_without_data(
        &self,
        ids: impl IntoIterator<Item = ImageId>,
    ) -> Result<Vec<ImageId>> {
        let mut rows_with_data = roaring::RoaringBitmap::new();
        for status in [Status::Active, Status::Deactivated] {
            let posting = Posting::status(status);
            for chunk in self
                .0
                .bitmap_chunks(&posting, 0..=u16::MAX, Direction::Ascending)?
            {
                rows_with_data |= chunk?.1.rows()?;
            }
        }

        let mut without_data = Vec::new();
        for id in ids {
            if tables::find_row_number(&self.0, id)?.is_none_or(|row| !rows_with_data.contains(row))
            {
                without_data.push(id);
            }
        }
        Ok(without_data)
    }

    /// Returns true if a caller with this scope may get the image by id.
    pub fn visible(&self, image: &Image, scope: &Scope) -> Result<bool> {
        if image.is_deleted() {
            return Ok(false);
        }
        if image.is_open_to(scope) {
            return Ok(true);
        }
        match scope {
            Scope::Project(project) if image.attributes.visibility == Visibility::Shared => {
                Ok(tables::find_member(&self.0, image.row, project)?.is_some())
            }
            Scope::Project(_) | Scope::Admin { .. } | Scope::Anonymous => Ok(false),
        }
    }

    /// Returns up to `limit` images that entered `pending_delete` before `until`.
    pub fn pending_delete_images(&self, until: Timestamp, limit: usize) -> Result<Vec<Arc<Image>>> {
        self.pending_delete_images_from(0, until, limit)
    }

    /// Returns up to `limit` images that entered `pending_delete` before `until`, in creation order starting at row
    /// `first`.
    pub fn pending_delete_images_from(
        &self,
        first: u32,
        until: Timestamp,
        limit: usize,
    ) -> Result<Vec<Arc<Image>>> {
        let posting = Posting::status(Status::PendingDelete);
        let chunks = postings::bitmap_chunk_of_row(first)..=u16::MAX;
        let mut due = Vec::new();
        for chunk in self
            .0
            .bitmap_chunks(&posting, chunks, Direction::Ascending)?
        {
            for row in chunk?.1.rows()?.into_iter().filter(|row| *row >= first) {
                if due.len() >= limit {
                    return Ok(due);
                }
                due.extend(Some(self.image_at_row(row)?).filter(|image| image.updated_at < until));
            }
        }
        Ok(due)
    }

    /// Returns one member of an image.
    pub fn member(&self, id: ImageId, member: &str) -> Result<Option<Member>> {
        match tables::find_row_number(&self.0, id)? {
            Some(row) => Ok(tables::find_member(&self.0, row, member)?),
            None => Ok(None),
        }
    }

    /// Returns all members of an image, ordered by member id.
    pub fn members(&self, id: ImageId) -> Result<Vec<Member>> {
        match tables::find_row_number(&self.0, id)? {
            Some(row) => Ok(tables::read_image_members(&self.0, row)?),
            None => Ok(Vec::new()),
        }
    }

    /// Returns an owner's stored bytes and reserved bytes.
    pub fn usage(&self, owner: &str) -> Result<(u64, u64)> {
        let usage = self.usage_counters(owner)?;
        Ok((usage.live, usage.reserved))
    }

    /// Returns all of an owner's usage counters.
    pub fn usage_counters(&self, owner: &str) -> Result<Usage> {
        Ok(tables::read_owner_usage(&self.0, Some(owner))?)
    }

    /// Returns up to `limit` entries of the reaper's queue with a sequence number above `after`. Sequence numbers start
    /// at 1.
    pub fn pending_deletes(&self, after: u64, limit: usize) -> Result<Vec<PendingDelete>> {
        let after = after.to_be_bytes();
        let span = (Bound::Excluded(after.as_slice()), Bound::Unbounded);
        self.read_decoded_rows_in_range(tables::PENDING_DELETES, span, Direction::Ascending, limit)
    }

    /// Returns true if data of the image is still queued for deletion from `store`.
    pub fn is_leaving(&self, id: ImageId, store: &str) -> Result<bool> {
        Ok(tables::has_pending_delete(&self.0, id, store)?)
    }

    /// Returns the image's copies that are still queued for deletion.
    pub fn copies_pending_deletion(&self, id: ImageId) -> Result<Vec<Location>> {
        let mut copies = Vec::new();
        for sequence in tables::pending_delete_sequences(&self.0, id)? {
            let pending = tables::read_pending_delete(&self.0, sequence)?;
            copies.extend(pending.map(|pending| pending.location));
        }
        Ok(copies)
    }

    /// Returns images of any status that changed after `time`, oldest change first. The result may slightly exceed
    /// `limit`.
    pub fn changed_after(&self, time: Timestamp, limit: usize) -> Result<Vec<Arc<Image>>> {
        let since = time.0.saturating_add(1).to_be_bytes();
        let first = Posting::value(postings::Kind::UpdatedAt, &since).bitmap_chunk_table_key(0);
        let end = [postings::Kind::UpdatedAt as u8 + 1];
        let span = (Bound::Included(&*first), Bound::Excluded(end.as_slice()));
        let mut images = Vec::new();
        for entry in self.0.bitmaps(span, Direction::Ascending)? {
            if images.len() >= limit {
                break;
            }
            for row in entry?.1.rows()? {
                images.push(self.image_at_row(row)?);
            }
        }
        Ok(images)
    }

    /// Returns up to `limit` uploads in progress, ordered by image id, including those of deleted images.
    pub fn uploads(&self, after: Option<ImageId>, limit: usize) -> Result<Vec<UploadRow>> {
        const WHAT: &str = "reading uploads";
        let after = after.as_ref().map(|id| id.0.as_slice());
        let rows = self
            .0
            .rows_after(tables::UPLOADS, after, Direction::Ascending)?;
        rows.take(limit)
            .map(|entry| {
                let (key, value) = entry?;
                let image_id = ImageId((*key).try_into().map_err(fault(WHAT))?);
                let state: UploadState = decode_table_value(WHAT, &value)?;
                Ok(UploadRow {
                    image_id,
                    upload: state.upload,
                    image_exists: tables::find_row_number(&self.0, image_id)?.is_some(),
                })
            })
            .collect()
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Result<Option<Task>> {
        Ok(tables::find_task(&self.0, id)?)
    }

    /// Returns the newest `limit` tasks of an image, ordered oldest first. The image may have been deleted.
    pub fn image_tasks(&self, id: ImageId, limit: usize) -> Result<Vec<Task>> {
        let prefix = [&[tables::TASK_BY_IMAGE], &id.0[..]].concat();
        let end = [prefix.as_slice(), &[0xff; 32]].concat();
        let mut tasks = self.tasks_in_index_range(&prefix, &end, Direction::Descending, limit)?;
        tasks.reverse();
        Ok(tasks)
    }

    /// Returns the tasks that have not ended, oldest first. Their number is limited when tasks are created.
    pub fn open_tasks(&self) -> Result<Vec<Task>> {
        let end = [&[tables::TASK_OPEN], &[0xff; 32][..]].concat();
        self.tasks_in_index_range(&[tables::TASK_OPEN], &end, Direction::Ascending, usize::MAX)
    }

    /// Returns the open tasks of another service, such as Glance. They are indexed as never expiring.
    pub fn open_foreign_tasks(&self) -> Result<Vec<Task>> {
        let never = [&[tables::TASK_EXPIRY], &u64::MAX.to_be_bytes()[..]].concat();
        let end = [tables::TASK_EXPIRY + 1];
        let mut tasks =
            self.tasks_in_index_range(&never, &end, Direction::Ascending, usize::MAX)?;
        tasks.retain(|task| task.is_foreign() && task.is_open());
        Ok(tasks)
    }

    /// Returns up to `limit` tasks whose records have expired by `now`, earliest expiry first.
    pub fn expired_tasks(&self, now: Timestamp, limit: usize) -> Result<Vec<Task>> {
        let end = now.0.saturating_add(1).to_be_bytes();
        let end = [&[tables::TASK_EXPIRY], &end[..]].concat();
        self.tasks_in_index_range(&[tables::TASK_EXPIRY], &end, Direction::Ascending, limit)
    }

    /// Returns up to `limit` tasks that satisfy `wanted`, in creation order or its reverse. If `from` is set, starts
    /// just past that sequence number.
    pub fn tasks(
        &self,
        from: Option<u64>,
        newest_first: bool,
        limit: usize,
        wanted: impl Fn(&Task) -> bool,
    ) -> Result<Vec<Task>> {
        let key = from.map(u64::to_be_bytes);
        let key = key.as_ref().map(<[u8; 8]>::as_slice);
        let direction = if newest_first {
            Direction::Descending
        } else {
            Direction::Ascending
        };
        let mut found = Vec::new();
        for entry in self.0.rows_after(tables::TASKS, key, direction)? {
            if found.len() >= limit {
                break;
            }
            let (_, value) = entry?;
            let task: Task = decode_table_value(tables::TASKS.read_context, &value)?;
            if wanted(&task) {
                found.push(task);
            }
        }
        Ok(found)
    }

    /// Returns the tasks in a key range of the task index.
    fn tasks_in_index_range(
        &self,
        from: &[u8],
        to: &[u8],
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<Task>> {
        let span = (Bound::Included(from), Bound::Excluded(to));
        let sequences: Vec<u64> =
            self.read_decoded_rows_in_range(tables::TASK_INDEX, span, direction, limit)?;
        let tasks = sequences.iter().map(|sequence| sequence.to_be_bytes());
        let tasks = tasks.filter_map(|key| self.0.decoded_row(tables::TASKS, &key).transpose());
        Ok(tasks.collect::<Result<_, Fault>>()?)
    }

    /// Iterates over all images of any status in creation order, in batches of at most `limit`.
    pub fn pages(&self, limit: usize) -> impl Iterator<Item = Result<Vec<Arc<Image>>>> {
        let mut row = Some(0);
        std::iter::from_fn(move || {
            let page = self.images_from(row?, limit);
            let images = page.as_ref().ok().filter(|images| images.len() == limit);
            row = images.and_then(|images| images.last()?.row.checked_add(1));
            Some(page)
        })
    }

    /// Returns up to `limit` images of any status in creation order, starting at `row`.
    pub fn images_from(&self, row: u32, limit: usize) -> Result<Vec<Arc<Image>>> {
        let from = tables::row_key(row);
        let span = (Bound::Included(from.as_slice()), Bound::Unbounded);
        let images =
            self.read_decoded_rows_in_range(tables::RECORDS, span, Direction::Ascending, limit)?;
        images
            .into_iter()
            .map(|image| self.attach_upload_to_image(image))
            .collect()
    }

    /// Returns up to `limit` images of any status, starting with the one that was created last.
    pub fn newest_images(&self, limit: usize) -> Result<Vec<Arc<Image>>> {
        let images =
            self.read_decoded_rows_in_range(tables::RECORDS, ALL, Direction::Descending, limit)?;
        images
            .into_iter()
            .map(|image| self.attach_upload_to_image(image))
            .collect()
    }

    /// Returns the metadata definition namespace with this name.
    pub fn namespace(&self, name: &str) -> Result<Option<Namespace>> {
        match self.0.namespace_named(name)? {
            Some(id) => Ok(self.0.namespace(id)?),
            None => Ok(None),
        }
    }

    /// Returns all namespaces, in no particular order.
    pub fn namespaces(&self) -> Result<Vec<Namespace>> {
        self.read_decoded_rows_in_range(NAMESPACES, ALL, Direction::Ascending, usize::MAX)
    }

    /// Returns the definition with this kind and name in a namespace.
    pub fn definition(
        &self,
        id: NamespaceId,
        kind: Kind,
        name: &str,
    ) -> Result<Option<Definition>> {
        Ok(self.0.definition(id, kind, name)?)
    }

    /// Returns a namespace's definitions of one kind, in creation order.
    pub fn definitions(&self, id: NamespaceId, kind: Kind) -> Result<Vec<Definition>> {
        let mut found = self.0.definitions(id, kind)?;
        found.sort_by_key(|definition| (definition.created_at, definition.position));
        Ok(found)
    }

    /// Returns all resource types, in creation order.
    pub fn resource_types(&self) -> Result<Vec<ResourceType>> {
        let mut found: Vec<ResourceType> =
            self.read_decoded_rows_in_range(RESOURCE_TYPES, ALL, Direction::Ascending, usize::MAX)?;
        found.sort_by_key(|resource_type| resource_type.created_at);
        Ok(found)
    }

    /// Returns the cluster's nodes and singleton task leases.
    pub fn cluster(&self) -> Result<Cluster> {
        Ok(tables::read_cluster_record(&self.0)?)
    }

    /// Returns the value that [`crate::Registry::put_note`] stored under `key`.
    pub fn note(&self, key: &str) -> Result<Option<String>> {
        Ok(self.0.decoded_row(tables::META, &tables::note_key(key))?)
    }

    /// Returns up to `limit` ids of deleted images that follow `after`, in id order. Each is paired with whether
    /// [`crate::upkeep::UpkeepCommand::Purge`] with `before` would free it.
    pub fn tombstones(
        &self,
        after: Option<ImageId>,
        limit: usize,
        before: Timestamp,
    ) -> Result<Vec<(ImageId, bool)>> {
        let state = self.state();
        let table = tables::TOMBSTONES;
        let after = after.as_ref().map(|id| id.0.as_slice());
        let rows = state.rows_after(table, after, Direction::Ascending)?;
        rows.take(limit)
            .map(|entry| {
                let (key, _) = entry?;
                let id = ImageId((*key).try_into().map_err(fault(table.read_context))?);
                Ok((id, recount::may_purge_deleted_image(state, id, before)?))
            })
            .collect()
    }

    /// Returns when an image was permanently deleted, if its id has not been purged yet.
    pub fn deleted_at(&self, id: ImageId) -> Result<Option<Timestamp>> {
        Ok(recount::read_image_deletion_time(self.state(), id)?)
    }

    /// Returns up to `limit` internal key-value records whose keys start with `prefix`. The prefix is stripped from the
    /// keys.
    pub fn notes_under(&self, prefix: &str, limit: usize) -> Result<Vec<(String, String)>> {
        let notes = self.notes(prefix, "")?.take(limit);
        Ok(notes.collect::<Result<_, _>>()?)
    }

    /// Iterates over the internal key-value records whose keys start with `prefix`, beginning at the key `prefix` +
    /// `from`. The prefix is stripped from the returned keys.
    pub fn notes(
        &self,
        prefix: &str,
        from: &str,
    ) -> Result<impl Iterator<Item = Result<(String, String), Fault>> + use<'_>> {
        let prefix = tables::note_key(prefix);
        let table = tables::META;
        let start = [&*prefix, from.as_bytes()].concat();
        // UTF-8 never contains 0xff, so this range covers every key with the prefix.
        let end = [&*prefix, &[0xff]].concat();
        let span = (Bound::Included(&*start), Bound::Excluded(&*end));
        let rows = self.state().rows(table, span, Direction::Ascending)?;
        Ok(rows.map(move |entry| {
            let (key, note) = entry?;
            let rest = String::from_utf8_lossy(key.strip_prefix(&*prefix).unwrap_or(&key));
            let value = decode_table_value(table.read_context, &note)?;
            Ok((rest.into_owned(), value))
        }))
    }

    /// Returns the state machine time: the largest time seen in the log.
    pub fn time(&self) -> Timestamp {
        self.0.meta.counters.time
    }

    /// Returns the number of images in the registry.
    pub fn image_count(&self) -> u64 {
        self.0.meta.counters.images
    }

    /// Returns the index of the last log entry in this view.
    pub fn applied_index(&self) -> LogIndex {
        self.0.meta.applied
    }

    /// Returns the row number for the next new image, which is above all existing rows.
    pub(crate) fn next_row_number(&self) -> u32 {
        self.0.meta.counters.next_row
    }

    /// Returns the image in a row that an index points to, including its upload.
    pub(crate) fn image_at_row(&self, row: u32) -> Result<Arc<Image>> {
        self.attach_upload_to_image(tables::record(&self.0, row)?)
    }

    /// Attaches the image's upload, which is stored separately from its record.
    fn attach_upload_to_image(&self, mut image: Arc<Image>) -> Result<Arc<Image>> {
        if image.status.has_upload() {
            let state: Option<UploadState> = self.0.decoded_row(tables::UPLOADS, &image.id.0)?;
            Arc::make_mut(&mut image).upload = state.map(|state| state.upload);
        }
        Ok(image)
    }

    /// Returns up to `limit` decoded rows from a key range of a table.
    fn read_decoded_rows_in_range<T: serde::de::DeserializeOwned>(
        &self,
        table: tables::TableSpec,
        span: KeyRange<'_>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<T>> {
        let rows = self.0.rows(table, span, direction)?.take(limit);
        let rows = rows.map(|entry| decode_table_value(table.read_context, &entry?.1));
        Ok(rows.collect::<Result<_, Fault>>()?)
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View")
            .field("applied", &self.applied_index())
            .finish_non_exhaustive()
    }
}
