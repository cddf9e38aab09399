//! Imports a registry from a database.
//!
//! The import keeps a local copy of the database's records (a mirror) up to date, just as a node does. At the cut-over
//! it closes the database to writes, and the mirror then holds the complete registry.

use std::{path::Path, sync::Arc, time::Duration};

use glimpse_base::clock::Clock;
use glimpse_model::image::Bounds;
use glimpse_registry::{
    View,
    cluster::{ClusterCommand, Node},
    command::{Command, CommandId, Envelope},
    mirror::{Mark, Mirror},
    moving::{CLOSED, IMPORTED_BY},
    outcome::{Outcome, Rejection},
    record::Key,
};
use tokio::time::Instant;

use crate::{
    Config, Finding,
    backend::{Checkpoints, open_synced_database_session, recreate_empty_mirror_file},
    compare::{diff_glance_cache_rows, read_recorded_row_inconsistencies},
    error::{Error, Result},
    export::EXPORT_IN_PROGRESS,
    glance::cache,
    ledger,
    migrate::{connect_existing_database, identify, require_trigger_privilege},
    put::build_key_value_record,
    session::{Batch, Session},
    soft_deleted::{COUNT_LABEL, ScanPosition, SoftDeletedTracker},
    target::Dialect,
    writes::retry_transaction,
};

/// Key under which the mirror saves how far the import has copied soft-deleted rows. The value is the first database
/// version whose rows may not have been copied yet. This record is never written to the database.
const FOLLOWED: &str = "remains-followed";

/// Catching up with the database stops once a round of fetching changes takes less than this. It sets how long writers
/// wait for the last round at the cut-over.
const CAUGHT_UP_THRESHOLD: Duration = Duration::from_millis(50);
/// Maximum number of rounds of fetching changes while catching up. More would not bring the mirror closer to the
/// database.
const MAX_CATCH_UP_ROUNDS: usize = 20;

/// An import of a registry from a database, while it is in progress.
pub struct Import {
    session: Session,
    name: String,
    soft_deleted: SoftDeletedTracker,
}

impl Import {
    /// Starts or resumes an import by bringing a mirror, given by its path and memory budget, up to date. `name` must
    /// identify this import uniquely. This function and all methods do blocking I/O on the mirror's file.
    pub async fn begin(
        config: &Config,
        name: &str,
        mirror: (&Path, usize),
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        let has_closed = Self::has_closed(config, name).await?;
        if !has_closed {
            // Check the trigger privilege now, so that the cut-over does not fail on it after the operator has stopped
            // Glance.
            require_trigger_privilege(config).await?;
        }
        let cluster_id = identify(config).await?;
        // No node serves from this data directory yet, so the import may take all of the disk's time.
        let session =
            open_synced_database_session(config, &cluster_id, mirror, clock, Checkpoints::Unpaced)
                .await?;
        let mut import = Self {
            soft_deleted: SoftDeletedTracker::new(&session.mirror, config)?,
            name: name.to_owned(),
            session,
        };
        let followed = import.view().note(FOLLOWED)?;
        let followed = if has_closed { followed } else { None };
        match followed.and_then(|version| version.parse().ok()) {
            // This import scanned all soft-deleted rows and closed the database before it was interrupted. Skip the
            // scan, since writers are waiting.
            Some(version) => import.soft_deleted.cursor = (version, String::new()),
            None => import.scan_soft_deleted().await?,
        }
        Ok(import)
    }

    /// Returns true if the import called `name` has closed the database.
    ///
    /// # Errors
    /// [`Error::InTheWay`] if something else has closed it.
    pub async fn has_closed(config: &Config, name: &str) -> Result<bool> {
        let mut db = connect_existing_database(config).await?;
        let reason = ledger::read_note(&mut db, CLOSED).await?;
        let importer = ledger::read_note(&mut db, IMPORTED_BY).await?;
        db.close().await;
        is_closed_by_this_import(reason, importer, name)
    }

    /// Returns a view of the records imported so far.
    pub fn view(&self) -> View {
        self.session.mirror.view()
    }

