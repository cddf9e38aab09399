//! The log entry with which Glimpse's own code works, and its stored formats.
//!
//! The released [`Envelope`] and [`Command`] cannot grow. An [`Entry`] holds either such a command or a newer one, and
//! the released functions convert their envelopes to entries.
//!
//! An entry is written in the oldest format that can express it, so that earlier releases read all that they support:
//!
//! | Version byte | Content |
//! | --- | --- |
//! | 1 | An envelope |
//! | 129 | An envelope that stands for [`Operation::Rewind`] |
//! | 2 | An entry. A node stops at a variant of [`Operation`] that it does not know. |

use std::borrow::Cow;

use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::LEVEL_NOTES,
    command::{Bounds, COMMAND_FORMAT, Command, CommandId, Envelope},
    encoding::{decode_versioned, encode_versioned},
    image::{ImageId, Timestamp, Version},
    rewind,
};

/// The version byte of an entry that no envelope can express.
const ENTRY_FORMAT: u8 = 2;

/// The version byte of a rewind. Its encoding is that of [`COMMAND_FORMAT`], but a release that cannot rewind must stop
/// at it. Otherwise that node would keep the old time, and decide later commands differently.
const REWIND_FORMAT: u8 = 0x81;

/// An operation with its ID, time and preconditions. [`Envelope`] describes the fields, whose order is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Entry {
    pub(crate) id: CommandId,
    pub(crate) proposer: u64,
    pub(crate) time: Timestamp,
    pub(crate) operation: Operation,
    pub(crate) bounds: Bounds,
    pub(crate) only_at: Option<(ImageId, Version)>,
}

/// A change to the registry. The order of the variants and of their fields is stored, so add a variant at the end, and
/// never change one that has been released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every operation is a `Command`"
)]
pub(crate) enum Operation {
    /// One of the commands that other programs can build too.
    Command(Command),
    /// Takes one step towards setting the registry's time back.
    Rewind { to: Timestamp },
}

impl Operation {
    /// Returns the feature level that every node must have before `Registry::propose_operation` proposes this.
    pub(crate) const fn feature_level(&self) -> u32 {
        match self {
            // The methods that build these commands check their levels.
            Self::Command(_) => 0,
            // `glimpse clock reset` asks each node whether it can rewind, because no level says so.
            Self::Rewind { .. } => LEVEL_NOTES,
        }
    }

    /// Returns true if a nearly full disk must refuse the operation. See [`Command::grows`].
    pub(crate) const fn grows(&self) -> bool {
        match self {
            Self::Command(command) => command.grows(),
            Self::Rewind { .. } => false,
        }
    }

    /// Returns the version byte and the command of the envelope that stands for this operation, if there is one.
    fn released_form(&self) -> Option<(u8, Cow<'_, Command>)> {
        if let Self::Command(command) = self {
            Some((COMMAND_FORMAT, Cow::Borrowed(command)))
        } else if let Self::Rewind { to } = self {
            let command = Command::Cluster(rewind::note_command(*to));
            Some((REWIND_FORMAT, Cow::Owned(command)))
        } else {
            None
        }
    }
}

impl From<Command> for Operation {
    fn from(command: Command) -> Self {
        match rewind::requested_time(&command) {
            Some(to) => Self::Rewind { to },
            None => Self::Command(command),
        }
    }
}

impl Entry {
    /// Encodes the entry for the log.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        let Some((format, command)) = self.operation.released_form() else {
            return encode_versioned(ENTRY_FORMAT, self, Vec::new());
        };
        // Postcard encodes a tuple like a struct. Building an `Envelope` would copy the command of every write.
        let envelope = (
            self.id,
            self.proposer,
            self.time,
            command,
            self.bounds,
            self.only_at,
        );
        encode_versioned(format, &envelope, Vec::new())
    }

    /// Decodes an entry from the log.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        const WHAT: &str = "decoding a command from the log";
        match bytes.first() {
            Some(&ENTRY_FORMAT) => decode_versioned(ENTRY_FORMAT, WHAT, bytes),
            Some(&REWIND_FORMAT) => {
                decode_versioned::<Envelope>(REWIND_FORMAT, WHAT, bytes).map(Self::from)
            }
            _ => decode_versioned::<Envelope>(COMMAND_FORMAT, WHAT, bytes).map(Self::from),
        }
    }

    /// Returns the envelope that stands for this entry, or `None` if its operation is too new for that.
    pub(crate) fn to_envelope(&self) -> Option<Envelope> {
        let (_, command) = self.operation.released_form()?;
        Some(Envelope {
            id: self.id,
            proposer: self.proposer,
            time: self.time,
            command: command.into_owned(),
            bounds: self.bounds,
            only_at: self.only_at,
        })
    }
}

impl From<Envelope> for Entry {
    fn from(envelope: Envelope) -> Self {
        Self {
            id: envelope.id,
            proposer: envelope.proposer,
            time: envelope.time,
            operation: envelope.command.into(),
            bounds: envelope.bounds,
            only_at: envelope.only_at,
        }
    }
}

/// Encodes a command as a log entry.
pub fn encode_command(envelope: &Envelope) -> Result<Vec<u8>, Fault> {
    Entry::from(envelope.clone()).encode()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewind_entry() -> Entry {
        Entry {
            id: CommandId {
                client: 1,
                sequence: 2,
            },
            proposer: 3,
            time: Timestamp(4),
            operation: Operation::Rewind { to: Timestamp(5) },
            bounds: Bounds::default(),
            only_at: None,
        }
    }

    #[test]
    fn rewind_keeps_its_released_format() {
        let bytes = b"\x81\x01\x02\x03\x04\x14\x04\x0ftime-rewound-to\x01\x015\0\0\0\0";
        assert_eq!(Entry::decode(bytes).unwrap(), rewind_entry());
        assert_eq!(rewind_entry().encode().unwrap(), bytes);

        // A backend of another program receives an envelope, and encodes that.
        let envelope = rewind_entry().to_envelope().unwrap();
        assert_eq!(encode_command(&envelope).unwrap(), bytes);
    }

    #[test]
    fn entry_format_has_the_number_of_the_operation() {
        let bytes = b"\x02\x01\x02\x03\x04\x01\x05\0\0\0\0";
        assert_eq!(Entry::decode(bytes).unwrap(), rewind_entry());
    }

    #[test]
    fn unknown_operation_is_a_fault() {
        assert!(Entry::decode(b"\x02\x01\x02\x03\x04\x7f\x05\0\0\0\0").is_err());
    }
}
