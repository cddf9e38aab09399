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

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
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

#[expect(
    clippy::cast_possible_truncation,
    reason = "a frame over 4 GiB is refused when sealed"
)]
fn encode_length(out: &mut Vec<u8>, len: usize) {
    out.put_u32_le(len as u32);
}

fn encode_length_prefixed_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    encode_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn encode_log_position(out: &mut Vec<u8>, at: Position) {
    out.put_u64_le(at.index);
    out.put_u64_le(at.term);
}

fn encode_raft_membership(out: &mut Vec<u8>, members: &ConfState) {
    let lists = [
        members.get_voters(),
        members.get_learners(),
        members.get_voters_outgoing(),
        members.get_learners_next(),
    ];
    for list in lists {
        encode_length(out, list.len());
        for id in list {
            out.put_u64_le(*id);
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
                out.put_u64_le(entry.term);
                out.put_u64_le(entry.index);
                encode_length_prefixed_bytes(out, &entry.context);
                encode_length_prefixed_bytes(out, &entry.data);
            }
            Self::HardState(state) => {
                out.push(2);
                out.put_u64_le(state.term);
                out.put_u64_le(state.vote);
                out.put_u64_le(state.commit);
            }
            Self::Membership(index, members) => {
                out.push(3);
                out.put_u64_le(*index);
                encode_raft_membership(out, members);
            }
            Self::Compacted(at) => {
                out.push(4);
                encode_log_position(out, *at);
            }
            Self::Snapshot(at, members) => {
                out.push(5);
                encode_log_position(out, *at);
                encode_raft_membership(out, members);
            }
            Self::Installing(at, members) => {
                out.push(6);
                encode_log_position(out, *at);
                encode_raft_membership(out, members);
            }
        }
    }

    /// Takes the next record from a payload whose checksum is valid. The record shares the payload's memory, and a
    /// length field is never trusted for an allocation.
    pub(crate) fn decode(payload: &mut Bytes) -> Result<Self, BadRecord> {
        Ok(match payload.try_get_u8()? {
            1 => Self::Entry(Entry {
                entry_type: match payload.try_get_u8()? {
                    0 => EntryType::EntryNormal,
                    1 => EntryType::EntryConfChange,
                    2 => EntryType::EntryConfChangeV2,
                    _ => return Err(BadRecord("unknown type of entry")),
                },
                term: payload.try_get_u64_le()?,
                index: payload.try_get_u64_le()?,
                context: decode_length_prefixed_bytes(payload)?,
                data: decode_length_prefixed_bytes(payload)?,
                ..Entry::default()
            }),
            2 => Self::HardState(HardState {
                term: payload.try_get_u64_le()?,
                vote: payload.try_get_u64_le()?,
                commit: payload.try_get_u64_le()?,
                ..HardState::default()
            }),
            3 => Self::Membership(payload.try_get_u64_le()?, decode_raft_membership(payload)?),
            4 => Self::Compacted(decode_log_position(payload)?),
            5 => Self::Snapshot(
                decode_log_position(payload)?,
                decode_raft_membership(payload)?,
            ),
            6 => Self::Installing(
                decode_log_position(payload)?,
                decode_raft_membership(payload)?,
            ),
            _ => return Err(BadRecord("unknown kind of record")),
        })
    }
}

/// The error for a payload that no version 1 writer could have produced.
pub(crate) struct BadRecord(pub(crate) &'static str);

const TRUNCATED: BadRecord = BadRecord("a record is truncated");

impl From<TryGetError> for BadRecord {
    fn from(_: TryGetError) -> Self {
        TRUNCATED
    }
}

fn decode_length_prefixed_bytes(payload: &mut Bytes) -> Result<Bytes, BadRecord> {
    let length = payload.try_get_u32_le()? as usize;
    if length > payload.len() {
        return Err(TRUNCATED);
    }
    Ok(payload.split_to(length))
}

fn decode_log_position(payload: &mut Bytes) -> Result<Position, BadRecord> {
    Ok(Position {
        index: payload.try_get_u64_le()?,
        term: payload.try_get_u64_le()?,
    })
}

fn decode_member_ids(payload: &mut Bytes) -> Result<Vec<u64>, BadRecord> {
    let count = payload.try_get_u32_le()? as usize;
    if count > payload.len() / 8 {
        return Err(BadRecord("a list of members is truncated"));
    }
    Ok((0..count).map(|_| payload.get_u64_le()).collect())
}

fn decode_raft_membership(payload: &mut Bytes) -> Result<ConfState, BadRecord> {
    Ok(ConfState {
        voters: decode_member_ids(payload)?,
        learners: decode_member_ids(payload)?,
        voters_outgoing: decode_member_ids(payload)?,
        learners_next: decode_member_ids(payload)?,
        auto_leave: match payload.try_get_u8()? {
            0 => false,
            1 => true,
            _ => return Err(BadRecord("a flag is neither 0 nor 1")),
        },
        ..ConfState::default()
    })
}
