//! What has changed since the tables were last written: rows of tables, and sets of the indexes.
//!
//! It lies in maps whose copies share what they have in common: to look at it as it is now costs no more when there is
//! much of it.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use crate::{
    postings::{Kind, PRESENT, Posting, SHORTEST_CUT, chunk_of, chunk_rows},
    tables::{Definition, TABLES},
};

/// Keys from where to where.
pub(crate) type Span<'k> = (Bound<&'k [u8]>, Bound<&'k [u8]>);

/// All keys.
pub(crate) const ALL: Span<'static> = (Bound::Unbounded, Bound::Unbounded);

type Bytes = Arc<[u8]>;

/// A key. Most are short, and lie where they are compared.
pub(crate) type Key = SmallVec<[u8; 36]>;

/// About what an entry takes beside its key and its value.
const ENTRY: usize = 72;

/// Changes since some moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Changes {
    /// Of each table; `None`: there is no such row any more.
    rows: [OrdMap<Key, Option<Bytes>>; TABLES],
    /// By posting key, but for the bits of numbers.
    moves: OrdMap<Key, Moves>,
    /// Numbers that are posted as bits, by kind and row, as they are now.
    numbers: OrdMap<(Kind, u32), u128>,
    bytes: usize,
}

impl Changes {
    /// About how many bytes they take.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Rows and sets that have changed.
    pub(crate) fn count(&self) -> usize {
        self.rows.iter().map(OrdMap::len).sum::<usize>() + self.moves.len()
    }

    /// Makes a row, replaces it, or removes it.
    pub(crate) fn put(&mut self, table: Definition, key: &[u8], value: Option<Vec<u8>>) {
        let Some(rows) = self.rows.get_mut(table.number()) else {
            return;
        };
        self.bytes += value.as_ref().map_or(0, Vec::len);
        match rows.insert(Key::from_slice(key), value.map(Bytes::from)) {
            Some(before) => self.bytes -= before.map_or(0, |before| before.len()),
            None => self.bytes += ENTRY + key.len(),
        }
    }

    /// What became of a row. `None`: nothing.
    pub(crate) fn row(&self, table: Definition, key: &[u8]) -> Option<Option<&Bytes>> {
        let row = self.rows.get(table.number())?.get(key)?;
        Some(row.as_ref())
    }

