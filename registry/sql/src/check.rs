//! Read-only consistency check and statistics for a whole database.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_base::clock::Clock;
use glimpse_registry::{
    View,
    mirror::{FLAW, Mirror},
    record::Key,
};
use parking_lot::Mutex;

use crate::{
    Config, Finding, UnsupportedStores,
    compare::{MAX_FINDINGS, RowScan, find_orphaned_rows},
    connection::Connection,
    error::{Error, Result},
    glance::{RecordChange, cache},
    glance_schema::read_revisions,
    id_range::IdRange,
    ledger,
    migrate::{connect_existing_database, identify, retry_on_conflict, verify_schema},
    schema::{CACHE_TABLES, GLANCE_TABLES, GLIMPSE_TABLES, IMAGE, METADEFS, TASK},
    session::Session,
};

/// The problems that a consistency check has found.
pub(crate) struct CheckReport {
    /// Registry records that differ from Glance's rows, although no change to those rows is waiting in `glimpse_inbox`.
    pub(crate) stale_records: Vec<Finding>,
    /// Rows that are invalid or inconsistent.
    pub(crate) inconsistencies: Vec<Finding>,
}

/// Finds inconsistent rows in Glance's tables, and registry records that differ from those rows although no change to
/// them is waiting in `glimpse_inbox`. Also reports images that have copies only in unsupported stores.
///
/// `scratch` must be an empty mirror. This function does blocking I/O on the mirror's file.
pub async fn check(
    config: &Config,
    scratch: Mirror,
    clock: Arc<dyn Clock>,
) -> Result<Vec<Finding>> {
    let mut session = Session::new(config, &identify(config).await?, scratch, clock)?;
    let report = session.sync_and_verify_mirror().await?;
    session.db.close().await;
    let mut findings = [report.stale_records, report.inconsistencies].concat();
    findings.extend(UnsupportedStores::from_records(&session.mirror.view())?.findings());
    findings.sort();
    Ok(findings)
}

/// A snapshot transaction in the database, with the mirror's records at the same point in time.
struct CheckSnapshot {
    db: Connection,
    view: View,
    /// The kind and ID of each pending inbox entry.
    pending: BTreeSet<(String, String)>,
}

/// Descriptions of inconsistent rows, keyed by the name of the affected object.
type InconsistenciesByName = Mutex<BTreeMap<String, String>>;

impl Session {
    /// Brings the mirror up to date and compares it with all rows.
    ///
    /// The rows are split between two connections, because the server uses only one core per connection. Each half is
    /// read from one snapshot. After a lost connection or a conflict the check restarts, at most `retries` times in
    /// total, even if the mirror made progress in between. A lost connection also reduces the page size.
    pub(crate) async fn sync_and_verify_mirror(&mut self) -> Result<CheckReport> {
        for _ in 0..self.config.retries {
            match self.verify_mirror_once().await {
                Err(error @ (Error::Lost(_) | Error::Conflict(_))) => {
                    self.roll_back_after_error(&error).await;
                    tokio::time::sleep(self.config.retry_interval).await;
                }
                done => return done,
            }
        }
        self.verify_mirror_once().await
    }

    async fn verify_mirror_once(&mut self) -> Result<CheckReport> {
        let first = self.begin_synced_snapshot_transaction().await?;
        let second = self.begin_synced_snapshot_transaction().await?;
        let recorded = second.view.notes_under(FLAW, MAX_FINDINGS)?;
        let flaws = Mutex::new(BTreeMap::from_iter(recorded));
        let [lower, upper] = IdRange::HALVES;
        let scan = RowScan::new(&self.config, self.page_size, self.now());
        let (mut report, rest) = tokio::try_join!(
            first.compare_with_rows(&scan, &lower, &flaws),
            second.compare_with_rows(&scan, &upper, &flaws),
        )?;
        report.stale_records.extend(rest.stale_records);
        report.inconsistencies.extend(rest.inconsistencies);
        for (subject, wrong) in flaws.into_inner() {
            report.inconsistencies.push(Finding::new(subject, wrong));
        }
        Ok(report)
    }

    /// Starts a snapshot transaction and updates the mirror to the state that it sees. The returned value takes over
    /// the session's connection, and the session gets a new one.
    async fn begin_synced_snapshot_transaction(&mut self) -> Result<CheckSnapshot> {
        self.db.begin_snapshot().await?;
        let head = ledger::read_last_commit(&mut self.db, false).await?;
        self.advance_mirror_to_commit(&head).await?;
        let waiting = ledger::read_inbox(&mut self.db, usize::MAX >> 1).await?;
        let waiting =
            (waiting.into_iter()).map(|entry| (entry.kind, entry.subject.to_ascii_lowercase()));
        let another = Connection::new(&self.config.target, &self.config);
        Ok(CheckSnapshot {
            db: std::mem::replace(&mut self.db, another),
            view: self.mirror.view(),
            pending: waiting.collect(),
        })
    }
}

impl CheckSnapshot {
    async fn compare_with_rows(
        mut self,
        scan: &RowScan<'_>,
        range: &IdRange,
        flaws: &InconsistenciesByName,
    ) -> Result<CheckReport> {
        let mut stale = Vec::new();
        let on_change = |change: RecordChange| {
            let (kind, subject) = match &change.key {
                Key::Image(id) => (IMAGE, id.to_string()),
                Key::Task(id) => (TASK, id.to_string()),
                Key::Namespace(_) | Key::ResourceType(_) => (METADEFS, String::new()),
                Key::Delete(_) | Key::Cluster | Key::Note(_) => {
                    return change.update_inconsistency_map(&mut flaws.lock());
                }
            };
            if !self.pending.contains(&(kind.to_owned(), subject)) && stale.len() < MAX_FINDINGS {
                let wrong = "its rows were changed without firing the triggers: run `glimpse registry migrate --again`";
                stale.push(Finding::new(change.subject(), wrong));
            }
        };
        let verified = scan
            .diff_records_in_range(range, &mut self.db, &self.view, on_change)
            .await?;
        let flaws = find_orphaned_rows(&mut self.db, range, verified).await?;
        self.db.close().await;
        Ok(CheckReport {
            stale_records: stale,
            inconsistencies: flaws,
        })
    }
}

/// Returns the row count of each table, preceded by the current version of the records under the name `changes`.
pub async fn stats(config: &Config) -> Result<Vec<(&'static str, u64)>> {
    let mut db = connect_existing_database(config).await?;
    let head =
        retry_on_conflict(&mut db, config, async |db| verify_schema(db, config).await).await?;
    let mut counts = vec![("changes", head.mark.version)];
    let has_cache_tables = cache::has_glance_cache_tables(&mut db).await?;
    db.begin_snapshot().await?;
    for table in GLANCE_TABLES.iter().chain(GLIMPSE_TABLES) {
        if !has_cache_tables && CACHE_TABLES.contains(&table.name) {
            continue;
        }
        let sql = format!("SELECT COUNT(*) FROM {}", table.name);
        let row = db.query_row(&sql, &[]).await?;
        counts.push((table.name, row.map_or(0, |mut row| row.number())));
    }
    db.close().await;
    Ok(counts)
}

/// Returns the revisions that Glance's schema is at. There is none in an empty database.
pub async fn glance_revisions(config: &Config) -> Result<Vec<String>> {
    let mut db = connect_existing_database(config).await?;
    let tables = db.schema_object_names("table").await?;
    let revisions = read_revisions(&mut db, &tables).await?;
    db.close().await;
    Ok(revisions)
}
