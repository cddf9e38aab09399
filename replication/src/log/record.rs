//! Encoding of the records in a frame. Each record is a kind byte, then fixed-size fields, then length-prefixed fields.
//!
//! | kind | record | fields |
//! | --- | --- | --- |
//! | 1 | entry | type u8 (0 normal, 1 membership change v1, 2 v2), term u64, index u64, context (u32 length, bytes), data (u32 length, bytes) |
//! | 2 | hard state | term u64, vote u64, commit u64 |
//! | 3 | membership | index u64 of the entry that established it, then the five parts below |
//! | 4 | compacted | index u64, term u64: entries up to this one are discarded |
//! | 5 | snapshot | index u64, term u64, membership: the log restarts after a snapshot |
//! | 6 | installing | same fields as 5: a snapshot is about to replace the state machine |
//!
//! A membership is four lists of IDs (u32 count, u64 each): voters, learners, outgoing voters and next learners. One
//! byte follows, which says whether a joint configuration is left automatically.

use bytes::{Buf as _, Bytes};
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};

/// The index and term of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// One change to the log's state.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Record {
    /// A Raft entry. It replaces all existing entries from its index on.
    Entry(Entry),
    HardState(HardState),
    Membership(u64, ConfState),
    Compacted(Position),
    Snapshot(Position, ConfState),
    Installing(Position, ConfState),
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "a frame over 4 GiB is refused when sealed"
)]
fn put_len(out: &mut Vec<u8>, len: usize) {
    out.extend_from_slice(&(len as u32).to_le_bytes());
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_position(out: &mut Vec<u8>, at: Position) {
    put_u64(out, at.index);
    put_u64(out, at.term);
}

fn put_membership(out: &mut Vec<u8>, members: &ConfState) {
    let lists = [
        members.get_voters(),
        members.get_learners(),
        members.get_voters_outgoing(),
        members.get_learners_next(),
    ];
    for list in lists {
        put_len(out, list.len());
        for id in list {
            put_u64(out, *id);
        }
    }
    out.push(u8::from(members.auto_leave));
}

impl Record {
    /// Appends the record to a frame's payload.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Entry(entry) => {
                out.push(1);
                out.push(match entry.entry_type {
                    EntryType::EntryNormal => 0,
                    EntryType::EntryConfChange => 1,
                    EntryType::EntryConfChangeV2 => 2,
                });
                put_u64(out, entry.term);
                put_u64(out, entry.index);
                put_bytes(out, &entry.context);
                put_bytes(out, &entry.data);
            }
            Self::HardState(state) => {
                out.push(2);
                put_u64(out, state.term);
                put_u64(out, state.vote);
                put_u64(out, state.commit);
            }
            Self::Membership(index, members) => {
                out.push(3);
                put_u64(out, *index);
                put_membership(out, members);
            }
            Self::Compacted(at) => {
                out.push(4);
                put_position(out, *at);
            }
            Self::Snapshot(at, members) => {
                out.push(5);
                put_position(out, *at);
                put_membership(out, members);
            }
            Self::Installing(at, members) => {
                out.push(6);
                put_position(out, *at);
                put_membership(out, members);
            }
        }
    }
}

/// An iterator over the records in a payload whose checksum is valid. The records share the payload's memory, and a
/// length field is never trusted for an allocation.
pub(crate) struct Records {
    rest: Bytes,
}

/// The error for a payload that no version 1 writer could have produced.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadRecord(pub(crate) &'static str);

impl Records {
    pub(crate) fn new(payload: Bytes) -> Self {
        Self { rest: payload }
    }

    fn take(&mut self, len: usize) -> Result<Bytes, BadRecord> {
        if len > self.rest.len() {
            return Err(BadRecord("a record is truncated"));
        }
        Ok(self.rest.split_to(len))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], BadRecord> {
        // Avoid `take`, which updates a reference count for every slice.
        let array = self.rest.first_chunk().copied();
        let array = array.ok_or(BadRecord("a record is truncated"))?;
        self.rest.advance(N);
        Ok(array)
    }

    fn byte(&mut self) -> Result<u8, BadRecord> {
        self.array().map(u8::from_le_bytes)
    }

    fn number(&mut self) -> Result<u64, BadRecord> {
        self.array().map(u64::from_le_bytes)
    }

    fn length(&mut self) -> Result<usize, BadRecord> {
        let length = u32::from_le_bytes(self.array()?);
        usize::try_from(length).map_err(|_| BadRecord("a length is too large"))
    }

    fn bytes(&mut self) -> Result<Bytes, BadRecord> {
        let length = self.length()?;
        self.take(length)
    }

    fn position(&mut self) -> Result<Position, BadRecord> {
        Ok(Position {
            index: self.number()?,
            term: self.number()?,
        })
    }

    fn ids(&mut self) -> Result<Vec<u64>, BadRecord> {
        let count = self.length()?;
        if count > self.rest.len() / 8 {
            return Err(BadRecord("a list of members is truncated"));
        }
        (0..count).map(|_| self.number()).collect()
    }

    fn membership(&mut self) -> Result<ConfState, BadRecord> {
        let mut members = ConfState {
            voters: self.ids()?,
            learners: self.ids()?,
            voters_outgoing: self.ids()?,
            learners_next: self.ids()?,
            ..ConfState::default()
        };
        members.auto_leave = match self.byte()? {
            0 => false,
            1 => true,
            _ => return Err(BadRecord("a flag is neither 0 nor 1")),
        };
        Ok(members)
    }

    fn record(&mut self) -> Result<Record, BadRecord> {
        Ok(match self.byte()? {
            1 => {
                let entry_type = match self.byte()? {
                    0 => EntryType::EntryNormal,
                    1 => EntryType::EntryConfChange,
                    2 => EntryType::EntryConfChangeV2,
                    _ => return Err(BadRecord("unknown type of entry")),
                };
                Record::Entry(Entry {
                    entry_type,
                    term: self.number()?,
                    index: self.number()?,
                    context: self.bytes()?,
                    data: self.bytes()?,
                    ..Entry::default()
                })
            }
            2 => Record::HardState(HardState {
                term: self.number()?,
                vote: self.number()?,
                commit: self.number()?,
                ..HardState::default()
            }),
            3 => Record::Membership(self.number()?, self.membership()?),
            4 => Record::Compacted(self.position()?),
            5 => Record::Snapshot(self.position()?, self.membership()?),
            6 => Record::Installing(self.position()?, self.membership()?),
            _ => return Err(BadRecord("unknown kind of record")),
        })
    }
}

impl Iterator for Records {
    type Item = Result<Record, BadRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let record = self.record();
        if record.is_err() {
            self.rest.clear();
        }
        Some(record)
    }
}
