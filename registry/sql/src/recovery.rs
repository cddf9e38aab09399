//! Lets a node continue on a database that was restored from a dump, or has lost its last commits in a crash.
//!
//! A dump may lack Glimpse's triggers, and one from before the migration lacks its tables too. They are created again.
//! If the database lacks commits that the node has seen, the node replaces its mirror. In both cases it records which
//! images have lost changes ([`lost_changes`]), which protects their data, and restricts access to them again.
//!
//! Nothing is written before the database has settled, because a write would break a dump that is still being loaded,
//! or a replica that is catching up. On a Galera cluster, such a write does more harm: see [`galera`].

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use glimpse_registry::{
    View,
    lost_changes::{self, LAST_LOSS, WENT_BACK},
    mirror::{Mark, Mirror},
    moving::CLOSED,
    record::Key,
    store::Reader,
};
use glimpse_replication::{Fault, transport::Snapshot as _};
use tokio::time::{Instant, sleep};

use crate::{
    Config,
    backend::{Shared, recreate_empty_mirror_file},
    connection::Connection,
    error::{Error, Result},
    galera, ledger,
    migrate::{
        Initiator, connect_and_retry_on_conflict, connect_existing_database,
        create_tables_and_triggers, mark_migration_unfinished, missing_triggers,
    },
    put::build_key_value_record,
    removal::id_spellings,
    schema::{GLANCE_TABLES, GLIMPSE_TABLES},
    session::Session,
    writes::{SessionRequest, retry_transaction},
};

/// How often a running node checks the triggers. Without them, no read shows that Glance's tables were reloaded.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the database must stay unchanged to count as settled.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// How long new rows can postpone that. They may come from Glance, which does not wait.
const MAX_WAIT_FOR_ROWS: Duration = Duration::from_secs(30);

/// The number of image IDs that are compared to recognize a database.
const SAMPLED_IMAGES: usize = 1000;
/// The number of the newest images that are looked up to recognize a dump from before the migration.
const RECENT_IMAGES: u32 = 500;

/// The file, next to the mirror, in which its replacement is built.
const REPLACEMENT: &str = "replacement.redb";

/// Whether a node can use the tables of a database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schema {
    Complete,
    /// Some of Glimpse's tables or triggers are missing.
    Incomplete,
    /// The database has the node's images, but a new migration has given it another cluster ID.
    MigratedAgain,
    /// Nothing shows that this is the node's database, or the operator has removed Glimpse from it.
    Unknown,
}

/// Creates the tables and triggers that a restored dump lacks, before a node of cluster `cluster_id` starts with the
/// mirror at `path`. Changes nothing in a database that the node has not used before.
pub async fn repair_restored_schema(
    config: &Config,
    cluster_id: &str,
    path: &Path,
    memory: usize,
) -> Result<()> {
    // Opening a large mirror takes long, so do that only if the schema has a problem.
    if !path.exists() || !matches!(crate::identify(config).await, Err(Error::Schema(_))) {
        return Ok(());
    }
    let mirror = Mirror::open(path, memory);
    let mirror = mirror.map_err(|cause| Fault::new("opening the mirror", cause))?;
    let reader = mirror.reader();
    if repair_schema(config, cluster_id, &reader).await.is_err() {
        // Another node may have been creating the same triggers.
        repair_schema(config, cluster_id, &reader).await?;
    }
    Ok(())
}

/// Watches the database of a running node. Returns only if the node must be restarted.
pub(crate) async fn watch_for_restore(
    config: &Config,
    cluster_id: &str,
    mirror: &Reader,
    shared: &Shared,
) -> Fault {
    let mut checked = Instant::now();
    let mut last_error = String::new();
    loop {
        sleep(POLL_INTERVAL).await;
        if !shared.is_database_invalid() && checked.elapsed() < CHECK_INTERVAL {
            continue;
        }
        checked = Instant::now();

        match recover(config, cluster_id, mirror, shared).await {
            // The session reports an outage, and a dump that is being loaded locks its tables.
            Ok(()) | Err(Error::Lost(_) | Error::Conflict(_)) => {}
            Err(Error::Fault(fault)) => return fault,
            Err(error) => {
                let cause = error.to_string();
                if cause != last_error {
                    tracing::warn!(cause, "cannot check or repair the database's schema");
                }
                last_error = cause;
            }
        }
    }
}

async fn recover(
    config: &Config,
    cluster_id: &str,
    mirror: &Reader,
    shared: &Shared,
) -> Result<()> {
    match repair_schema(config, cluster_id, mirror).await? {
        Schema::Complete if shared.is_database_invalid() => {
            let seen = mirror.view().mark();
            wait_until_settled(config, seen).await?;
        }
        // The repair has waited already.
        Schema::Incomplete => {}
        Schema::Complete | Schema::Unknown => return Ok(()),
        Schema::MigratedAgain => {
            let cause = "it was migrated again, and has another cluster ID; restart the node";
            return Err(Fault::new("following the database", cause).into());
        }
    }
    drop(shared.requests.send(SessionRequest::Recover).await);
    Ok(())
}