    /// Returns the same counts as [`crate::counts`], as of the last catch-up, without scanning the soft-deleted rows.
    pub fn counts(&self) -> Result<Vec<(&'static str, u64)>> {
        let soft_deleted = vec![(COUNT_LABEL, self.soft_deleted.rows)];
        Ok([self.view().counts()?, soft_deleted].concat())
    }

    /// Compares the mirror with every row. Returns the differences and the inconsistent rows. Also copies the
    /// soft-deleted rows again where they differ, because Glance may have purged them.
    pub async fn compare(&mut self) -> Result<[Vec<Finding>; 2]> {
        let report = self.session.sync_and_verify_mirror().await?;
        self.scan_soft_deleted().await?;
        Ok([report.stale_records, report.inconsistencies])
    }

    /// Returns the inconsistent rows, which the mirror cannot represent exactly.
    pub fn flaws(&self) -> Result<Vec<Finding>> {
        read_recorded_row_inconsistencies(&self.view())
    }

    /// Fetches the database's changes into the mirror until almost nothing is left to fetch or to write to disk.
    pub async fn catch_up(&mut self) -> Result<()> {
        let session = &mut self.session;
        let guard = |view: &View| reject_database_closed_by_others(view, &self.name);
        session.catch_up().await?;
        let rows = cache::load_glance_cache_rows(&mut session.db).await?;
        let changes = diff_glance_cache_rows(&session.mirror.view(), &rows)?;
        for page in changes.chunks(session.config.page) {
            session.put_records(page, Mark::default(), &guard).await?;
        }
        for _ in 0..MAX_CATCH_UP_ROUNDS {
            let begun = Instant::now();
            self.fetch_changes().await?;
            self.save_soft_deleted_cursor(Some(self.soft_deleted.cursor.0))?;
            self.session.mirror.checkpoint()?;
            if begun.elapsed() < CAUGHT_UP_THRESHOLD {
                break;
            }
        }
        Ok(())
    }

    /// Fetches new records and their soft-deleted rows once.
    async fn fetch_changes(&mut self) -> Result<()> {
        self.session.catch_up().await?;
        let tracker = &mut self.soft_deleted;
        let follow = async |session: &mut Session| {
            session.db.connect().await?;
            tracker
                .copy_changed_rows(&mut session.db, &mut session.mirror, session.page_size)
                .await
        };
        retry_transaction(&mut self.session, None, follow).await
    }

    /// Scans all soft-deleted rows, and fetches new changes between pages.
    async fn scan_soft_deleted(&mut self) -> Result<()> {
        let mut next = ScanPosition::START;
        while let Some(at) = next {
            self.fetch_changes().await?;
            let tracker = &mut self.soft_deleted;
            let page = async |session: &mut Session| {
                session.db.connect().await?;
                tracker
                    .scan_page(&mut session.db, &mut session.mirror, &at, session.page_size)
                    .await
            };
            next = retry_transaction(&mut self.session, None, page).await?;
            self.session.grow_page_size();
        }
        Ok(())
    }

    fn save_soft_deleted_cursor(&mut self, version: Option<u64>) -> Result<()> {
        let note = (
            FOLLOWED.to_owned(),
            version.map(|version| version.to_string()),
        );
        Ok(self.session.mirror.put_own_notes([note])?)
    }

    /// Registers the node that will take over the registry, so that the nodes using the database know it.
    pub async fn introduce(&mut self, node: Node) -> Result<()> {
        let command = [Envelope {
            id: CommandId {
                client: rand::random(),
                sequence: 0,
            },
            proposer: node.raft_id,
            time: self.session.now(),
            command: Command::Cluster(ClusterCommand::PutNode {
                node,
                replaces: false,
            }),
            bounds: Bounds::default(),
            only_at: None,
        }];
        let mut batch = Batch::new(&command, false);
        let outcomes = retry_transaction(&mut self.session, None, async |session| {
            session.commit_batch(&mut batch, None).await
        })
        .await?;
        let reason = match outcomes.first() {
            // Use a different message here, because the rejection's own is worded for a node that joins a cluster.
            Some(Outcome::Rejected(Rejection::NodeNameTaken)) => {
                "another node has the same name; choose a different node.name".to_owned()
            }
            Some(Outcome::Rejected(reason)) => reason.to_string(),
            _ => return Ok(()),
        };
        Err(Error::InTheWay(format!(
            "this node cannot register in the database: {reason}"
        )))
    }

