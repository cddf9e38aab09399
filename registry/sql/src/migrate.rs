//! Adds Glimpse's tables and triggers to a database, and verifies that they are in place.

use std::{collections::BTreeSet, fs::OpenOptions, os::unix::fs::OpenOptionsExt as _};

use glimpse_base::ImageId;
use glimpse_registry::moving::CLOSED;

use crate::{
    Config,
    connection::{Connection, Isolation},
    definers,
    error::{Error, Result},
    fence, galera,
    glance_schema::verify_glance_schema,
    id_scan::{IdScan, ScanOrder},
    ledger::{self, Head},
    schema::{GLANCE_REVISION, GLANCE_TABLES, GLIMPSE_TABLES, METADEFS, REVISION},
    target::{Address, Dialect},
    value::{Cell, cells},
};

/// Builds the error for a `problem` that a migration fixes.
fn migration_needed_error(problem: &str) -> Error {
    Error::Schema(format!("{problem}: run `glimpse registry migrate`"))
}

/// The base of the inbox IDs for rows that existed before the triggers. These IDs are negative, so they sort before all
/// entries that triggers add.
const INITIAL_INBOX_ID: i64 = -(1 << 62);

/// Number of pages of inbox entries that a migration queues per transaction, because a commit takes longer than
/// inserting a page. A transaction that applies the entries changes as many rows.
const QUEUED_PAGES_PER_TRANSACTION: usize = 12;

/// The changes that a migration made to prepare the SQL database for Glimpse.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Migrated {
    /// Whether the database was empty and Glance's tables were created.
    pub made_schema: bool,
    /// Number of missing triggers that were created.
    pub triggers: usize,
    /// Number of images and tasks whose rows the nodes were told to reread, or `None` if the records were already up to
    /// date.
    pub to_adopt: Option<u64>,
}

/// Who has started a migration.
#[derive(Clone, Copy)]
pub(crate) enum Initiator<'c> {
    /// An operator, who knows whether a dump is being loaded.
    Operator,
    /// A deployment tool or a start script.
    Tool,
    /// A node of the cluster with this ID.
    Node(&'c str),
}

/// Verifies that a node can use the database, and returns the ID of the cluster that it belongs to.
pub async fn identify(config: &Config) -> Result<String> {
    let head =
        connect_and_retry_on_conflict(config, async |db| verify_schema(db, config).await).await?;
    Ok(head.cluster_id)
}

/// Verifies that the database has Glance's schema, with or without Glimpse's tables.
pub async fn require_glance(config: &Config) -> Result<()> {
    let mut db = connect_existing_database(config).await?;
    let tables = db.schema_object_names("table").await?;
    let verified = retry_on_conflict(&mut db, config, async |db| {
        verify_glance_schema(db, &tables).await
    })
    .await;
    db.close().await;
    verified
}

/// Verifies that the database user may create and drop triggers, which a migration and a cut-over require. Changes
/// nothing.
pub async fn require_trigger_privilege(config: &Config) -> Result<()> {
    connect_and_retry_on_conflict(config, fence::check_trigger_privilege).await
}

/// Returns the reason why the registry in the database is closed, or `None` if it is open.
pub async fn closed(config: &Config) -> Result<Option<String>> {
    let mut db = connect_existing_database(config).await?;
    let reason = ledger::read_note(&mut db, CLOSED).await;
    db.close().await;
    reason
}

/// Runs [`retry_on_conflict`] on a new connection, and closes that.
pub(crate) async fn connect_and_retry_on_conflict<T>(
    config: &Config,
    work: impl AsyncFnMut(&mut Connection) -> Result<T>,
) -> Result<T> {
    let mut db = connect_existing_database(config).await?;
    let result = retry_on_conflict(&mut db, config, work).await;
    db.close().await;
    result
}

/// Runs a schema operation and retries it after a conflict. Each attempt waits only briefly for a table lock, so other
/// users of the table proceed in between. Galera also makes retries necessary: it aborts statements during schema
/// changes.
pub(crate) async fn retry_on_conflict<T>(
    db: &mut Connection,
    config: &Config,
    mut work: impl AsyncFnMut(&mut Connection) -> Result<T>,
) -> Result<T> {
    for _ in 0..config.retries {
        // An attempt may drop the connection: SQLite fails the rollback of a transaction that never began.
        let result = match db.connect().await {
            Ok(()) => work(db).await,
            Err(error) => Err(error),
        };
        match result {
            Err(Error::Conflict(_)) => tokio::time::sleep(config.retry_interval).await,
            done => return done,
        }
    }
    db.connect().await?;
    work(db).await
}

