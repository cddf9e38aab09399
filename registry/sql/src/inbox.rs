//! Applies one transaction's inbox entries in three overlapping stages: loading Glance's rows, building records from
//! them on a blocking thread, and writing those records.
//!
//! A server uses one core per connection. The backlog that a migration queues, one entry for every image, is therefore
//! loaded on a second connection.

use glimpse_base::{ImageId, Timestamp};
use glimpse_registry::{View, lost_changes, mirror::Draft, record::Key};
use tokio::sync::mpsc;

use crate::{
    Config,
    background::BackgroundWork,
    connection::Connection,
    error::Result,
    glance::{LoadedRows, Subjects},
    ledger::{self, EncodedRecords, InboxEntry},
    target::Dialect,
    value::{Cell, cells},
};

/// The second connection, which is opened when it is first needed.
#[derive(Default)]
pub(crate) struct BacklogReader {
    db: Option<Connection>,
    has_tried_to_connect: bool,
}

impl BacklogReader {
    /// Returns a connection whose snapshot has `entries` and is no older than that of `writer`, which must hold the
    /// lock on the head row. Returns `None` if `writer` has to load the rows itself.
    ///
    /// A newer snapshot is harmless: no node can commit meanwhile, and Glance's later changes have their own entries.
    pub(crate) async fn begin_snapshot(
        &mut self,
        config: &Config,
        writer: &mut Connection,
        entries: &[InboxEntry],
    ) -> Result<Option<&mut Connection>> {
        let [first, .., last] = entries else {
            return Ok(None);
        };
        // Only a migration's entries have negative IDs.
        if last.id >= 0 || writer.dialect() != Dialect::MySql || writer.may_read_stale_rows() {
            return Ok(None);
        }
        if !std::mem::replace(&mut self.has_tried_to_connect, true) {
            let mut db = Connection::new(&config.target, config);
            // The server may refuse the connection, for example because of `max_user_connections`.
            if inbox_collation_matches_images(writer).await? && db.connect().await.is_ok() {
                self.db = Some(db);
            }
        }
        let Some(db) = &mut self.db else {
            return Ok(None);
        };
        db.begin_snapshot().await?;
        // A proxy may have routed this transaction to a replica that lags.
        let ids = cells![first.id, last.id];
        if query_server_and_inbox_count(db, &ids).await?
            != query_server_and_inbox_count(writer, &ids).await?
        {
            self.close().await;
        }
        Ok(self.db.as_mut())
    }

    pub(crate) async fn close(&mut self) {
        if let Some(mut db) = self.db.take() {
            db.close().await;
        }
    }
}

/// Returns true if the inbox and Glance's tables use one collation for image IDs. Otherwise a join would fail or ignore
/// the indexes.
async fn inbox_collation_matches_images(db: &mut Connection) -> Result<bool> {
    let sql = "SELECT DISTINCT collation_name FROM information_schema.columns WHERE table_schema = DATABASE() AND \
               (table_name = 'glimpse_inbox' AND column_name = 'subject' OR table_name = 'images' AND column_name = 'id' \
               OR table_name LIKE 'image%' AND column_name = 'image_id')";
    Ok(db.query(sql, &[]).await?.len() == 1)
}

/// Identifies the server, and counts the inbox entries that the transaction sees between two IDs.
async fn query_server_and_inbox_count(db: &mut Connection, ids: &[Cell]) -> Result<Vec<String>> {
    let sql =
        "SELECT CONCAT(@@server_id, ' ', COUNT(*)) FROM glimpse_inbox WHERE id BETWEEN ? AND ?";
    db.query_text_column(sql, ids).await
}

/// Applies the rows that `entries` name to `draft`. In the transaction of `writer`, deletes the entries and writes the
/// changed records. Also returns whether any record changed, and the images that have lost changes. `reader` comes from
/// [`BacklogReader::begin_snapshot`].
pub(crate) async fn apply_inbox_entries(
    writer: &mut Connection,
    reader: Option<&mut Connection>,
    entries: &[InboxEntry],
    page_size: usize,
    mut draft: Draft,
    now: Timestamp,
) -> Result<(Draft, bool, Vec<ImageId>)> {
    let (row_sender, mut row_receiver) = mpsc::channel::<LoadedRows>(1);
    // This queue holds at most the pages of one transaction.
    let (record_sender, record_receiver) = mpsc::unbounded_channel();
    // A migration's entries follow changes that fired no trigger, which may have been the loading of a dump.
    let is_migration = entries.first().is_some_and(|entry| entry.id < 0);
    let known = is_migration.then(|| draft.view());
    let building = BackgroundWork::spawn(move || {
        let mut lost = Vec::new();
        while let Some(rows) = row_receiver.blocking_recv() {
            let mut records = rows.apply_to_draft(&mut draft, now)?;
            if let Some(known) = &known {
                lost.extend(record_lost_changes(known, &mut draft, &mut records, now)?);
            }
            let version = draft.view().mark().version;
            if record_sender.send((records, version)).is_err() {
                break;
            }
        }
        Ok((draft, lost))
    });
    let pages = Vec::from_iter(entries.chunks(page_size));
    let has_changes = if let Some(reader) = reader {
        // A stage that fails closes its queues, which ends the others. `try_join!` would abandon a running statement.
        let (loaded, written) = tokio::join!(
            load_rows_for_inbox_pages(reader, &pages, true, row_sender),
            clear_inbox_and_write_records(writer, &pages, record_receiver),
        );
        loaded?;
        reader.commit().await?;
        written?
    } else {
        load_rows_for_inbox_pages(writer, &pages, false, row_sender).await?;
        clear_inbox_and_write_records(writer, &pages, record_receiver).await?
    };
    let (draft, lost) = building.join().await?;
    Ok((draft, has_changes, lost))
}

/// Adds to `draft` and `records` which of the images in `records` have gone back to a state before `known`, and
/// returns those images.
fn record_lost_changes(
    known: &View,
    draft: &mut Draft,
    records: &mut EncodedRecords,
    now: Timestamp,
) -> Result<Vec<ImageId>> {
    let current = draft.view();
    let mut images = Vec::new();
    let mut losses = Vec::new();
    for key in records.keys() {
        if let Key::Image(id) = key
            && let Some(loss) = lost_changes::find(known, &current, *id)?
        {
            images.push(*id);
            losses.push(loss);
        }
    }
    drop(current);

    for (key, record) in losses {
        let before = draft.record(&key)?;
        let encoded = draft.adopt_change(&key, before, Some(record), now)?;
        records.insert(key, encoded);
    }
    Ok(images)
}

async fn load_rows_for_inbox_pages(
    db: &mut Connection,
    pages: &[&[InboxEntry]],
    joins_inbox: bool,
    sender: mpsc::Sender<LoadedRows>,
) -> Result<()> {
    for page in pages {
        let rows = LoadedRows::load(db, Subjects::from_inbox(page, joins_inbox), false).await?;
        if sender.send(rows).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Deletes the entries and writes each page's records with its version. Returns true if there was any record.
async fn clear_inbox_and_write_records(
    db: &mut Connection,
    pages: &[&[InboxEntry]],
    mut receiver: mpsc::UnboundedReceiver<(EncodedRecords, u64)>,
) -> Result<bool> {
    for page in pages {
        ledger::delete_inbox_entries(db, page).await?;
    }
    let mut has_changes = false;
    while let Some((records, version)) = receiver.recv().await {
        has_changes |= !records.is_empty();
        ledger::upsert_encoded_records(db, records, version).await?;
    }
    Ok(has_changes)
}
