//! Exports a registry into a database.
//!
//! The database is closed to nodes and to Glance while its records and rows are made equal to the source. Only
//! differences are written, so an interrupted export resumes, and an export back into the registry's original database
//! is quick.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use glimpse_base::clock::Clock;
use glimpse_registry::{
    View,
    mirror::{FLAW, Mark},
    moving::{CLOSED, IMPORTED_BY, REMAINS, Records},
    record::{Key, Record},
};

use crate::{
    Config, Finding,
    backend::{Checkpoints, open_synced_database_session, recreate_empty_mirror_file},
    compare::{MAX_FINDINGS, RowScan, read_saved_glance_cache_rows},
    connection::Isolation,
    error::{Error, Result},
    fence,
    glance::{RecordChange, cache},
    glance_schema::verify_glance_schema,
    id_range::IdRange,
    ledger,
    migrate::{
        connect_and_retry_on_conflict, connect_existing_database, key_fingerprint, migrate,
        retry_on_conflict,
    },
    put::{Put, build_key_value_record},
    session::Session,
    soft_deleted,
    target::Address,
    value::cells,
    writes::retry_transaction,
};

/// Prefix of the reason that an export records when it closes the target database. A random suffix identifies the
/// export.
pub(crate) const EXPORT_IN_PROGRESS: &str = "an export into this database has not ended";

/// The state of a database as the target of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The database has no images and no tasks, or does not exist yet.
    Empty,
    /// The database is closed to writes, because the registry was imported from it or an export to it has begun.
    Closed,
    /// The database is open for writes, and belongs to the same cluster as the registry to export.
    Open,
}

/// An export of a registry into a database, while it is in progress.
pub struct Export {
    session: Session,
    /// The reason that this export recorded when it closed the database. If it changes, another command has
    /// taken the database over.
    close_reason: String,
    /// The source registry's version and counters as of the last batch of records stored.
    source: Mark,
    /// Records that the database has rejected, with the reasons.
    refused: BTreeMap<Key, String>,
    left_out: Vec<Finding>,
    written: u64,
}

impl Export {
    /// Checks whether the database can receive `source`, the registry of cluster `cluster_id`. Changes nothing.
    ///
    /// # Errors
    /// [`Error::InTheWay`] if the database holds another registry.
    pub async fn check_readiness(
        config: &Config,
        cluster_id: &str,
        source: &View,
    ) -> Result<Readiness> {
        if matches!(&config.target.0, Address::File(path) if !path.exists()) {
            return Ok(Readiness::Empty);
        }
        let mut db = connect_existing_database(config).await?;
        // Check the trigger privilege early: the cut-over drops a trigger after the source has been closed.
        retry_on_conflict(&mut db, config, fence::check_trigger_privilege).await?;

        let tables = db.schema_object_names("table").await?;
        let head = ledger::read_last_commit_if_present(&mut db, &tables).await?;
        let readiness = match head.filter(|head| head.mark.version > 0) {
            Some(head) if head.cluster_id == cluster_id => {
                let is_closed = ledger::read_note(&mut db, CLOSED).await?.is_some();
                let importer = ledger::read_note(&mut db, IMPORTED_BY).await?;
                match (is_closed, importer == source.note(IMPORTED_BY)?) {
                    (false, _) => Ok(Readiness::Open),
                    (true, true) => Ok(Readiness::Closed),
                    (true, false) => {
                        Err("another import has since moved the registry out of this database")
                    }
                }
            }
            Some(_) => match ledger::read_note(&mut db, CLOSED).await {
                Ok(Some(reason)) if reason.starts_with(EXPORT_IN_PROGRESS) => Err(
                    "the database contains part of another registry from an unfinished export or restore",
                ),
                _ => Err("the database is in use by the nodes of another cluster"),
            },
            None => {
                let mut is_empty = true;
                for table in ["images", "tasks"] {
                    let sql = format!("SELECT 1 FROM {table} LIMIT 1");
                    is_empty &= !(tables.contains(table) && db.has_row(&sql, &[]).await?);
                }
                if tables.contains("alembic_version") && !tables.contains("glimpse_head") {
                    verify_glance_schema(&mut db, &tables).await?;
                }
                is_empty
                    .then_some(Readiness::Empty)
                    .ok_or("the database contains images or tasks, and this registry was not imported from it")
            }
        };

        db.close().await;
        readiness.map_err(unusable_export_target_error)
    }

