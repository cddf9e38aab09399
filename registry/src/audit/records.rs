//! Audits each record: its internal consistency, the records it refers to, and its entries in the lookup indexes.

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Image, Location, Member, PendingDelete},
    status::Status,
};
use glimpse_replication::Fault;

use super::{Audit, Remedy, entries::row_repair_remedy, manual_remedy};
use crate::{
    cluster::{Cluster, DIVERGED, confirmed_loss_note},
    encoding::{decode_table_value, fault},
    recount, repair,
    tables::{self, UploadState},
    task::Task,
    upkeep::UpkeepCommand,
    upload_attempts,
};

const RECREATE_IMAGE: Remedy = manual_remedy("save its data if it has any, and delete the image");

/// Describes the problem if the image is in a state that no command can produce.
fn invalid_image_state_reason(image: &Image, has_upload: bool) -> Option<&'static str> {
    let is_staged = image
        .import
        .as_ref()
        .is_some_and(|import| import.staged.is_some());
    // Glance records no size, or 0, if it does not know the size.
    let size = image.size.filter(|size| *size > 0);
    let lengths = image.manifest.map(|manifest| manifest.length).zip(size);
    let has_wrong_manifest = lengths.is_some_and(|(length, size)| length != size);
    match image.status {
        status if has_upload && !status.has_upload() => Some("but has an upload"),
        Status::Saving if !has_upload => Some("without an upload"),
        Status::Uploading if !has_upload && !is_staged => Some("without an upload or staged data"),
        Status::Importing if image.locking_task_id().is_none() => Some("without a task"),
        Status::Active | Status::Deactivated if image.locations.is_empty() => {
            Some("without a location")
        }
        Status::Active | Status::Deactivated if has_wrong_manifest => {
            Some("with a manifest that does not match its size")
        }
        Status::Deleted => Some("but has a record"),
        Status::Queued
        | Status::Saving
        | Status::Uploading
        | Status::Importing
        | Status::Active
        | Status::Deactivated
        | Status::PendingDelete
        | Status::Killed => None,
    }
}

impl Audit {
    pub(super) fn check_image(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let image: Image = decode_table_value(tables::RECORDS.read_context, value)?;
        let id = image.id;
        let subject = format!("image {}", image.id);
        if repair::missing_image_id_index_entry(&self.state, key, &image)?.is_some() {
            self.report_missing_index_entry(&subject, tables::RECORDS, key)?;
        } else if self.find_image_row_number_uncached(id)? != Some(image.row)
            || key != tables::row_key(image.row)
        {
            self.report_unrepairable_damage(&subject, "the ID index does not point to its record");
        }
        if tables::has_tombstone(&self.state, id)? {
            self.report_unrepairable_damage(&subject, "it has a record and a tombstone");
        }
        let has_upload = self.state.row(tables::UPLOADS, &id.0)?.is_some();
        // A service that shares the database, such as Glance, writes no upload record. In a mirror, an image
        // that is receiving data may therefore lack one.
        let may_be_foreign =
            image.status.transfers() && self.state.mirrored_database_version()?.is_some();
        if let Some(reason) = invalid_image_state_reason(&image, has_upload)
            && !may_be_foreign
        {
            let wrong = format!("it is {} {reason}", image.status.as_str());
            self.add_finding(&subject, wrong, RECREATE_IMAGE);
        }
        if let Some(holder) = image.locking_task_id()
            && !tables::find_task(&self.state, holder)?.is_some_and(|task| task.is_open())
        {
            let wrong = format!("it is locked by task {holder}, which has ended or does not exist");
            self.add_finding(&subject, wrong, RECREATE_IMAGE);
        }
        if matches!(image.status, Status::Active | Status::Deactivated) {
            let is_in_database = self.state.mirrored_database_version()?.is_some();
            self.check_locations(&subject, id, &image.locations, is_in_database);
        }
        Ok(())
    }

    fn check_locations(
        &mut self,
        subject: &str,
        id: ImageId,
        locations: &[Location],
        is_in_database: bool,
    ) {
        for (index, location) in locations.iter().enumerate() {
            let store = &location.store;
            // A Glance with a single store records no names, and nodes leave its rows that way.
            let may_lack_name = is_in_database && matches!(store.as_str(), "" | "null");
            if !may_lack_name
                && !self.terms.stores.contains(store)
                && !self
                    .is_resolved
                    .as_ref()
                    .is_some_and(|test| test(id, location))
            {
                let wrong = format!("it is not configured, but image {id} has a location there");
                let remedy = "configure a store that matches the location URLs; the updater then reassigns them";
                self.add_finding(&format!("store {store:?}"), wrong, manual_remedy(remedy));
            }
            if let Some(named) = location
                .metadata
                .get("store")
                .filter(|named| *named != store)
            {
                let wrong =
                    format!("the metadata of its location in {store:?} names store {named:?}");
                self.add_finding(subject, wrong, Remedy::NameStores(id));
            }
            if locations.iter().take(index).any(|other| other == location) {
                let wrong = format!("it has a duplicate location in {store:?}");
                let remedy = manual_remedy("remove the duplicate location");
                self.add_finding(subject, wrong, remedy);
            }
        }
    }

