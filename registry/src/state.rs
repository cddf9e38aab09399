//! All tables as they are now: what was written last, and over it what has changed since.
//!
//! To change them is to note it in memory. Now and then what was noted is frozen and written, all at once and by a thread
//! of its own (`store`): until that is done it lies between the two.

use std::{ops::Bound, ops::RangeInclusive, sync::Arc};

use glimpse_replication::Fault;
use serde::de::DeserializeOwned;

use crate::{
    base::Base,
    changes::{ALL, Changes, Key, Span},
    encoding::{decode, encode},
    layers::{Layer, Layers, Set, Value},
    memory::Newest,
    postings::{Kind, Posting, encode_rows},
    query::Direction,
    tables::{Definition, META, META_KEY, Meta, POSTINGS, REMEMBERED},
};

/// The tables at one moment. A copy costs next to nothing; the next changes cost a little more then.
#[derive(Clone)]
pub(crate) struct State {
    base: Arc<Base>,
    /// What is being written.
    frozen: Arc<Changes>,
    /// What has changed since.
    changes: Arc<Changes>,
    meta: Meta,
    newest: Arc<Newest>,
    /// The note [`crate::moving::CLOSED`], which every command and read asks for.
    pub(crate) closed: Option<Arc<str>>,
}

impl State {
    /// What was written.
    pub(crate) fn new(base: Arc<Base>) -> Self {
        Self {
            meta: base.meta(),
            base,
            frozen: Arc::default(),
            changes: Arc::default(),
            newest: Arc::default(),
            closed: None,
        }
    }

    /// What was written last.
    pub(crate) const fn base(&self) -> &Arc<Base> {
        &self.base
    }

    /// What the registry knows of itself.
    pub(crate) const fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The same, to change it.
    pub(crate) const fn meta_mut(&mut self) -> &mut Meta {
        &mut self.meta
    }

    /// The commands that were applied last.
    pub(crate) fn newest_commands(&self) -> &Newest {
        &self.newest
    }

    /// The same, to add one.
    pub(crate) fn newest_commands_mut(&mut self) -> &mut Newest {
        Arc::make_mut(&mut self.newest)
    }

    /// The changes that are not being written yet, to add to them.
    pub(crate) fn changes_mut(&mut self) -> &mut Changes {
        Arc::make_mut(&mut self.changes)
    }

    /// About how many bytes changes take: those that are being written, and the others.
    pub(crate) fn unwritten(&self) -> (usize, usize) {
        (self.frozen.bytes(), self.changes.bytes())
    }

    /// Rows and sets that are still to be written.
    pub(crate) fn count_unwritten(&self) -> usize {
        self.frozen.count() + self.changes.count()
    }

    /// Takes all changes together, to be written. Those of the last time have to be.
    pub(crate) fn freeze(&mut self) -> Result<Arc<Changes>, Fault> {
        self.put_meta()?;
        self.frozen = std::mem::take(&mut self.changes);
        Ok(Arc::clone(&self.frozen))
    }

    /// They are written; gives back what is needed no more.
    pub(crate) fn thaw(&mut self, base: Arc<Base>) -> (Arc<Base>, Arc<Changes>) {
        let frozen = std::mem::take(&mut self.frozen);
        (std::mem::replace(&mut self.base, base), frozen)
    }

    /// Takes the changes of a copy; what was being written then may be written now. Gives back what is needed no more.
    pub(crate) fn take_over(&mut self, mut copy: Self) -> Self {
        std::mem::swap(&mut self.changes, &mut copy.changes);
        self.meta = copy.meta;
        self.closed = copy.closed.take();
        copy
    }

    /// Notes a change of a row; `None` removes it.
    pub(crate) fn put(&mut self, table: Definition, key: &[u8], value: Option<Vec<u8>>) {
        self.changes_mut().put(table, key, value);
    }

    /// Notes what is kept beside the tables because it changes with every command.
    fn put_meta(&mut self) -> Result<(), Fault> {
        let meta = encode(&self.meta)?;
        self.put(META, META_KEY, Some(meta));
        let newest = Arc::clone(&self.newest);
        if !newest.commands.is_empty() {
            let commands = encode(&newest.commands)?;
            self.put(REMEMBERED, &newest.place.to_be_bytes(), Some(commands));
        }
        Ok(())
    }

    /// The same tables, where all is a row that would be one once it is written.
    pub(crate) fn as_written(&self) -> Result<Self, Fault> {
        let mut all = self.clone();
        all.put_meta()?;
        let layers = [&self.frozen, &self.changes].map(|changes| changes.with_bits());
        let changed = moves(layers.each_ref(), ALL, Direction::Ascending);
        for entry in Layers::new(changed, Direction::Ascending, Set::join) {
            let (key, mut set) = entry?;
            set.written = self.base.row(POSTINGS, &key)?;
            let rows = set.rows()?;
            let rows = (!rows.is_empty()).then(|| encode_rows(rows));
            all.put(POSTINGS, &key, rows.transpose()?);
        }
        Ok(all)
    }

    /// The same tables, where the bits of numbers are sets like others.
    pub(crate) fn with_bits(&self) -> Self {
        Self {
            frozen: Arc::new(self.frozen.with_bits()),
            changes: Arc::new(self.changes.with_bits()),
            ..self.clone()
        }
    }

    /// A row as it has changed since the tables were written. `None`: it has not.
    pub(crate) fn changed(&self, table: Definition, key: &[u8]) -> Option<Option<Value>> {
        let newest_first = [&self.changes, &self.frozen];
        let row = newest_first.iter().find_map(|layer| layer.row(table, key));
        row.map(|row| row.map(|row| Value::Changed(Arc::clone(row))))
    }

