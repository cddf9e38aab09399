//! Makes a database ready, says whether it is, and leaves it as it was.

use std::{collections::BTreeSet, fs::OpenOptions, os::unix::fs::OpenOptionsExt as _};

use glimpse_registry::{image::ImageId, moving::CLOSED};

use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    fence,
    ledger::{self, Head},
    schema::{CACHE_TABLES, EARLIER_REVISIONS, GLANCE, GLANCE_REVISION, METADEFS, OURS, REVISION},
    target::{Dialect, Place},
    value::cells,
    walk::{Walk, Way},
};

const MIGRATE: &str = "run `glimpse registry migrate`";

/// Ids in the inbox of what was there before the triggers: before all that those note.
const FIRST: i64 = -(1 << 62);

/// What [`migrate`] has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Migrated {
    /// The database was empty, and has Glance's tables now.
    pub made_schema: bool,
    /// Triggers that were missing.
    pub triggers: usize,
    /// Images and tasks that the nodes are to look at; `None`: they know all.
    pub to_adopt: Option<u64>,
}

/// Proves that a database is one that a node can use, and says which cluster it is of.
pub async fn identify(config: &Config) -> Result<String> {
    let mut db = connect(config).await?;
    let head = again(&mut db, config, async |db| verify(db, config).await).await;
    db.close().await;
    Ok(head?.cluster_id)
}

/// Proves that a database has Glance's schema, with or without our tables.
pub async fn require_glance(config: &Config) -> Result<()> {
    let mut db = connect(config).await?;
    let tables = names(&mut db, "table").await?;
    let verified = again(&mut db, config, async |db| verify_glance(db, &tables).await).await;
    db.close().await;
    verified
}

/// Proves that the user may create and drop triggers, as a migration and a cut-over do. Changes nothing.
pub async fn require_trigger_privilege(config: &Config) -> Result<()> {
    let mut db = connect(config).await?;
    let probed = again(&mut db, config, fence::probe).await;
    db.close().await;
    probed
}

/// Why the registry in a database is closed, if it is.
pub async fn closed(config: &Config) -> Result<Option<String>> {
    let mut db = connect(config).await?;
    let why = ledger::note(&mut db, config.cipher.as_ref(), CLOSED).await;
    db.close().await;
    why
}

/// Does something with the schema in short tries: between them the users of a table go on, and Galera gives statements up
/// while any schema is changed.
pub(crate) async fn again<T>(
    db: &mut Connection,
    config: &Config,
    mut work: impl AsyncFnMut(&mut Connection) -> Result<T>,
) -> Result<T> {
    for _ in 0..config.retries {
        match work(db).await {
            Err(Error::Conflict(_)) => tokio::time::sleep(config.retry_interval).await,
            done => return done,
        }
    }
    work(db).await
}

pub(crate) async fn connect(config: &Config) -> Result<Connection> {
    if let Place::File(path) = &config.target.0
        && !path.exists()
    {
        return Err(Error::Schema(format!("there is no such file: {MIGRATE}")));
    }
    let mut db = Connection::to(&config.target, config);
    db.connect().await?;
    Ok(db)
}

pub(crate) async fn verify(db: &mut Connection, config: &Config) -> Result<Head> {
    let tables = names(db, "table").await?;
    if !tables.contains("images") {
        return Err(Error::Schema(format!(
            "it has no table of images: {MIGRATE}"
        )));
    }
    verify_glance(db, &tables).await?;
    if let Some(table) = OURS.iter().find(|table| !tables.contains(table.name)) {
        return Err(Error::Schema(format!(
            "it has no table {}: {MIGRATE}",
            table.name
        )));
    }
    let head = ledger::head(db, false).await?;
    check_head(&head, config)?;
    match missing_triggers(db).await?.first() {
        Some((name, _)) => Err(Error::Schema(format!(
            "it has no trigger {name}, so what Glance writes would go unseen: {MIGRATE}"
        ))),
        None => Ok(head),
    }
}

/// Whether our tables are whole, of this program, and under this key.
pub(crate) fn check_head(head: &Head, config: &Config) -> Result<()> {
    if head.revision == 0 {
        return Err(Error::Schema(format!(
            "its migration has not ended: {MIGRATE}"
        )));
    }
    check_ours(head, config)
}