    pub(super) fn check_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let member: Member = decode_table_value(tables::MEMBERS.read_context, value)?;
        let remedy = if repair::is_orphaned(&self.state, tables::MEMBERS, key, value)? {
            // Removing the member is safe even in a cluster: the state machine never reads the members of a deleted
            // image, so they cannot have made this node diverge.
            row_repair_remedy(tables::MEMBERS, key)
        } else if self.find_image_row_number_uncached(member.image_id)?
            != Some(tables::row_from_member_key(key)?)
        {
            Remedy::OtherTables
        } else {
            return Ok(());
        };
        let subject = format!("image {}", member.image_id);
        self.add_finding(&subject, "it has a member but no record", remedy);
        Ok(())
    }

    pub(super) fn check_upload(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let what = tables::UPLOADS.read_context;
        decode_table_value::<UploadState>(what, value)?;
        self.check_record_or_tombstone(ImageId(key.try_into().map_err(fault(what))?), "an upload")
    }

    pub(super) fn check_task(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let task: Task = decode_table_value(tables::TASKS.read_context, value)?;
        let subject = format!("task {}", task.id);
        if !repair::missing_index_entries(&self.state, tables::TASKS, key, value)?.is_empty() {
            self.report_missing_index_entry(&subject, tables::TASKS, key)?;
        }
        if task.is_foreign() {
            return Ok(());
        }
        if task.is_open()
            && let Some(row) = self.find_image_row_number_uncached(task.image)?
            && recount::read_image_uncached(&self.state, row)?
                .is_some_and(|image| image.locking_task_id() != Some(task.id))
        {
            let wrong = "it is unfinished but does not hold the lock on its image";
            self.add_finding(&subject, wrong, manual_remedy("cancel the task"));
        }
        self.check_record_or_tombstone(task.image, "a task")
    }

    pub(super) fn check_pending_delete(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let pending: PendingDelete =
            decode_table_value(tables::PENDING_DELETES.read_context, value)?;
        let id = pending.image_id;
        let table = tables::PENDING_DELETES;
        if !repair::missing_index_entries(&self.state, table, key, value)?.is_empty() {
            self.report_missing_index_entry(&format!("pending delete of image {id}"), table, key)?;
        }
        self.check_record_or_tombstone(id, "a pending delete")
    }

    pub(super) fn check_lease_or_note(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        if key == tables::CLUSTER_KEY {
            let cluster: Cluster = decode_table_value(tables::META.read_context, value)?;
            for duty in cluster.duties {
                if duty.lease_until < self.state.meta.counters.time {
                    let subject = format!("singleton task {}", duty.name);
                    let wrong = format!("the lease of node {} has expired", duty.node);
                    let remedy = Remedy::Command(UpkeepCommand::DropDuty(duty));
                    self.add_finding(&subject, wrong, remedy);
                }
            }
        } else if let Some(rows) = key.strip_prefix(&*tables::note_key(tables::FLAW)) {
            let wrong: String = decode_table_value(tables::META.read_context, value)?;
            let remedy = manual_remedy("correct the row in the database");
            self.add_finding(&String::from_utf8_lossy(rows), wrong, remedy);
        } else if let Some(note) = key.strip_prefix(&*tables::note_key(""))
            && let Ok(note) = str::from_utf8(note)
            && let Some(id) = upload_attempts::image_of_key(note)
        {
            self.check_upload_attempt(note, id)?;
        } else if let Some(note) = key.strip_prefix(&*tables::note_key(""))
            && let Ok(note) = str::from_utf8(note)
            && let Some(Ok(node)) = note.split_once('/').map(|(_, id)| id.parse::<u64>())
            // Skip this node's own records: after a restore from a backup, it may have the id of a removed node.
            && node != self.terms.node
        {
            // Removing a diverged node does not confirm the loss of its writes.
            if note.starts_with(DIVERGED) {
                let confirmed = tables::note_key(confirmed_loss_note(node).key());
                if self.state.row(tables::META, &confirmed)?.is_none() {
                    return Ok(());
                }
            }
            let nodes = tables::read_cluster_record(&self.state)?.nodes;
            if nodes
                .iter()
                .any(|member| member.raft_id == node && member.removed)
            {
                self.add_finding(
                    &format!("internal record {note}"),
                    "its node was removed",
                    Remedy::DropNote(note.to_owned()),
                );
            }
        }
        Ok(())
    }

    /// Reports the record of an upload's first attempt as obsolete, unless its image can still receive an upload.
    fn check_upload_attempt(&mut self, note: &str, id: ImageId) -> Result<(), Fault> {
        let row = self.find_image_row_number_uncached(id)?;
        let image = row
            .map(|row| tables::record(&self.state, row))
            .transpose()?;
        let status = image.map(|image| image.status);
        if !matches!(
            status,
            Some(Status::Queued | Status::Saving | Status::Uploading)
        ) {
            self.add_finding(
                &format!("internal record {note}"),
                "its image has data or was deleted",
                Remedy::DropNote(note.to_owned()),
            );
        }
        Ok(())
    }

    /// Reports damage if the image has neither a record nor a tombstone. Uploads, tasks and pending deletes may outlive
    /// an image, but never its tombstone.
    fn check_record_or_tombstone(&mut self, id: ImageId, dependent: &str) -> Result<(), Fault> {
        if self.find_image_row_number_uncached(id)?.is_none()
            && !tables::has_tombstone(&self.state, id)?
        {
            let wrong = format!("it has {dependent} but neither a record nor a tombstone");
            self.report_unrepairable_damage(&format!("image {id}"), wrong);
        }
        Ok(())
    }

    /// Looks up an image's row directly in the table, because the cache could hide damage there.
    fn find_image_row_number_uncached(&self, id: ImageId) -> Result<Option<u32>, Fault> {
        let row = self.state.row(tables::IDS, &id.0)?;
        row.map(|row| tables::decode_id_index_row_number(&row))
            .transpose()
    }
}