    /// Prepares the database to receive `source`, and closes it.
    ///
    /// `scratch` is a path where a temporary mirror may be created, and `memory` is that mirror's memory budget. This
    /// function and all methods do blocking I/O on that file.
    pub async fn begin(
        config: &Config,
        cluster_id: &str,
        source: &View,
        (scratch, memory): (&Path, usize),
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        let readiness = Self::check_readiness(config, cluster_id, source).await?;
        if readiness == Readiness::Open {
            return Err(unusable_export_target_error(
                "the database is in use, and changes written to it would be lost",
            ));
        }

        migrate(config, false).await?;
        let is_empty = readiness == Readiness::Empty;
        let mut session = if is_empty {
            assign_empty_database_to_cluster(config, cluster_id, source).await?;
            // Do not load the existing rows until the database is closed. Otherwise an interrupted export would
            // leave a database that looks as if it were in use.
            Session::new(
                config,
                cluster_id,
                recreate_empty_mirror_file(scratch, memory)?,
                clock,
            )?
        } else {
            let mirror = (scratch, memory);
            open_synced_database_session(config, cluster_id, mirror, clock, Checkpoints::Paced)
                .await?
        };

        let reason = format!("{EXPORT_IN_PROGRESS} (run {:08x})", rand::random::<u32>());
        let importer = source.note(IMPORTED_BY)?;
        let guard = |view: &View| {
            let is_unchanged = if is_empty {
                view.applied_index() == 0
            } else {
                view.note(CLOSED)?.is_some() && view.note(IMPORTED_BY)? == importer
            };
            is_unchanged
                .then_some(())
                .ok_or_else(database_already_claimed_error)
        };
        let notes = [
            build_key_value_record(CLOSED, Some(&reason)),
            build_key_value_record(IMPORTED_BY, importer.as_deref()),
        ];
        session.put_records(&notes, source.mark(), &guard).await?;

        session.block_glance_writes().await?;
        session.catch_up().await?;

        Ok(Self {
            session,
            close_reason: reason,
            source: source.mark(),
            refused: BTreeMap::new(),
            left_out: Vec::new(),
            written: 0,
        })
    }

    /// Lets Glance write again to a database that is [`Readiness::Open`]. This completes an export that was interrupted
    /// after it had opened the database to the nodes.
    pub async fn conclude(config: &Config) -> Result<()> {
        connect_and_retry_on_conflict(config, fence::drop_write_blocking_trigger).await
    }

    /// Returns the number of records written so far.
    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Returns the records whose current version the database has rejected.
    pub fn refused(&self) -> Vec<Finding> {
        let refused = self.refused.iter().take(MAX_FINDINGS);
        Vec::from_iter(refused.map(|(key, reason)| Finding::new(key.to_string(), reason)))
    }

    /// Returns the soft-deleted rows that the database has rejected. These do not block the export.
    pub fn left_out(&self) -> &[Finding] {
        &self.left_out
    }

    /// Makes the database's records equal to those of `source`. Also restores the soft-deleted rows and the rows of
    /// Glance's cache tables that the source registry saved when it was imported.
    pub async fn copy(&mut self, source: &View) -> Result<()> {
        let target = self.session.mirror.view();
        let page = self.session.config.page;
        let is_metadef = |key: &Key| matches!(key, Key::Namespace(_) | Key::ResourceType(_));
        let metadef_keys = |view: &View| {
            let keys = view.keys();
            Vec::from_iter(keys.take_while(|key| key.as_ref().is_ok_and(is_metadef)))
        };
        // Store all metadata definitions in one batch, because a name can move from one record to another.
        let metadefs = [metadef_keys(&target), metadef_keys(source)]
            .into_iter()
            .flatten();
        self.store_batch(source.records(metadefs.collect::<Result<_, _>>()?)?)
            .await?;
        let is_gone = |key: &Result<Key, _>| {
            key.as_ref()
                .map_or(true, |key| !matches!(source.record_of(key), Ok(Some(_))))
        };
        let mut keys = target
            .keys()
            .filter(is_gone)
            .chain(source.keys())
            .peekable();
        let mut seen = 0;
        while keys.peek().is_some() {
            let batch: BTreeSet<Key> = keys.by_ref().take(page).collect::<Result<_, _>>()?;
            seen += batch.len() as u64;
            self.store_batch(source.records(batch)?).await?;
            (self.session.config.progress)("records copied", seen);
        }
        self.copy_soft_deleted(source).await?;
        let notes = read_saved_glance_cache_rows(source)?;
        let store = async |session: &mut Session| {
            session.db.begin(Isolation::ReadCommitted).await?;
            cache::restore_glance_cache_rows(&mut session.db, &notes).await?;
            session.db.commit().await
        };
        retry_transaction(&mut self.session, None, store).await
    }

    async fn copy_soft_deleted(&mut self, source: &View) -> Result<()> {
        let session = &mut self.session;
        let guard = export_ownership_guard(&self.close_reason);
        let mut seen = 0;
        let mut page = soft_deleted::read_saved_soft_deleted_page(source, None, session.page_size)?;
        while let Some((last, _)) = page.last() {
            let rejected = session.write_soft_deleted_rows(&page, &guard).await?;
            (self.left_out).extend(
                rejected
                    .iter()
                    .map(|rejection| rejection.to_finding("the database")),
            );
            self.left_out.truncate(MAX_FINDINGS);
            seen += page.len() as u64;
            (session.config.progress)("images and tasks with soft-deleted rows copied", seen);
            page =
                soft_deleted::read_saved_soft_deleted_page(source, Some(last), session.page_size)?;
        }
        Ok(())
    }