    /// Closes the database to writes and fetches its last commits. `reason` is the reason that its nodes will report.
    pub async fn close(&mut self, reason: &str) -> Result<()> {
        let session = &mut self.session;
        let guard = |view: &View| reject_database_closed_by_others(view, &self.name);
        if session.db.dialect() == Dialect::MySql {
            // Block Glance's writes first. Its last changes must be applied to the records before the database is
            // closed.
            session.block_glance_writes().await?;
            session.catch_up().await?;
        }
        let notes = [
            build_key_value_record(CLOSED, Some(reason)),
            build_key_value_record(IMPORTED_BY, Some(&self.name)),
        ];
        session.put_records(&notes, Mark::default(), &guard).await?;
        self.fetch_changes().await?;
        self.session.db.close().await;
        self.save_soft_deleted_cursor(None)
    }

    /// Returns the mirror. It holds the complete registry once this import has closed the database.
    pub fn into_mirror(self) -> Mirror {
        self.session.mirror
    }
}

fn reject_database_closed_by_others(view: &View, name: &str) -> Result<()> {
    is_closed_by_this_import(view.note(CLOSED)?, view.note(IMPORTED_BY)?, name).map(drop)
}

fn is_closed_by_this_import(
    closed: Option<String>,
    importer: Option<String>,
    name: &str,
) -> Result<bool> {
    match closed {
        Some(reason) if importer.as_deref() != Some(name) => Err(Error::InTheWay(format!(
            "the database was closed by a different operation: {reason}"
        ))),
        closed => Ok(closed.is_some()),
    }
}

/// Reopens a database that an import has closed. `scratch` is a path where a temporary mirror may be created, with
/// that mirror's memory budget. `find_obstacle` returns a reason to leave the database closed. Its view is sure to have
/// only the cluster and the note [`CLOSED`].
pub async fn reopen(
    config: &Config,
    (scratch, memory): (&Path, usize),
    clock: Arc<dyn Clock>,
    find_obstacle: fn(&View) -> glimpse_registry::Result<Option<String>>,
) -> Result<()> {
    let cluster_id = identify(config).await?;
    let mirror = recreate_empty_mirror_file(scratch, memory)?;
    let mut session = Session::new(config, &cluster_id, mirror, clock)?;
    retry_transaction(&mut session, None, load_records_for_reopening).await?;
    if let Some(obstacle) = find_obstacle(&session.mirror.view())? {
        return Err(Error::InTheWay(obstacle));
    }

    let guard = |view: &View| match view.note(CLOSED)? {
        Some(reason) if reason.starts_with(EXPORT_IN_PROGRESS) => Err(Error::InTheWay(format!(
            "{EXPORT_IN_PROGRESS}, so it contains only part of the registry; run the export again"
        ))),
        _ => Ok(()),
    };
    session.reopen_for_writes(Mark::default(), &guard).await?;
    session.db.close().await;
    Ok(())
}

/// Fills an empty mirror with only the records that [`reopen`] reads, so that its cost does not grow with the registry.
/// The mirror then follows later commits as usual, but must not run commands.
async fn load_records_for_reopening(session: &mut Session) -> Result<()> {
    session.db.begin_snapshot().await?;
    let head = ledger::read_last_commit(&mut session.db, false).await?;
    let mut draft = session.mirror.draft()?;
    for key in [Key::Cluster, Key::Note(CLOSED.to_owned())] {
        let record = ledger::read_record(&mut session.db, &key).await?;
        draft.put(&key, record, head.mark.version)?;
    }
    session.db.commit().await?;
    session.publish_draft(draft, head.mark)
}
