//! Read access to the tables as of the last checkpoint. Newer changes are kept in memory and layered on top.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_model::{image::Image, query::Direction};
use glimpse_replication::{Fault, LogIndex};
use redb::{Database, ReadOnlyTable, ReadableDatabase as _, ReadableTableMetadata as _};

use crate::{
    changes::KeyRange,
    encoding::{decode_table_value, fault},
    layers::{Layer, Value},
    read_cache::ReadCache,
    tables::{self, IDS, META, META_KEY, Meta, RECORDS, TableSpec},
};

type Table = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A read-only snapshot of all tables on disk.
pub(crate) struct Base {
    /// The tables, indexed by table number. While they are open, redb does not overwrite the pages they read.
    tables: Vec<Table>,
    /// The last applied log index and the global counters, as of this checkpoint.
    pub(crate) meta: Meta,
    cache: Arc<ReadCache>,
}

impl Base {
    /// Opens the most recently committed state of the tables.
    pub(crate) fn open_last_checkpoint(
        database: &Database,
        cache: &Arc<ReadCache>,
    ) -> Result<Self, Fault> {
        const WHAT: &str = "opening the tables";
        let transaction = database.begin_read().map_err(fault(WHAT))?;
        let tables = tables::ALL.iter();
        let tables = tables.map(|table| transaction.open_table(table.redb_definition()));
        let mut base = Self {
            tables: tables.collect::<Result<_, _>>().map_err(fault(WHAT))?,
            meta: Meta::default(),
            cache: Arc::clone(cache),
        };
        let meta = base.row(META, META_KEY)?;
        let meta = meta.ok_or_else(|| fault(WHAT)("the state record is missing"))?;
        base.meta = decode_table_value(WHAT, &meta)?;
        Ok(base)
    }

    /// Returns the index of the last log entry in this checkpoint.
    pub(crate) const fn last_applied_index(&self) -> LogIndex {
        self.meta.applied
    }

    pub(crate) fn row(&self, table: TableSpec, key: &[u8]) -> Result<Option<Value>, Fault> {
        let found = self.tables[table.number].get_owned(key);
        let found = found.map_err(fault(table.read_context))?;
        Ok(found.map(Value::Checkpointed))
    }

    /// Iterates over a key range of a table in the given direction.
    pub(crate) fn rows(
        &self,
        table: TableSpec,
        span: KeyRange<'_>,
        direction: Direction,
    ) -> Result<Layer<'static, Value>, Fault> {
        let found = self.tables[table.number].range_owned(span);
        let found = found.map_err(fault(table.read_context))?;
        let entries: Box<dyn Iterator<Item = _>> = match direction {
            Direction::Ascending => Box::new(found),
            Direction::Descending => Box::new(found.rev()),
        };
        Ok(Box::new(entries.map(move |entry| {
            let (key, value) = entry.map_err(fault(table.read_context))?;
            Ok((Value::Checkpointed(key), Value::Checkpointed(value)))
        })))
    }

    /// Returns the number of rows in a table.
    pub(crate) fn row_count(&self, table: TableSpec) -> Result<u64, Fault> {
        self.tables[table.number]
            .len()
            .map_err(fault(table.read_context))
    }

    /// Returns an image's row number, using the read cache.
    pub(crate) fn find_row_number(&self, id: ImageId) -> Result<Option<u32>, Fault> {
        if let Some(row) = self.cache.cached_row_number(self.last_applied_index(), id) {
            return Ok(Some(row));
        }
        let Some(value) = self.row(IDS, &id.0)? else {
            return Ok(None);
        };
        let row = tables::decode_id_index_row_number(&value)?;
        self.cache
            .insert_row_number(self.last_applied_index(), id, row);
        Ok(Some(row))
    }

    /// Decodes an image record that has not been checkpointed yet, using the read cache.
    pub(crate) fn decode_uncheckpointed_image(
        &self,
        row: u32,
        record: &Value,
    ) -> Result<Arc<Image>, Fault> {
        let decode = || tables::decode_image_record(record);
        match record {
            Value::Changed(bytes) => self.cache.get_or_decode_changed_record(row, bytes, decode),
            Value::Checkpointed(_) | Value::Key(_) => decode(),
        }
    }

    /// Returns the image with this row number, using the read cache. Its `upload` field is not filled in.
    pub(crate) fn image_at_row(&self, row: u32) -> Result<Option<Arc<Image>>, Fault> {
        if let Some(image) = self.cache.record(self.last_applied_index(), row) {
            return Ok(Some(image));
        }
        let Some(value) = self.row(RECORDS, &tables::row_key(row))? else {
            return Ok(None);
        };
        let image = tables::decode_image_record(&value)?;
        self.cache
            .insert_record(self.last_applied_index(), &image, &value);
        Ok(Some(image))
    }
}