/// Completes the schema if necessary, and returns the state that it was in.
async fn repair_schema(config: &Config, cluster_id: &str, mirror: &Reader) -> Result<Schema> {
    let schema = inspect_schema(config, cluster_id, mirror).await?;
    if schema != Schema::Incomplete {
        return Ok(schema);
    }

    leave_triggers_to_operator(config, cluster_id).await?;
    let seen = mirror.view().mark();
    wait_until_settled(config, seen).await?;
    // The rest of a dump, or another node, may have completed it meanwhile. A dump may also have reached its next table.
    if inspect_schema(config, cluster_id, mirror).await? == Schema::Incomplete {
        leave_triggers_to_operator(config, cluster_id).await?;
        let migrated = connect_and_retry_on_conflict(config, async |db| {
            create_tables_and_triggers(db, config, false, Initiator::Node(cluster_id)).await
        })
        .await?;
        let triggers = migrated.triggers;
        tracing::warn!(
            triggers,
            "created the missing tables and triggers of the database; all of its rows are read again"
        );
    }
    Ok(schema)
}

/// Fails if a trigger is missing on a Galera cluster of several servers, and then stops the writes of all nodes.
async fn leave_triggers_to_operator(config: &Config, cluster_id: &str) -> Result<()> {
    connect_and_retry_on_conflict(config, async |db| {
        if !galera::has_other_servers(db).await? || missing_triggers(db).await?.is_empty() {
            return Ok(());
        }
        mark_migration_unfinished(db, config, cluster_id).await?;
        Err(galera::missing_triggers_error())
    })
    .await
}

async fn inspect_schema(config: &Config, cluster_id: &str, mirror: &Reader) -> Result<Schema> {
    // After an import, the operator may remove the tables while the old nodes still run.
    if mirror.view().note(CLOSED)?.is_some() {
        return Ok(Schema::Unknown);
    }

    let mut db = connect_existing_database(config).await?;
    let tables = db.schema_object_names("table").await?;
    let schema = match ledger::read_last_commit_if_present(&mut db, &tables).await? {
        Some(head) if head.cluster_id == cluster_id => {
            let is_complete = head.revision > 0
                && GLIMPSE_TABLES
                    .iter()
                    .all(|table| tables.contains(table.name))
                && missing_triggers(&mut db).await?.is_empty();
            if is_complete {
                Schema::Complete
            } else {
                Schema::Incomplete
            }
        }
        head => {
            if !tables.contains("images") || !has_known_image(&mut db, mirror).await? {
                Schema::Unknown
            } else if head.is_some() {
                Schema::MigratedAgain
            } else if lacks_recent_image(&mut db, mirror).await? {
                Schema::Incomplete
            } else {
                // `glimpse registry unmigrate` leaves this state, and a node that starts by accident must not undo it.
                Schema::Unknown
            }
        }
    };
    db.close().await;
    Ok(schema)
}

