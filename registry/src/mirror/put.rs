//! Replaces whole records in a mirror, and updates the indexes, usage and counters derived from them.

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Image;
use glimpse_replication::{Fault, LogIndex};

use super::Draft;
use crate::{
    encoding::encode_table_value,
    machine::{Change, MetadefChange},
    record::{ImageRecord, Key, Record},
    tables::{self, META, RESOURCE_TYPES, TOMBSTONES, Usage},
};

impl Draft {
    /// Sets a record to its value at `version`, or removes it if `record` is `None`. Records may arrive in any order.
    pub fn put(
        &mut self,
        key: &Key,
        record: Option<Record>,
        version: LogIndex,
    ) -> Result<(), Fault> {
        self.replace(key, self.record(key)?, record, version)
    }

    /// Replaces the current record, `before`, with `record`.
    pub(super) fn replace(
        &mut self,
        key: &Key,
        before: Option<Record>,
        record: Option<Record>,
        version: LogIndex,
    ) -> Result<(), Fault> {
        let applied = &mut self.state.meta.applied;
        *applied = version.max(*applied);
        if let Some(before) = before {
            let after = record
                .as_ref()
                .and_then(|record| record.image()?.image.as_ref());
            if let Some(old) = before.image()
                && let Some(image) = &old.image
                && after.is_none_or(Image::is_deleted)
            {
                self.state.deleted_markers.insert(image, &old.members);
            }
            self.update_counters(&before, u64::saturating_sub)?;
            self.remove(key, before)?;
        }
        if let Some(after) = record {
            self.update_counters(&after, u64::saturating_add)?;
            self.insert(key, after)?;
        }
        Ok(())
    }

    fn remove(&mut self, key: &Key, record: Record) -> Result<(), Fault> {
        match (key, record) {
            (Key::Image(id), Record::Image(record)) => {
                if let Some(image) = record.image {
                    (self.state).put_row(META, &tables::out_of_order_image_key(image.row), None);
                    self.apply_change(Change::RemoveImage {
                        image: Arc::new(image),
                        members: record.members,
                        at: Timestamp::default(),
                    })?;
                }
                self.apply_change(Change::RemoveTombstone(*id))?;
                self.apply_change(Change::RemoveUpload(*id))
            }
            (_, Record::Task(task)) => self.apply_change(Change::RemoveTask(task)),
            (_, Record::Delete(delete)) => {
                self.apply_change(Change::RemovePendingDelete(delete.sequence))
            }
            (_, Record::Namespace(namespace, _)) => {
                self.apply_change(Change::Metadef(MetadefChange::RemoveNamespace(namespace)))
            }
            (_, Record::ResourceType(resource_type)) => {
                self.state
                    .put_row(RESOURCE_TYPES, resource_type.name.as_bytes(), None);
                Ok(())
            }
            (Key::Note(key), _) => self.apply_change(Change::PutNote(key.clone(), None)),
            // The cluster record is only ever replaced, never removed.
            _ => Ok(()),
        }
    }

    fn insert(&mut self, key: &Key, record: Record) -> Result<(), Fault> {
        match (key, record) {
            (Key::Image(id), Record::Image(record)) => self.insert_image(*id, *record),
            (Key::Task(_), Record::Task(after)) => self.apply_change(Change::PutTask {
                before: None,
                after,
            }),
            (Key::Delete(_), Record::Delete(delete)) => {
                self.apply_change(Change::PutPendingDelete(delete))
            }
            (Key::ResourceType(_), Record::ResourceType(resource_type)) => self.apply_change(
                Change::Metadef(MetadefChange::PutResourceType(resource_type)),
            ),
            (Key::Namespace(id), Record::Namespace(after, definitions)) => {
                for (kind, definition) in definitions {
                    let change = MetadefChange::PutDefinition(*id, kind, definition);
                    self.state.apply_metadef_change(change)?;
                }
                let renamed = None;
                let change = MetadefChange::PutNamespace { renamed, after };
                self.state.apply_metadef_change(change)
            }
            (Key::Cluster, Record::Cluster(cluster)) => {
                self.apply_change(Change::PutCluster(cluster))
            }
            (Key::Note(key), Record::Note(note)) => {
                self.apply_change(Change::PutNote(key.clone(), Some(note)))
            }
            _ => Err(Fault {
                what: "loading a record from the database",
                cause: format!("the record for {key} has the wrong type"),
            }),
        }
    }

    fn insert_image(&mut self, id: ImageId, record: ImageRecord) -> Result<(), Fault> {
        if let Some(at) = record.deleted_at {
            let at = at.0.to_be_bytes().to_vec();
            self.state.put_row(TOMBSTONES, &id.0, Some(at));
        }
        if let Some(upload) = record.upload {
            self.apply_change(Change::PutUpload(id, upload))?;
        }
        let Some(image) = record.image else {
            return Ok(());
        };
        let row = image.row;
        if record.out_of_order {
            let note = encode_table_value(&(row, image.created_at))?;
            (self.state).put_row(META, &tables::out_of_order_image_key(row), Some(note));
        }
        for after in record.members {
            let before = None;
            self.apply_change(Change::PutMember { row, before, after })?;
        }
        self.apply_change(Change::PutImage {
            before: None,
            after: Arc::new(image),
        })
    }

    /// Adds what a record contributes to the global counters and its owner's usage, or subtracts it, depending on `op`.
    fn update_counters(&mut self, record: &Record, op: fn(u64, u64) -> u64) -> Result<(), Fault> {
        let stored = record.image();
        if let Some(image) = stored.and_then(|stored| stored.image.as_ref()) {
            let images = &mut self.state.meta.counters.images;
            *images = op(*images, 1);
            self.update_owner_usage(image.attributes.owner.as_deref(), op, |usage| {
                usage.add_image(image)
            })?;
        }
        if let Some(state) = stored.and_then(|stored| stored.upload.as_ref()) {
            self.update_owner_usage(state.owner.as_deref(), op, |usage| {
                usage.add_upload(&state.upload)
            })?;
        }
        if let Some(task) = record.task().filter(|task| task.is_ours_to_do()) {
            let open = &mut self.state.meta.counters.open_tasks;
            *open = op(*open, 1);
            self.update_owner_usage(task.run.owner.as_deref(), op, |usage| usage.add_task(task))?;
        }
        Ok(())
    }

    fn update_owner_usage(
        &mut self,
        owner: Option<&str>,
        op: fn(u64, u64) -> u64,
        add: impl FnOnce(&mut Usage),
    ) -> Result<(), Fault> {
        let mut delta = Usage::default();
        add(&mut delta);
        let current = tables::read_owner_usage(&self.state, owner)?;
        let usage = Usage {
            live: op(current.live, delta.live),
            reserved: op(current.reserved, delta.reserved),
            images: op(current.images, delta.images),
            transfers: op(current.transfers, delta.transfers),
            staged: op(current.staged, delta.staged),
        };
        self.apply_change(Change::PutUsage(owner.map(str::to_owned), usage))
    }
}