/// Runs statements with their values in one transaction, and retries it after a conflict.
pub(crate) async fn execute_atomically(
    db: &mut Connection,
    config: &Config,
    statements: &[(&str, Vec<Cell>)],
) -> Result<()> {
    retry_on_conflict(db, config, async |db| {
        let result = execute_and_commit(db, statements).await;
        if result.is_err() {
            db.roll_back().await;
        }
        result
    })
    .await
}

async fn execute_and_commit(db: &mut Connection, statements: &[(&str, Vec<Cell>)]) -> Result<()> {
    db.begin(Isolation::ReadCommitted).await?;
    for (sql, values) in statements {
        db.execute(sql, values).await?;
    }
    db.commit().await
}

pub(crate) async fn connect_existing_database(config: &Config) -> Result<Connection> {
    if let Address::File(path) = &config.target.0
        && !path.exists()
    {
        return Err(migration_needed_error("the database file does not exist"));
    }
    let mut db = Connection::new(&config.target, config);
    db.connect().await?;
    Ok(db)
}

pub(crate) async fn verify_schema(db: &mut Connection, config: &Config) -> Result<Head> {
    let tables = db.schema_object_names("table").await?;
    if !tables.contains("images") {
        return Err(migration_needed_error("the database has no images table"));
    }
    verify_glance_schema(db, &tables).await?;
    if let Some(table) = GLIMPSE_TABLES
        .iter()
        .find(|table| !tables.contains(table.name))
    {
        return Err(migration_needed_error(&format!(
            "the database has no table {}",
            table.name
        )));
    }
    let head = ledger::read_last_commit(db, false).await?;
    check_migration_finished_and_compatible(&head, config)?;
    match missing_triggers(db).await?.first() {
        Some((name, _)) => Err(migration_needed_error(&format!(
            "the database has no trigger {name}, so Glance's writes would be missed"
        ))),
        None => Ok(head),
    }
}

/// Verifies that Glimpse's tables are fully migrated, have a revision that this version supports, and use the
/// configured encryption key.
pub(crate) fn check_migration_finished_and_compatible(head: &Head, config: &Config) -> Result<()> {
    if head.revision == 0 {
        return Err(migration_needed_error(
            "the database migration has not finished",
        ));
    }
    check_revision_and_encryption_key(head, config)
}

fn check_revision_and_encryption_key(head: &Head, config: &Config) -> Result<()> {
    let cause = if head.revision > REVISION {
        format!(
            "the glimpse_* tables are at revision {}, but this build supports {REVISION}; use a newer version",
            head.revision
        )
    } else if head.key_fingerprint != key_fingerprint(config, &head.cluster_id) {
        let how = if head.key_fingerprint.is_empty() {
            "without a key"
        } else {
            "with a different key"
        };
        format!("the database was migrated {how}; check registry.encryption_key_file")
    } else {
        return Ok(());
    };
    Err(Error::Schema(cause))
}

pub(crate) fn key_fingerprint(config: &Config, cluster_id: &str) -> String {
    let fingerprint = config
        .cipher
        .as_ref()
        .map(|cipher| cipher.fingerprint(cluster_id));
    fingerprint.unwrap_or_default()
}

/// Returns the name and the `CREATE TRIGGER` statement of every trigger on Glance's tables.
pub(crate) fn all_trigger_definitions(dialect: Dialect) -> Vec<(String, String)> {
    let tables = GLANCE_TABLES.iter();
    tables.flat_map(|table| table.triggers(dialect)).collect()
}

pub(crate) async fn missing_triggers(db: &mut Connection) -> Result<Vec<(String, String)>> {
    let existing = db.schema_object_names("trigger").await?;
    let all = all_trigger_definitions(db.dialect()).into_iter();
    Ok(all.filter(|(name, _)| !existing.contains(name)).collect())
}

/// Adds Glimpse's tables and triggers to a Glance database, which may be in use. In an empty database, also creates
/// Glance's tables.
///
/// Existing objects are kept, so an interrupted migration can be run again. With `all`, the nodes reread every row.
pub async fn migrate(config: &Config, all: bool) -> Result<Migrated> {
    connect_and_migrate(config, all, Initiator::Operator).await
}

/// Like [`migrate`], for a command that runs at each start of a node, and so possibly while a dump is being loaded. On
/// a Galera cluster, it fails instead of creating a trigger in a database that nodes have used.
pub async fn migrate_unattended(config: &Config) -> Result<Migrated> {
    connect_and_migrate(config, false, Initiator::Tool).await
}