fn check_ours(head: &Head, config: &Config) -> Result<()> {
    let cause = if head.revision > REVISION {
        format!(
            "its tables glimpse_* are at revision {}, and this program knows {REVISION}",
            head.revision
        )
    } else if head.key_print != key_print(config, &head.cluster_id) {
        let how = if head.key_print.is_empty() {
            "without a key"
        } else {
            "under another key"
        };
        format!("it was migrated {how} (registry.encryption_key_file)")
    } else {
        return Ok(());
    };
    Err(Error::Schema(cause))
}

pub(crate) fn key_print(config: &Config, cluster_id: &str) -> String {
    let print = config.cipher.as_ref().map(|it| it.fingerprint(cluster_id));
    print.unwrap_or_default()
}

pub(crate) async fn verify_glance(db: &mut Connection, tables: &BTreeSet<String>) -> Result<()> {
    if tables.is_empty() {
        return Err(Error::Schema(
            "it is empty: is it the right one?".to_owned(),
        ));
    }
    let mut found = Vec::new();
    if tables.contains("alembic_version") {
        let rows = db
            .query("SELECT version_num FROM alembic_version", &[])
            .await?;
        found.extend(rows.into_iter().map(|mut row| row.word()));
    }
    let is_earlier = EARLIER_REVISIONS.iter().any(|known| found == [*known]);
    if !is_earlier && found != [GLANCE_REVISION] {
        return Err(Error::Schema(format!(
            "Glance's schema is at the revisions {found:?}. This program knows those of Glance 22 (Wallaby) to 33, \
             {EARLIER_REVISIONS:?} and {GLANCE_REVISION:?}. For an older or half migrated schema, run `glance-manage db sync` \
             of one of these releases, such as 2024.1"
        )));
    }
    for table in GLANCE {
        if is_earlier && CACHE_TABLES.contains(&table.name) {
            continue;
        }
        match db.script(&table.probe()).await {
            Err(Error::Schema(cause)) => {
                let name = table.name;
                return Err(Error::Schema(format!(
                    "the table {name} is not as its revision says: {cause}"
                )));
            }
            probed => probed?,
        }
    }
    Ok(())
}

/// Those of each `table` or `trigger`.
pub(crate) async fn names(db: &mut Connection, kind: &str) -> Result<BTreeSet<String>> {
    let sql = match db.dialect() {
        Dialect::Sqlite => format!("SELECT name FROM sqlite_master WHERE type = '{kind}'"),
        Dialect::MySql => format!(
            "SELECT {kind}_name FROM information_schema.{kind}s WHERE {kind}_schema = DATABASE()"
        ),
    };
    let rows = db.query(&sql, &[]).await?;
    Ok(rows.into_iter().map(|mut row| row.word()).collect())
}

async fn missing_triggers(db: &mut Connection) -> Result<Vec<(String, String)>> {
    let (there, dialect) = (names(db, "trigger").await?, db.dialect());
    let all = GLANCE.iter().flat_map(|table| table.triggers(dialect));
    Ok(all.filter(|(name, _)| !there.contains(name)).collect())
}

/// Adds our tables and triggers to a database of Glance's, which may be in use, or makes all in an empty one. What is
/// there stays, so it can be broken off and run again. `all`: the nodes look at all rows once more.
pub async fn migrate(config: &Config, all: bool) -> Result<Migrated> {
    if let Place::File(path) = &config.target.0 {
        // Locations may hold secrets. To close a file ends the process' locks on it, so one that is there is not opened.
        let made = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o640)
            .open(path);
        if let Some(cause) = made.err().filter(|_| !path.exists()) {
            return Err(Error::Refused(cause.to_string()));
        }
    }
    let mut db = connect(config).await?;
    let done = again(&mut db, config, async |db| {
        migrate_on(db, config, all).await
    })
    .await;
    db.close().await;
    done
}

