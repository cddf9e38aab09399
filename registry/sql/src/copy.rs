//! Fills an empty mirror (a local copy of the registry) from one snapshot of a database, without modifying the
//! database. This does blocking I/O on the mirror's file.

use std::collections::BTreeSet;

use glimpse_base::Timestamp;
use glimpse_registry::{mirror::Mirror, record::Key};

use crate::{
    Config, Finding,
    compare::{
        RowScan, connect_and_begin_snapshot, diff_glance_cache_rows, find_orphaned_rows,
        read_recorded_row_inconsistencies,
    },
    connection::Connection,
    error::Result,
    glance::{LoadedRows, RecordChange, Subjects, cache},
    id_range::IdRange,
    id_scan::{IdScan, ScanOrder},
    ledger,
    schema::METADEFS,
    session::PAGES_PER_DRAFT,
    soft_deleted::{ScanPosition, SoftDeletedTracker},
};

/// Maximum number of outdated records that are remembered. With more, all records are rebuilt from their rows.
const MAX_OUTDATED_RECORDS: usize = 100_000;

/// The records that must be rebuilt from their rows.
enum Outdated {
    All,
    Only(BTreeSet<Key>),
}

impl Outdated {
    fn add(&mut self, key: Key) {
        let Self::Only(keys) = self else { return };
        // The record of an inconsistency does not have the key of the image or task that it describes.
        if matches!(key, Key::Note(_)) || keys.len() == MAX_OUTDATED_RECORDS {
            *self = Self::All;
        } else {
            keys.insert(key);
        }
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Only(keys) if keys.is_empty())
    }

    fn contains(&self, kind: &str, id: &str) -> bool {
        let Self::Only(keys) = self else { return true };
        let key = format!("{kind}/{id}").parse::<Key>();
        key.is_ok_and(|key| keys.contains(&key))
    }
}

/// Copies what Glance's rows say, and returns the inconsistent rows. The database does not need Glimpse's own tables.
///
/// The records alone would be faster to read, but they lack every change that fired no trigger. A backup must have those.
pub async fn read(config: &Config, mirror: &mut Mirror, now: Timestamp) -> Result<Vec<Finding>> {
    let (mut db, is_migrated) = connect_and_begin_snapshot(config).await?;

    let mut order = ScanOrder::OldestFirst;
    if is_migrated {
        copy_records(&mut db, config, mirror).await?;
        order = ScanOrder::WithRecords;
    }

    // A comparison reads ranges of IDs, which costs the server less than half as much as reading in the order of creation.
    // Only the records that it finds outdated need that order, because new images get their row numbers from it.
    let mut outdated = Outdated::All;
    let mut verified = None;
    if mirror.view().image_count() > 0 {
        outdated = Outdated::Only(BTreeSet::new());
        let view = mirror.view();
        let on_change = |change: RecordChange| outdated.add(change.key);
        let scan = RowScan::new(config, config.page, now);
        verified = scan
            .diff_records_in_range(&IdRange::ALL, &mut db, &view, on_change)
            .await?;
    }
    if !outdated.is_empty() {
        rebuild_records(&mut db, config, mirror, order, &outdated, now).await?;
    }
    copy_rows_without_records(&mut db, config, mirror, now).await?;

    let mut findings = find_orphaned_rows(&mut db, &IdRange::ALL, verified).await?;
    findings.extend(read_recorded_row_inconsistencies(&mirror.view())?);
    db.close().await;
    Ok(findings)
}

/// Makes the metadata definitions and the `outdated` images and tasks match their rows.
async fn rebuild_records(
    db: &mut Connection,
    config: &Config,
    mirror: &mut Mirror,
    order: ScanOrder,
    outdated: &Outdated,
    now: Timestamp,
) -> Result<()> {
    let metadefs = Subjects::from_ids(METADEFS, &[String::new()]);
    apply_rows(db, mirror, metadefs, now).await?;

    let mut scan = IdScan::new(order, config.page);
    let mut seen = 0;
    while let Some((kind, mut ids)) = scan.next_page(db).await? {
        seen += ids.len() as u64;
        ids.retain(|id| outdated.contains(kind, id));
        apply_rows(db, mirror, Subjects::from_ids(kind, &ids), now).await?;
        (config.progress)("images and tasks checked", seen);
    }
    Ok(())
}

async fn copy_records(db: &mut Connection, config: &Config, mirror: &mut Mirror) -> Result<()> {
    let mut cursor = (0, String::new());
    let mut has_more = true;
    while has_more {
        let mut draft = mirror.draft()?;
        // Each draft copies the parts of the indexes that it changes, so several pages share one.
        for _ in 0..PAGES_PER_DRAFT {
            has_more =
                ledger::read_records_into_draft(db, &mut draft, &mut cursor, config.page).await?;
            if !has_more {
                break;
            }
        }
        if !has_more {
            draft.advance_to(ledger::read_last_commit(db, false).await?.mark)?;
        }
        mirror.publish(draft)?;
        (config.progress)("images read", mirror.view().image_count());
    }
    Ok(())
}

/// Makes the mirror's records of `subjects` match their rows.
async fn apply_rows(
    db: &mut Connection,
    mirror: &mut Mirror,
    subjects: Subjects,
    now: Timestamp,
) -> Result<()> {
    let mut draft = mirror.draft()?;
    let rows = LoadedRows::load(db, subjects, false).await?;
    rows.apply_to_draft(&mut draft, now)?;
    Ok(mirror.publish(draft)?)
}

/// Copies Glance's cache tables and the soft-deleted rows.
async fn copy_rows_without_records(
    db: &mut Connection,
    config: &Config,
    mirror: &mut Mirror,
    now: Timestamp,
) -> Result<()> {
    let cache_rows = cache::load_glance_cache_rows(db).await?;
    let mut draft = mirror.draft()?;
    for (key, note) in diff_glance_cache_rows(&mirror.view(), &cache_rows)? {
        draft.adopt(&key, note, now)?;
    }
    mirror.publish(draft)?;

    let mut tracker = SoftDeletedTracker::new(mirror, config)?;
    let mut next = ScanPosition::START;
    while let Some(at) = next {
        next = tracker.scan_page(db, mirror, &at, config.page).await?;
    }
    Ok(())
}
