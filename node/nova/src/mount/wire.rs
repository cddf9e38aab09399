//! The protocol between the mount and the edge, without I/O. All messages have a fixed size.
//!
//! The mount makes one connection for each open image and sends an open message. The edge answers [`Answer::Opened`],
//! or [`Answer::Refused`] and closes the connection. The mount then sends [`Request`]s, and may do so before that
//! answer has arrived. The edge answers each needed chunk, in any order. While it only cannot reach its upstream, it
//! does not answer. If the connection ends, the mount connects again and repeats the requests that have no answer.
//! An edge that does not know the image yet therefore closes the connection without an answer.
//!
//! A lookup has a socket of its own. The mount sends an open message there. The edge sends any number of
//! `LOOKUP_PROGRESS` bytes, then `LOOKUP_READY` if it can serve the image, and closes the connection.

use crate::mount::layout::ImageName;

/// The version of the protocol. The edge closes a connection that has a version it does not know.
pub const VERSION: u8 = 1;
/// Length of the open message: `MAGIC`, the version, the image's name, and zeros.
pub(crate) const OPEN_LEN: usize = 64;
/// Length of a request or an answer: a kind and a mask of blocks with 16 bits each, and a chunk index with 32, all
/// little-endian.
pub(crate) const MESSAGE_LEN: usize = 8;

/// The edge is still checking the image, and receives data from its upstream.
pub(crate) const LOOKUP_PROGRESS: u8 = 0;
/// The edge can serve the image, which now has a backing file.
pub(crate) const LOOKUP_READY: u8 = 1;

const MAGIC: &[u8; 4] = b"GLMT";

/// The reason why a message cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The other process uses another version of the protocol.
    #[error("the mount uses protocol version {0}, but this edge supports only version {VERSION}")]
    Version(u8),
    /// The bytes are not a message.
    #[error("invalid message between the mount and the edge")]
    Invalid,
}

/// Encodes the first message of a connection.
pub(crate) fn encode_open(name: ImageName) -> [u8; OPEN_LEN] {
    let mut bytes = MAGIC
        .iter()
        .copied()
        .chain([VERSION])
        .chain(name.to_string().into_bytes());
    std::array::from_fn(|_| bytes.next().unwrap_or(0))
}

/// Decodes the first message of a connection.
pub(crate) fn decode_open(bytes: &[u8; OPEN_LEN]) -> Result<ImageName, WireError> {
    match bytes.strip_prefix(MAGIC) {
        Some([VERSION, name @ ..]) => str::from_utf8(name)
            .ok()
            .and_then(|name| name.trim_end_matches('\0').parse().ok())
            .ok_or(WireError::Invalid),
        Some([version, ..]) => Err(WireError::Version(*version)),
        _ => Err(WireError::Invalid),
    }
}

/// A message from the mount about the chunk with the given index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// A read waits for the chunk. This also reports the chunk as read.
    Need(u32),
    /// Like `Need`, for the blocks in the mask.
    NeedBlocks(u32, u16),
    /// The blocks in the mask were read from the backing file, for the first time since the image was opened. It gets no
    /// answer, and the mount drops it if the edge is slow or down.
    BlocksWereRead(u32, u16),
}

impl Request {
    /// Encodes the request.
    pub fn encode(self) -> [u8; MESSAGE_LEN] {
        match self {
            Self::Need(index) => encode_message(1, 0, index),
            Self::NeedBlocks(index, mask) => encode_message(3, mask, index),
            Self::BlocksWereRead(index, mask) => encode_message(4, mask, index),
        }
    }

    /// Decodes a request. The caller must check that the index is within the image.
    pub fn decode(bytes: [u8; MESSAGE_LEN]) -> Result<Self, WireError> {
        match decode_message(bytes) {
            (1, 0, index) => Ok(Self::Need(index)),
            (3, mask, index) => Ok(Self::NeedBlocks(index, mask)),
            (4, mask, index) => Ok(Self::BlocksWereRead(index, mask)),
            _ => Err(WireError::Invalid),
        }
    }
}

/// A message from the edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The edge will supply the image's chunks, and single blocks of them.
    Opened,
    /// The edge cannot supply the image. Opens and reads that are waiting fail.
    Refused,
    /// The chunk is in the backing file and in the chunk map.
    Ready(u32),
    /// The chunk cannot be fetched, and waiting would not help. The reads that wait for it fail.
    Failed(u32),
    /// The blocks in the mask are in the backing file, and in the block map or the chunk map.
    BlocksReady(u32, u16),
    /// Like `Failed`, for the blocks in the mask.
    BlocksFailed(u32, u16),
}

impl Answer {
    /// Encodes the answer.
    pub fn encode(self) -> [u8; MESSAGE_LEN] {
        match self {
            Self::Opened => encode_message(1, 0, 1),
            Self::Refused => encode_message(2, 0, 0),
            Self::Ready(index) => encode_message(3, 0, index),
            Self::Failed(index) => encode_message(4, 0, index),
            Self::BlocksReady(index, mask) => encode_message(5, mask, index),
            Self::BlocksFailed(index, mask) => encode_message(6, mask, index),
        }
    }

    /// Decodes an answer.
    pub fn decode(bytes: [u8; MESSAGE_LEN]) -> Result<Self, WireError> {
        match decode_message(bytes) {
            (1, 0, 1) => Ok(Self::Opened),
            (2, 0, _) => Ok(Self::Refused),
            (3, 0, index) => Ok(Self::Ready(index)),
            (4, 0, index) => Ok(Self::Failed(index)),
            (5, mask, index) => Ok(Self::BlocksReady(index, mask)),
            (6, mask, index) => Ok(Self::BlocksFailed(index, mask)),
            _ => Err(WireError::Invalid),
        }
    }
}

fn encode_message(kind: u16, mask: u16, index: u32) -> [u8; MESSAGE_LEN] {
    ((u64::from(index) << 32) | (u64::from(mask) << 16) | u64::from(kind)).to_le_bytes()
}

fn decode_message(bytes: [u8; MESSAGE_LEN]) -> (u16, u16, u32) {
    let all = u64::from_le_bytes(bytes);
    (all as u16, (all >> 16) as u16, (all >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_protocol_messages_round_trip() {
        for request in [
            Request::Need(u32::MAX),
            Request::NeedBlocks(1, 0x8001),
            Request::BlocksWereRead(2, 6),
        ] {
            assert_eq!(Request::decode(request.encode()), Ok(request));
        }
        for answer in [
            Answer::Refused,
            Answer::Ready(7),
            Answer::Failed(8),
            Answer::Opened,
            Answer::BlocksReady(9, 0x8001),
            Answer::BlocksFailed(10, 6),
        ] {
            assert_eq!(Answer::decode(answer.encode()), Ok(answer));
        }
        assert_eq!(Answer::Ready(258).encode(), [3, 0, 0, 0, 2, 1, 0, 0]);
        assert_eq!(Request::decode([0; MESSAGE_LEN]), Err(WireError::Invalid));
    }

    #[test]
    fn invalid_open_messages_are_rejected() {
        let name = "0a1b2c3d-0000-4000-8000-00000000000f.00112233445566ff"
            .parse()
            .unwrap();
        let mut bytes = encode_open(name);
        assert_eq!(decode_open(&bytes), Ok(name));
        bytes[5] = b'/';
        assert_eq!(decode_open(&bytes), Err(WireError::Invalid));
        bytes[4] = 9;
        assert_eq!(decode_open(&bytes), Err(WireError::Version(9)));
    }
}