async fn migrate_on(db: &mut Connection, config: &Config, all: bool) -> Result<Migrated> {
    let (tables, dialect) = (names(db, "table").await?, db.dialect());
    let head = ledger::head_if_any(db, &tables).await?;
    // Ours are made first: so a schema of Glance's that was begun here is told from one that somebody else has left in half.
    let is_unfinished = head.as_ref().is_none_or(|head| head.revision == 0);
    let has_revision = tables.contains("alembic_version")
        && db
            .row("SELECT 1 FROM alembic_version", &[])
            .await?
            .is_some();
    let is_empty = GLANCE.iter().all(|table| !tables.contains(table.name));
    let made_schema = is_unfinished && !has_revision && (is_empty || head.is_some());
    if !made_schema {
        verify_glance(db, &tables).await?;
    }
    match &head {
        Some(head) => check_ours(head, config)?,
        None if !made_schema => check_key(db, config).await?,
        None => {}
    }
    let missing = missing_triggers(db).await?;
    if !missing.is_empty() {
        fence::probe(db).await?;
    }
    if dialect == Dialect::Sqlite {
        // Else readers and the writer wait for each other, and a commit takes three syncs.
        db.script("PRAGMA journal_mode = WAL").await?;
    }
    for table in OURS {
        db.script(&table.create(dialect)).await?;
    }
    if head.is_none() {
        let id = ImageId::from_random(rand::random()).to_string();
        let row = cells![1_u32, 0_u32, key_print(config, &id), id];
        (db.insert(
            "INSERT INTO glimpse_head (id, revision, key_print, cluster_id)",
            [row],
            "",
        ))
        .await?;
    }
    if made_schema {
        for table in GLANCE {
            db.script(&table.create(dialect)).await?;
        }
        (db.insert(
            "INSERT INTO alembic_version (version_num)",
            [cells![GLANCE_REVISION]],
            "",
        ))
        .await?;
    }
    let revision = "UPDATE glimpse_head SET revision = ? WHERE id = 1";
    if !missing.is_empty() {
        // Until all rows are in the inbox the records may be behind them.
        db.execute(revision, &cells![0_u32]).await?;
    }
    for (_, trigger) in &missing {
        db.script(trigger).await?;
    }
    let mut to_adopt = None;
    if all || is_unfinished || !missing.is_empty() {
        to_adopt = Some(touch_all(db, config).await?);
    }
    db.execute(revision, &cells![REVISION]).await?;
    Ok(Migrated {
        made_schema,
        triggers: missing.len(),
        to_adopt,
    })
}

/// Whether the newest location can be read with the key, or without one.
pub(crate) async fn check_key(db: &mut Connection, config: &Config) -> Result<()> {
    let sql = "SELECT id, value FROM image_locations WHERE deleted = 0 AND status = 'active' ORDER BY id DESC LIMIT 1";
    let Some(mut row) = db.row(sql, &[]).await? else {
        return Ok(());
    };
    let (id, value): (i64, _) = (row.number(), row.word());
    let url = config
        .cipher
        .as_ref()
        .map_or(Some(value.clone()), |cipher| cipher.open_url(&value));
    match url.is_some_and(|url| url.contains("://")) {
        true => Ok(()),
        false => Err(Error::Schema(format!(
            "image_locations, id {id}, comes to no URL: registry.encryption_key_file must hold Glance's \
             metadata_encryption_key, and be unset where Glance has none"
        ))),
    }
}

/// Puts all that there is into the inbox, oldest first, and all that there was. Keeps nobody waiting.
async fn touch_all(db: &mut Connection, config: &Config) -> Result<u64> {
    const HEAD: &str = "INSERT INTO glimpse_inbox (id, kind, subject)";
    let last = db
        .row("SELECT MAX(id) FROM glimpse_inbox WHERE id < 0", &[])
        .await?;
    let mut id = last.and_then(|mut row| row.int()).unwrap_or(FIRST) + 1;
    db.insert(HEAD, [cells![id, METADEFS, ""]], "").await?;
    let (mut walk, mut count) = (Walk::new(Way::WithRecords, config.page), 0);
    while let Some((kind, subjects)) = walk.next(db).await? {
        count += subjects.len() as u64;
        let touch = |subject: String| {
            id += 1;
            cells![id, kind, subject]
        };
        db.insert(HEAD, subjects.into_iter().map(touch), "").await?;
        (config.progress)("images and tasks found", count);
    }
    Ok(count)
}

/// Drops our triggers and tables, and with them all that only nodes know. Glance's stay as they are.
pub async fn remove(config: &Config) -> Result<()> {
    let mut db = connect(config).await?;
    let dialect = db.dialect();
    // First: without the inbox they would fail Glance's writes.
    for (name, _) in GLANCE.iter().flat_map(|table| table.triggers(dialect)) {
        let sql = format!("DROP TRIGGER IF EXISTS {name}");
        again(&mut db, config, async |db| db.script(&sql).await).await?;
    }
    for table in OURS {
        db.script(&format!("DROP TABLE IF EXISTS {}", table.name))
            .await?;
    }
    db.close().await;
    Ok(())
}