async fn connect_and_migrate(
    config: &Config,
    all: bool,
    initiator: Initiator<'_>,
) -> Result<Migrated> {
    if let Address::File(path) = &config.target.0 {
        // Restrict the file's mode, because locations may contain secrets. Never open an existing file here: closing
        // it would release this process's locks on it.
        let created = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o640)
            .open(path);
        if let Some(cause) = created.err()
            && !path.exists()
        {
            return Err(Error::Refused(cause.to_string()));
        }
    }
    let migrated = connect_and_retry_on_conflict(config, async |db| {
        create_tables_and_triggers(db, config, all, initiator).await
    })
    .await?;

    // The triggers work for as long as their user exists, so a failure must not keep a node from starting.
    let replaced =
        connect_and_retry_on_conflict(config, async |db| definers::take_over_triggers(db).await)
            .await;
    if let Err(error) = replaced {
        tracing::warn!(%error, "cannot make the database's triggers run as this user");
    }
    Ok(migrated)
}

/// Does the work of [`migrate`]. A database without a cluster ID gets that of the initiating node, or else a new one.
pub(crate) async fn create_tables_and_triggers(
    db: &mut Connection,
    config: &Config,
    all: bool,
    initiator: Initiator<'_>,
) -> Result<Migrated> {
    let tables = db.schema_object_names("table").await?;
    let dialect = db.dialect();
    let head = ledger::read_last_commit_if_present(db, &tables).await?;

    // A migration creates Glimpse's tables before Glance's. If Glance's schema is incomplete, the head row therefore
    // shows that this function began it and may complete it. One that another tool left behind is rejected.
    let is_unfinished = head.as_ref().is_none_or(|head| head.revision == 0);
    let has_revision = tables.contains("alembic_version")
        && db.has_row("SELECT 1 FROM alembic_version", &[]).await?;
    let is_empty = GLANCE_TABLES
        .iter()
        .all(|table| !tables.contains(table.name));
    let made_schema = is_unfinished && !has_revision && (is_empty || head.is_some());

    if !made_schema {
        verify_glance_schema(db, &tables).await?;
    }
    match &head {
        Some(head) => check_revision_and_encryption_key(head, config)?,
        None if !made_schema => check_encryption_key(db).await?,
        None => {}
    }

    let was_used = head.as_ref().is_some_and(|head| head.mark.version > 0);
    let (may_meet_dump, cluster_id) = match initiator {
        Initiator::Operator => (false, None),
        Initiator::Tool => (was_used, None),
        Initiator::Node(cluster_id) => (true, Some(cluster_id)),
    };
    let missing = missing_triggers(db).await?;
    if !missing.is_empty() {
        if may_meet_dump && galera::has_other_servers(db).await? {
            return Err(galera::missing_triggers_error());
        }
        fence::check_trigger_privilege(db).await?;
    }

    if dialect == Dialect::Sqlite {
        // Without WAL, readers and the writer block each other, and a commit takes three syncs.
        db.execute_script("PRAGMA journal_mode = WAL").await?;
    }
    create_own_tables(db, config, &tables, head.as_ref(), cluster_id).await?;

    if made_schema {
        for table in GLANCE_TABLES {
            db.execute_script(&table.create_sql(dialect)).await?;
        }
        let insert = "INSERT INTO alembic_version (version_num)";
        db.insert(insert, [cells![GLANCE_REVISION]], "").await?;
    }

    let revision = "UPDATE glimpse_head SET revision = ? WHERE id = 1";
    if !missing.is_empty() {
        // Mark the migration as unfinished: the records may be stale until all rows are queued in the inbox.
        db.execute(revision, &cells![0_u32]).await?;
    }
    for (_, trigger) in &missing {
        db.execute_script(trigger).await?;
    }

    let mut to_adopt = None;
    if all || is_unfinished || !missing.is_empty() {
        to_adopt = Some(queue_all_rows_for_reload(db, config).await?);
    }
    if !missing.is_empty() || head.is_none_or(|head| head.revision != REVISION) {
        db.execute(revision, &cells![REVISION]).await?;
    }

    Ok(Migrated {
        made_schema,
        triggers: missing.len(),
        to_adopt,
    })
}

/// Creates those of Glimpse's tables that are not in `tables`, and the head row unless `head` is that row.
async fn create_own_tables(
    db: &mut Connection,
    config: &Config,
    tables: &BTreeSet<String>,
    head: Option<&Head>,
    cluster_id: Option<&str>,
) -> Result<()> {
    let dialect = db.dialect();
    for table in GLIMPSE_TABLES {
        // Galera orders a schema statement across all servers even if it changes nothing. On SQLite, an existing table
        // may still lack its indexes.
        if dialect == Dialect::Sqlite || !tables.contains(table.name) {
            db.execute_script(&table.create_sql(dialect)).await?;
        }
    }
    if head.is_none() {
        let id = match cluster_id {
            Some(id) => id.to_owned(),
            None => ImageId::from_random(rand::random()).to_string(),
        };
        let row = cells![1_u32, 0_u32, key_fingerprint(config, &id), id];
        let insert = "INSERT INTO glimpse_head (id, revision, key_print, cluster_id)";
        db.insert(insert, [row], "").await?;
    }
    Ok(())
}