    /// A row.
    pub(crate) fn row(&self, table: Definition, key: &[u8]) -> Result<Option<Value>, Fault> {
        match self.changed(table, key) {
            Some(row) => Ok(row),
            None => self.base.row(table, key),
        }
    }

    /// A row, decoded.
    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        table: Definition,
        key: &[u8],
    ) -> Result<Option<T>, Fault> {
        let row = self.row(table, key)?;
        row.map(|row| decode(table.reading(), &row)).transpose()
    }

    /// Rows in one direction.
    pub(crate) fn rows<'s>(
        &'s self,
        table: Definition,
        span: Span<'_>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<(Value, Value), Fault>> + use<'s>, Fault> {
        let written = self.base.rows(table, span, direction)?;
        let written: Layer<'_, Option<Value>> =
            Box::new(written.map(|entry| entry.map(|(key, value)| (key, Some(value)))));
        let changed = [&self.frozen, &self.changes].map(|changes| {
            layer(changes.rows(table, span), direction, |value| {
                let value = value.as_ref();
                value.map(|value| Value::Changed(Arc::clone(value)))
            })
        });
        let layers = std::iter::once(written).chain(changed);
        let all = Layers::new(layers, direction, |_, newer| newer);
        Ok(all.filter_map(|entry| {
            let present = entry.map(|(key, value)| value.map(|value| (key, value)));
            present.transpose()
        }))
    }

    /// Rows whose keys begin like that, decoded, in order.
    pub(crate) fn beginning<T: DeserializeOwned>(
        &self,
        table: Definition,
        prefix: &[u8],
    ) -> Result<Vec<T>, Fault> {
        let span = (Bound::Included(prefix), Bound::Unbounded);
        let mut found = Vec::new();
        for entry in self.rows(table, span, Direction::Ascending)? {
            let (key, value) = entry?;
            if !key.starts_with(prefix) {
                break;
            }
            found.push(decode(table.reading(), &value)?);
        }
        Ok(found)
    }

    /// How many rows a table has.
    pub(crate) fn count(&self, table: Definition) -> Result<u64, Fault> {
        let mut count = self.base.count(table)?;
        let changed = [&self.frozen, &self.changes].map(|changes| {
            let rows = changes.rows(table, ALL);
            layer(rows, Direction::Ascending, Option::is_some)
        });
        for entry in Layers::new(changed, Direction::Ascending, |_, newer| newer) {
            let (key, is) = entry?;
            match (is, self.base.row(table, &key)?.is_some()) {
                (true, false) => count += 1,
                (false, true) => count -= 1,
                (true, true) | (false, false) => {}
            }
        }
        Ok(count)
    }

    /// One chunk of a set of the indexes. The bits of numbers are as they were written: see [`State::numbers`].
    pub(crate) fn set(&self, posting: &Posting, chunk: u16) -> Result<Set<'_>, Fault> {
        let key = posting.chunk(chunk);
        Ok(Set {
            written: self.base.row(POSTINGS, &key)?,
            moves: [self.frozen.moves_of(&key), self.changes.moves_of(&key)],
        })
    }

    /// Chunks of a set in one direction, by posting key. Some may be empty.
    pub(crate) fn chunks(
        &self,
        posting: &Posting,
        chunks: RangeInclusive<u16>,
        direction: Direction,
    ) -> Result<Layers<'_, Set<'_>>, Fault> {
        let (first, last) = (posting.chunk(*chunks.start()), posting.chunk(*chunks.end()));
        self.sets((Bound::Included(&first), Bound::Included(&last)), direction)
    }

    /// Sets in one direction, by posting key. Some may be empty.
    pub(crate) fn sets(
        &self,
        span: Span<'_>,
        direction: Direction,
    ) -> Result<Layers<'_, Set<'_>>, Fault> {
        let written = self.base.rows(POSTINGS, span, direction)?;
        let written: Layer<'_, Set<'_>> = Box::new(written.map(|entry| {
            entry.map(|(key, value)| {
                let set = Set {
                    written: Some(value),
                    ..Set::default()
                };
                (key, set)
            })
        }));
        let [frozen, changed] = moves([&self.frozen, &self.changes], span, direction);
        Ok(Layers::new(
            [written, frozen, changed],
            direction,
            Set::join,
        ))
    }

    /// Numbers of a kind that have changed in a chunk since the tables were written, by row; the newer follow the older.
    pub(crate) fn numbers(&self, kind: Kind, chunk: u16) -> impl Iterator<Item = (u32, u128)> {
        let layers = [&self.frozen, &self.changes].into_iter();
        layers.flat_map(move |changes| changes.numbers(kind, chunk))
    }
}

/// What became of sets in two layers, the older first.
fn moves<'s>(
    [older, newer]: [&'s Changes; 2],
    span: Span<'_>,
    direction: Direction,
) -> [Layer<'s, Set<'s>>; 2] {
    let of = |changes: &'s Changes, set: fn(&'s _) -> [Option<&'s _>; 2]| {
        layer(changes.moves(span), direction, move |moves| Set {
            written: None,
            moves: set(moves),
        })
    };
    [
        of(older, |moves| [Some(moves), None]),
        of(newer, |moves| [None, Some(moves)]),
    ]
}

/// Changes as a layer.
fn layer<'s, V: 's, T>(
    entries: impl DoubleEndedIterator<Item = (&'s Key, &'s V)> + 's,
    direction: Direction,
    value: impl Fn(&'s V) -> T + 's,
) -> Layer<'s, T> {
    let entry = move |(key, of): (&'s Key, &'s V)| Ok((Value::Key(key.clone()), value(of)));
    match direction {
        Direction::Ascending => Box::new(entries.map(entry)),
        Direction::Descending => Box::new(entries.rev().map(entry)),
    }
}