/// Returns true if the mirror knows one of the database's images, which may be a deleted one.
async fn has_known_image(db: &mut Connection, mirror: &Reader) -> Result<bool> {
    let sql = format!("SELECT id FROM images ORDER BY deleted LIMIT {SAMPLED_IMAGES}");
    let ids = db.query_text_column(&sql, &[]).await?;
    let view = mirror.view();
    for id in ids.iter().filter_map(|id| id.parse().ok()) {
        if view.id_taken(id)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if one of the mirror's newest images has no row. Glance keeps the row of an image that it deletes, so
/// this shows that the database went back in time.
async fn lacks_recent_image(db: &mut Connection, mirror: &Reader) -> Result<bool> {
    let view = mirror.view();
    let first_row = view.mark().next_row.saturating_sub(RECENT_IMAGES);
    let images = view.images_from(first_row, RECENT_IMAGES as usize)?;
    drop(view);

    for image in images.iter().rev() {
        let sql = "SELECT 1 FROM images WHERE id IN (?, ?)";
        if !db.has_row(sql, &id_spellings(image.id)).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// What changes while a dump is loaded or a replica catches up.
#[derive(Default)]
struct Contents {
    tables_and_triggers: BTreeSet<String>,
    /// The highest key of each table.
    last_keys: Vec<String>,
    /// The same for the tables that a node changes only together with the last commit.
    last_own_keys: Vec<String>,
    last_commit: Mark,
}

impl Contents {
    /// Fails if a table is locked.
    async fn read(db: &mut Connection) -> Result<Self> {
        let mut names = db.schema_object_names("table").await?;
        let mut last_keys = Vec::new();
        let mut last_own_keys = Vec::new();
        for table in GLANCE_TABLES.iter().chain(GLIMPSE_TABLES) {
            if names.contains(table.name) {
                let sql = table.last_key_query();
                let key = db.query_text_column(&sql, &[]).await?;
                if matches!(table.name, "glimpse_history" | "glimpse_records") {
                    last_own_keys.extend_from_slice(&key);
                }
                last_keys.extend(key);
            }
        }
        let head = ledger::read_last_commit_if_present(db, &names).await?;
        names.extend(db.schema_object_names("trigger").await?);
        Ok(Self {
            tables_and_triggers: names,
            last_keys,
            last_own_keys,
            last_commit: head.map(|head| head.mark).unwrap_or_default(),
        })
    }
}

/// Waits until the database has stopped changing. `seen` is the last commit that this node has seen.
pub(crate) async fn wait_until_settled(config: &Config, seen: Mark) -> Result<()> {
    let mut db = connect_existing_database(config).await?;
    let mut before = Contents::default();
    let mut progressed = Instant::now();
    let mut rows_changed = Instant::now();
    loop {
        let now = Contents::read(&mut db).await?;
        // Only a replica gains commits from the past. A write would keep it from getting the rest of them.
        let commit = now.last_commit;
        let is_replaying = commit.version > before.last_commit.version
            && commit.version <= seen.version
            && commit.time <= seen.time;
        // Only a dump adds to Glimpse's own tables without a commit.
        let is_loading = commit == before.last_commit && now.last_own_keys != before.last_own_keys;
        if is_replaying || is_loading || now.tables_and_triggers != before.tables_and_triggers {
            progressed = Instant::now();
        }
        // A later version than the one seen means that nodes are writing, so nothing is catching up.
        if now.last_keys != before.last_keys && commit.version <= seen.version {
            rows_changed = Instant::now();
        }
        before = now;

        let is_quiet = progressed.max(rows_changed).elapsed() >= QUIET_TIME;
        if is_quiet || progressed.elapsed() >= MAX_WAIT_FOR_ROWS {
            db.close().await;
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The path of a temporary file, which is removed on drop.
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}

impl Session {
    /// Brings the mirror at `path` up to date, and replaces its contents if the database lacks commits that it has.
    pub(crate) async fn accept_lost_commits(&mut self, path: &Path, memory: usize) -> Result<()> {
        let has = match self.catch_up().await {
            Err(Error::WentBack { has, .. }) => has,
            caught_up => return caught_up,
        };
        let seen = *self.mark.lock();
        // New rows end the wait after a while, but a table that is still being loaded has no triggers.
        crate::identify(&self.config).await?;

        let file = TemporaryFile(path.with_file_name(REPLACEMENT));
        let mirror = recreate_empty_mirror_file(&file.0, memory)?;
        mirror.stop_pacing();
        let clock = Arc::clone(&self.clock);
        let mut fresh = Self::new(&self.config, &self.cluster_id, mirror, clock)?;
        fresh.catch_up().await?;
        // The old mirror is the only evidence of the losses, so it stays until the database has them on record.
        let images = fresh.record_losses(&self.mirror.view(), seen).await?;
        fresh.db.close().await;

        let view = fresh.mirror.view();
        let snapshot = view.read();
        let mut snapshot = snapshot.map_err(|cause| Fault::new("replacing the mirror", cause))?;
        self.mirror.load(&mut *snapshot)?;
        *self.mark.lock() = self.mirror.mark()?;
        let outcome = if images == 0 {
            "no image has lost a change"
        } else {
            "`glimpse doctor registry` lists the images that have lost changes"
        };
        tracing::warn!(
            has,
            seen = seen.version,
            images,
            "the database went back in time, and this node now serves its current state; {outcome}"
        );
        Ok(())
    }

    /// Records which images have lost changes since `known`, the state `seen`, and restores their restrictions.
    /// Returns their number.
    async fn record_losses(&mut self, known: &View, seen: Mark) -> Result<usize> {
        let current = self.mirror.view();
        let mut images = Vec::new();
        let mut records = Vec::new();
        // The key of an image with an upload appears twice.
        for key in known.keys().collect::<Result<BTreeSet<_>, Fault>>()? {
            if let Key::Image(id) = key
                && let Some((key, record)) = lost_changes::find(known, &current, id)?
            {
                images.push(id);
                records.push((key, Some(record)));
            }
        }
        // This record keeps the data of all deleted images for days, so it needs evidence that a host relies on it.
        if lost_changes::has_lost_hold(known, &current)? {
            let now = self.now().0.to_string();
            records.push(build_key_value_record(LAST_LOSS, Some(&now)));
        }
        drop(current);
        let commit = format!("{} {}", seen.version, seen.stamp);
        records.push(build_key_value_record(WENT_BACK, Some(&commit)));

        // Continue after the lost versions, because clients and edges know them as ETags. The margin covers what only
        // other nodes have seen, and is small enough not to push them out of the history.
        let source = Mark {
            version: seen.version + 1 + self.config.history / 100,
            ..seen
        };
        for page in records.chunks(self.config.page) {
            self.put_records(page, source, &|_| Ok(())).await?;
        }

        for page in images.chunks(self.config.page) {
            retry_transaction(self, None, async |session| {
                session.commit_lost_restrictions(known, page).await
            })
            .await?;
        }
        Ok(images.len())
    }
}