/// Leaves the database of cluster `cluster_id` as an interrupted migration would, without touching Glance's tables. No
/// node writes to it then, and [`migrate`] keeps the cluster's ID.
pub(crate) async fn mark_migration_unfinished(
    db: &mut Connection,
    config: &Config,
    cluster_id: &str,
) -> Result<()> {
    let tables = db.schema_object_names("table").await?;
    let head = ledger::read_last_commit_if_present(db, &tables).await?;
    match head {
        Some(head) if head.revision == 0 => Ok(()),
        Some(head) => {
            check_revision_and_encryption_key(&head, config)?;
            db.execute_script("UPDATE glimpse_head SET revision = 0 WHERE id = 1")
                .await
        }
        None => {
            check_encryption_key(db).await?;
            create_own_tables(db, config, &tables, None, Some(cluster_id)).await
        }
    }
}

/// Verifies the configured `metadata_encryption_key`: the newest active location must decrypt to a URL. Without a key,
/// it must already be a URL. Garbled locations are skipped.
pub(crate) async fn check_encryption_key(db: &mut Connection) -> Result<()> {
    let sql = "SELECT id, value FROM image_locations WHERE deleted = 0 AND status = 'active' ORDER BY id DESC LIMIT 100";
    let rows = db.query(sql, &[]).await?.into_iter();
    let mut rows = rows.map(|mut row| -> (i64, String) { (row.number(), row.text_or_empty()) });
    let Some((id, value)) = rows.find(|(_, value)| !crate::cipher::is_garbled_location(value))
    else {
        return Ok(());
    };
    let cipher = db.cipher();
    let url = cipher.map_or(Some(value.clone()), |cipher| cipher.decrypt_url(&value));
    if url.is_some_and(|url| url.contains("://")) {
        Ok(())
    } else {
        Err(Error::Schema(format!(
            "image_locations, id {id}, does not decode to a URL: registry.encryption_key_file must contain Glance's \
             metadata_encryption_key, or be unset if Glance has none"
        )))
    }
}

/// Queues every image and task in the inbox, oldest first, including those that have a record but no row any more. Also
/// queues the metadata definitions. Blocks no other session, and returns the number of images and tasks.
async fn queue_all_rows_for_reload(db: &mut Connection, config: &Config) -> Result<u64> {
    let mut last_id = INITIAL_INBOX_ID;
    let mut entries = vec![(METADEFS, String::new())];
    let limit = config.page * QUEUED_PAGES_PER_TRANSACTION;
    let mut scan = IdScan::new(ScanOrder::WithRecords, config.page);
    let mut count = 0;
    while let Some((kind, subjects)) = scan.next_page(db).await? {
        count += subjects.len() as u64;
        if entries.len() + subjects.len() > limit {
            insert_inbox_entries_atomically(db, &mut last_id, std::mem::take(&mut entries)).await?;
        }
        entries.extend(subjects.into_iter().map(|subject| (kind, subject)));
        (config.progress)("images and tasks found", count);
    }
    insert_inbox_entries_atomically(db, &mut last_id, entries).await?;
    Ok(count)
}

/// Inserts inbox entries in one transaction, with IDs after `last_id`.
async fn insert_inbox_entries_atomically(
    db: &mut Connection,
    last_id: &mut i64,
    entries: Vec<(&str, String)>,
) -> Result<()> {
    let transaction = async {
        db.begin(Isolation::ReadCommitted).await?;
        // SQLite gives a trigger's entry the ID after the highest one, even if that is negative.
        let sql = "SELECT MAX(id) FROM glimpse_inbox WHERE id < 0";
        let highest = db.query_row(sql, &[]).await?.and_then(|mut row| row.int());
        *last_id = highest.unwrap_or(INITIAL_INBOX_ID).max(*last_id);
        let mut rows = Vec::new();
        for (kind, subject) in entries {
            *last_id += 1;
            rows.push(cells![*last_id, kind, subject]);
        }
        let insert = "INSERT INTO glimpse_inbox (id, kind, subject)";
        db.insert(insert, rows, "").await?;
        db.commit().await
    };
    let result: Result<()> = transaction.await;
    if result.is_err() {
        db.roll_back().await;
    }
    result
}