    /// What became of the rows of a table.
    pub(crate) fn rows<'s>(
        &'s self,
        table: Definition,
        span: Span<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'s Key, &'s Option<Bytes>)> + use<'s> {
        let rows = self.rows.get(table.number());
        let rows = rows.map(|rows| rows.range::<_, [u8]>(span));
        rows.into_iter().flatten()
    }

    /// Puts a row into the set of a posting where it is not, or takes it out.
    pub(crate) fn post(&mut self, posting: &Posting, row: u32, is_in: bool) {
        let key = posting.chunk(chunk_of(row));
        // Of two values that share a key one may stay where the other one goes.
        let is_exact = key.len() < SHORTEST_CUT;
        match self.moves.get_mut(&key) {
            // Most sets that change have one row.
            None => {
                self.bytes += ENTRY + key.len();
                self.moves.insert(key, Moves::One(row, is_in));
            }
            Some(Moves::One(same, was_in)) if is_exact && *same == row && *was_in != is_in => {
                // It is back where it was: an image that changes often leaves nothing of what it was meanwhile.
                self.moves.remove(&key);
                self.bytes -= ENTRY + key.len();
            }
            Some(moves) => {
                moves.push(row, is_in);
                self.bytes += size_of::<u32>();
            }
        }
    }

    /// What became of the set under a posting key.
    pub(crate) fn moves_of(&self, key: &[u8]) -> Option<&Moves> {
        self.moves.get(key)
    }

    /// What became of sets, but for the bits of numbers.
    pub(crate) fn moves<'s>(
        &'s self,
        span: Span<'_>,
    ) -> impl DoubleEndedIterator<Item = (&'s Key, &'s Moves)> + use<'s> {
        self.moves.range::<_, [u8]>(span)
    }

    /// Notes a number of an image, as its bits are posted.
    pub(crate) fn put_number(&mut self, kind: Kind, row: u32, number: u128) {
        if self.numbers.insert((kind, row), number).is_none() {
            self.bytes += ENTRY;
        }
    }

    /// Numbers of a kind that have changed in a chunk, by row.
    pub(crate) fn numbers(&self, kind: Kind, chunk: u16) -> impl Iterator<Item = (u32, u128)> {
        let rows = chunk_rows(chunk);
        let span = (kind, *rows.start())..=(kind, *rows.end());
        let found = self.numbers.range(span);
        found.map(|((_, row), number)| (*row, *number))
    }

    /// The same, where the bits of numbers are sets like others. Which bits a number had before is not known here, so
    /// each row is put into or taken out of all sets of its kind.
    pub(crate) fn with_bits(&self) -> Self {
        let mut all = self.clone();
        let numbers: Vec<_> = self.numbers.iter().collect();
        let place = |((kind, row), _): &(&(Kind, u32), &u128)| (*kind, chunk_of(*row));
        for numbers in numbers.chunk_by(|one, other| place(one) == place(other)) {
            let Some((kind, chunk)) = numbers.first().map(place) else {
                continue;
            };
            let mut changed = Vec::with_capacity(numbers.len());
            let mut ones = vec![Vec::new(); usize::from(PRESENT) + 1];
            for ((_, row), number) in numbers {
                changed.push(*row);
                let mut rest = **number;
                // Zero has 128 trailing zeros, for which there is no set: that ends it.
                while let Some(rows) = ones.get_mut(rest.trailing_zeros() as usize) {
                    rows.push(*row);
                    rest &= rest - 1;
                }
            }
            // They are sorted.
            let set = |rows| RoaringBitmap::from_sorted_iter(rows).unwrap_or_default();
            let changed = set(changed);
            for (bit, rows) in (0..).zip(ones) {
                let into = set(rows);
                let out = &changed - &into;
                let key = Posting::bit(kind, bit).chunk(chunk);
                let moves = Moves::Many(Arc::new(Moved { into, out }));
                all.moves.insert(key, moves);
            }
        }
        all.numbers = OrdMap::new();
        all
    }
}

/// What became of a set: rows that are in it or out of it now, whether or not they were before.
#[derive(Debug, Clone)]
pub(crate) enum Moves {
    /// One row is in it, or out of it.
    One(u32, bool),
    /// Any rows are.
    Many(Arc<Moved>),
}

/// Rows that are in a set, and others that are out of it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Moved {
    into: RoaringBitmap,
    out: RoaringBitmap,
}

impl Moves {
    fn push(&mut self, row: u32, is_in: bool) {
        match self {
            Self::One(first, was_in) if *first == row => *was_in = is_in,
            Self::One(first, was_in) => {
                let mut moved = Moved::default();
                moved.push(*first, *was_in);
                moved.push(row, is_in);
                *self = Self::Many(Arc::new(moved));
            }
            Self::Many(moved) => Arc::make_mut(moved).push(row, is_in),
        }
    }

    /// Makes the set what it is now.
    pub(crate) fn apply(&self, rows: &mut RoaringBitmap) {
        match self {
            Self::One(row, true) => drop(rows.insert(*row)),
            Self::One(row, false) => drop(rows.remove(*row)),
            Self::Many(moved) => {
                *rows -= &moved.out;
                *rows |= &moved.into;
            }
        }
    }
}

impl Moved {
    fn push(&mut self, row: u32, is_in: bool) {
        let (there, gone) = match is_in {
            true => (&mut self.into, &mut self.out),
            false => (&mut self.out, &mut self.into),
        };
        gone.remove(row);
        there.insert(row);
    }
}
