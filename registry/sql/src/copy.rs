//! Fills an empty mirror (a local copy of the registry) from one snapshot of a database, without modifying the
//! database. This does blocking I/O on the mirror's file.

use glimpse_base::Timestamp;
use glimpse_registry::mirror::Mirror;

use crate::{
    Config, Finding,
    compare::{
        connect_and_begin_snapshot, diff_glance_cache_rows, find_orphaned_rows,
        read_recorded_row_inconsistencies,
    },
    connection::Connection,
    error::Result,
    glance::{LoadedRows, Subjects, cache},
    id_range::IdRange,
    id_scan::{IdScan, ScanOrder},
    ledger,
    schema::METADEFS,
    session::PAGES_PER_DRAFT,
    soft_deleted::{ScanPosition, SoftDeletedTracker},
};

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

    let mut scan = IdScan::new(order, config.page);
    let mut page = Some((METADEFS, vec![String::new()]));
    let mut seen = 0;
    while let Some((kind, ids)) = page {
        apply_rows(&mut db, mirror, Subjects::from_ids(kind, &ids), now).await?;
        seen += ids.len() as u64;
        (config.progress)("images and tasks checked", seen);
        page = scan.next_page(&mut db).await?;
    }
    copy_rows_without_records(&mut db, config, mirror, now).await?;

    let mut findings = find_orphaned_rows(&mut db, &IdRange::ALL, None).await?;
    findings.extend(read_recorded_row_inconsistencies(&mirror.view())?);
    db.close().await;
    Ok(findings)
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