    /// Returns the differences between the database's rows and `source`. Call it after [`Export::copy`].
    pub async fn compare(&mut self, source: &View) -> Result<Vec<Finding>> {
        let compare = async |session: &mut Session| {
            let mut findings = Vec::new();
            let now = session.now();
            session.db.begin_snapshot().await?;
            let on_change = |change: RecordChange| {
                change.add_difference_to_findings(["the registry", "the database"], &mut findings)
            };
            RowScan::new(&session.config, session.page_size, now)
                .diff_records_in_range(&IdRange::ALL, &mut session.db, source, on_change)
                .await?;
            session.db.commit().await.map(|()| findings)
        };
        retry_transaction(&mut self.session, None, compare).await
    }

    /// Stores a batch of the source's records in the database, replacing the existing ones.
    pub async fn store_batch(&mut self, batch: Records) -> Result<()> {
        self.source = batch.mark;
        let mut records = batch.records;
        let is_local =
            |key: &str| key == CLOSED || key.starts_with(FLAW) || key.starts_with(REMAINS);
        records.retain(|(key, _)| !matches!(key, Key::Note(key) if is_local(key)));
        let target = self.session.mirror.view();
        let mut deletions = Vec::new();
        for (key, record) in &mut records {
            if let Some(Record::Cluster(cluster)) = record {
                // Drop the leases of singleton tasks: their holders stop when the source is closed.
                cluster.duties.clear();
            }
            self.refused.remove(key);
            let before = target.record_of(key)?;
            if before.is_some_and(|before| needs_delete_before_rewrite(&before, record.as_ref())) {
                deletions.push((key.clone(), None));
            }
        }
        // Delete namespaces before the resource types that they refer to.
        deletions.reverse();
        self.write_records_skipping_rejected(&deletions).await?;
        self.write_records_skipping_rejected(&records).await
    }

    async fn write_records_skipping_rejected(&mut self, records: &[Put]) -> Result<()> {
        let mut batches = vec![records];
        while let Some(batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            let guard = export_ownership_guard(&self.close_reason);
            let result = self.session.put_records(batch, self.source, &guard).await;
            match (result, batch) {
                (Ok(written), _) => self.written += written as u64,
                (Err(error), _) if !error.is_caused_by_values() => return Err(error),
                (Err(error), [(key, _)]) => {
                    self.refused.insert(key.clone(), error.to_string());
                }
                // Split the batch, so that one rejected record does not fail the others.
                (Err(_), _) => batches.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
            }
        }
        Ok(())
    }

    /// Returns true if the database is reachable and still closed by this export.
    pub async fn is_still_held(&mut self) -> bool {
        self.session.catch_up().await.is_ok()
            && export_ownership_guard(&self.close_reason)(&self.session.mirror.view()).is_ok()
    }

    /// Opens the database to nodes and to Glance. The source must be closed, and all of its records must have been
    /// stored.
    pub async fn open(mut self) -> Result<()> {
        let guard = export_ownership_guard(&self.close_reason);
        self.session.reopen_for_writes(self.source, &guard).await?;
        self.session.db.close().await;
        Ok(())
    }
}

/// Assigns an empty database to a cluster. Stores identify their owner by this cluster ID.
async fn assign_empty_database_to_cluster(
    config: &Config,
    cluster_id: &str,
    source: &View,
) -> Result<()> {
    let mut db = connect_existing_database(config).await?;
    retry_on_conflict(&mut db, config, fence::create_write_blocking_trigger).await?;
    // Check again that the database is empty, because Glance could write until the fence trigger was created.
    if let Err(error) = Export::check_readiness(config, cluster_id, source).await {
        retry_on_conflict(&mut db, config, fence::drop_write_blocking_trigger).await?;
        return Err(error);
    }
    let sql = "UPDATE glimpse_head SET cluster_id = ?, key_print = ? WHERE id = 1 AND version = 0";
    let values = cells![cluster_id, key_fingerprint(config, cluster_id)];
    db.execute(sql, &values).await?;
    db.close().await;
    Ok(())
}

fn export_ownership_guard(reason: &str) -> impl Fn(&View) -> Result<()> {
    move |view| {
        (view.note(CLOSED)?.as_deref() == Some(reason))
            .then_some(())
            .ok_or_else(database_already_claimed_error)
    }
}

fn database_already_claimed_error() -> Error {
    Error::InTheWay("another command has claimed the database in the meantime".to_owned())
}

fn unusable_export_target_error(reason: &str) -> Error {
    Error::InTheWay(format!("{reason}; use an empty database"))
}

/// Returns true if a record's rows must be deleted before `after` is stored, because no single command leads from
/// `before` to `after`.
fn needs_delete_before_rewrite(before: &Record, after: Option<&Record>) -> bool {
    match (before, after) {
        (_, None) => true,
        (Record::Namespace(old, _), Some(Record::Namespace(new, _))) => {
            (&old.attributes.name, old.created_at) != (&new.attributes.name, new.created_at)
        }
        (Record::Image(old), Some(Record::Image(new))) => match (&old.image, &new.image) {
            // The image's ID was purged and then reused.
            (None, Some(_)) => true,
            (Some(a), Some(b)) => {
                a.row != b.row || (a.is_deleted() && b.is_deleted() && old != new)
            }
            (_, None) => false,
        },
        _ => false,
    }
}
