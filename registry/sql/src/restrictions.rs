//! Restricts access to images again after the database has lost those changes.
//!
//! The restrictions are written to Glance's rows, so that they also hold for a Glance on the same database, and reach
//! Swift's ACLs and remote sites like any other state.

use std::collections::BTreeSet;

use glimpse_base::ImageId;
use glimpse_registry::{View, lost_changes, mirror::Draft};

use crate::{
    error::Result,
    glance::{LoadedRows, RecordChange, Subjects},
    ledger::{self, InboxEntry},
    schema::IMAGE,
    session::Session,
    target::Dialect,
};

impl Session {
    /// Commits the restrictions that `known` has for one page of images, and that the database has lost.
    pub(crate) async fn commit_lost_restrictions(
        &mut self,
        known: &View,
        ids: &[ImageId],
    ) -> Result<()> {
        let head = self.begin_locked_transaction().await?;
        let mut draft = self.mirror.draft()?;
        let last_inbox_id = self.suspend_write_blocking_trigger().await?;
        let has_changes = self.write_lost_restrictions(known, &mut draft, ids).await?;
        self.restore_write_blocking_trigger(last_inbox_id, &draft.view())
            .await?;

        let mark = self
            .record_commit_if_changed(&head, &draft, has_changes)
            .await?;
        self.db.commit().await?;
        self.publish_draft(draft, mark)
    }

    /// Writes the lost restrictions of the images `ids`, which went back in time when `entries` were applied to `draft`.
    pub(crate) async fn restrict_reloaded_images(
        &mut self,
        draft: &mut Draft,
        entries: &[InboxEntry],
        mut ids: Vec<ImageId>,
    ) -> Result<()> {
        // A change that fired a trigger came from Glance and not from a dump, so it must not be undone. In SQLite, the
        // entry of a trigger cannot be told from that of a migration.
        if ids.is_empty() || self.db.dialect() == Dialect::Sqlite {
            return Ok(());
        }
        let sql = "SELECT DISTINCT subject FROM glimpse_inbox WHERE id > 0";
        let mut changed = self.db.query_text_column(sql, &[]).await?;
        let applied = entries.iter().filter(|entry| entry.id > 0);
        changed.extend(applied.map(|entry| entry.subject.clone()));
        let changed: BTreeSet<ImageId> = changed.iter().filter_map(|id| id.parse().ok()).collect();
        ids.retain(|id| !changed.contains(id));

        let known = self.mirror.view();
        for page in ids.chunks(self.config.page) {
            self.write_lost_restrictions(&known, draft, page).await?;
        }
        Ok(())
    }

    /// Writes the rows and records in the current transaction, which must have locked the head row. Returns true if a
    /// record has changed.
    async fn write_lost_restrictions(
        &mut self,
        known: &View,
        draft: &mut Draft,
        ids: &[ImageId],
    ) -> Result<bool> {
        let mut affected = Vec::new();
        for id in ids {
            if !lost_changes::restore_restrictions(known, &draft.view(), *id)?.is_empty() {
                affected.push(id.to_string());
            }
        }
        if affected.is_empty() {
            return Ok(false);
        }

        // Glance may have changed the rows since they were read, so decide again once they are locked.
        let now = self.now();
        let rows =
            LoadedRows::load(&mut self.db, Subjects::from_ids(IMAGE, &affected), true).await?;
        let mut records = rows.apply_to_draft(draft, now)?;
        let mut changes = Vec::new();
        for id in ids {
            let restricted = lost_changes::restore_restrictions(known, &draft.view(), *id)?;
            for (key, record) in restricted {
                let before = draft.record(&key)?;
                let encoded = draft.adopt_change(&key, before.clone(), Some(record), now)?;
                let after = draft.record(&key)?;
                records.insert(key.clone(), encoded);
                changes.push(RecordChange { key, before, after });
            }
        }

        rows.write_changes(&mut self.db, &self.config, &changes, now)
            .await?;
        let has_changes = !records.is_empty();
        let version = draft.view().mark().version;
        ledger::upsert_encoded_records(&mut self.db, records, version).await?;
        Ok(has_changes)
    }
}
