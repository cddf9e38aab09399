//! The wire protocol between nodes. A connection starts with one line of JSON in each direction. It then carries either
//! HTTP, or Raft messages in one direction, each prefixed with its length (32 bits, little endian).

use std::{fmt, io};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    admin::{AdminRequest, ClusterStatus, DiskLatency},
    credentials::ClusterCa,
    members::Member,
    token::JoinSecret,
};

/// The current protocol version.
pub(crate) const VERSION: u32 = 2;
/// The oldest protocol version that this node accepts, and uses with nodes that support nothing newer.
pub(crate) const MIN_VERSION: u32 = 2;

/// The error text for a [`Reply`] that does not match the request.
pub(crate) const UNEXPECTED_REPLY: &str = "the peer sent an unexpected response";

/// Maximum length of a handshake line in bytes.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// The first line that the connecting side sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) version: u32,
    pub(crate) wants: ConnectionPurpose,
}

/// The purpose of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ConnectionPurpose {
    /// Raft messages follow.
    Send(Greeting),
    /// HTTP requests follow.
    Call(Greeting),
    /// A node wants to become a member.
    Join {
        node: Member,
        version: String,
        /// The registry feature level that the node's version supports.
        features: u32,
        /// True if the node replaces a member with the same name.
        replaces: bool,
        /// The secret of the node's join token, if it has no certificate yet.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<JoinSecret>,
    },
    /// An administrative request from an operator, or from a node acting for one.
    Ask {
        question: AdminRequest,
        /// True if another node forwarded the request.
        relayed: bool,
    },
}

/// The first line that the accepting side sends, in response to the connecting side's `Hello`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Reply {
    Welcome(Greeting),
    Joined {
        cluster_id: String,
        members: Vec<Member>,
        /// The cluster's CA, for a node that joined with a token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ca: Option<ClusterCa>,
    },
    Status(ClusterStatus),
    Pace(DiskLatency),
    Knows(bool),
    SoleData(Option<SoleData>),
    Done,
    Refused(String),
    Left(DrainBacklog),
}

/// The handshake message between members, which identifies the sender and the intended recipient of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) cluster_id: String,
    /// True if the sender is a founding member that does not know the agreed cluster id yet.
    #[serde(default)]
    pub(crate) is_founding: bool,
    /// The sender, with the data directory marker and process start that reveal a replaced or rolled-back disk.
    pub(crate) from: Member,
    pub(crate) to: u64,
    /// Index of the last log entry that the sender's registry has applied.
    pub(crate) applied: u64,
    /// The registry feature level that the sender's version supports.
    #[serde(default)]
    pub(crate) features: u32,
    /// The sender's version. It is empty for a peer before 0.3.0, which is then told why it is refused.
    #[serde(default)]
    pub(crate) version: String,
}

fn invalid_data_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Sends a value as one line of JSON.
pub(crate) async fn write_json_line(
    out: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    out.write_all(&line).await?;
    out.flush().await
}

/// Reads one line of JSON. It reads byte by byte so that it consumes nothing after the line.
pub(crate) async fn read_json_line<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let mut line = Vec::new();
    let mut from = from.take(MAX_LINE_BYTES);
    loop {
        match from.read_u8().await? {
            b'\n' => break,
            byte => line.push(byte),
        }
    }
    serde_json::from_slice(&line)
        .map_err(|_| invalid_data_error("received a message that is not in the cluster protocol"))
}

/// Writes one length-prefixed message.
pub(crate) async fn write_length_prefixed_message(
    out: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length =
        u32::try_from(message.len()).map_err(|_| invalid_data_error("the message is too long"))?;
    out.write_u32_le(length).await?;
    out.write_all(message).await
}

/// Reads one length-prefixed message of at most `max_bytes` bytes. Returns `None` if the connection has closed.
pub(crate) async fn read_length_prefixed_message(
    from: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> io::Result<Option<Vec<u8>>> {
    let length = match from.read_u32_le().await {
        Ok(length) => length as usize,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    if length > max_bytes {
        return Err(invalid_data_error(
            "the message is longer than cluster.max_message",
        ));
    }
    // Allocate as data arrives instead of trusting the announced length.
    let mut message = Vec::new();
    let read = from.take(length as u64).read_to_end(&mut message).await?;
    if read == length {
        Ok(Some(message))
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// The images that a node must still move from its local disks to other nodes before it is drained.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainBacklog {
    /// Number of images.
    pub images: u64,
    /// Total size of those images in bytes.
    pub bytes: u64,
    /// A reason why at least one of the images cannot be moved at present.
    pub obstacle: Option<String>,
}

/// Images whose only data is on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoleData {
    /// The number of such images.
    pub count: u64,
    /// The id of one of the images.
    pub example: String,
}

impl fmt::Display for SoleData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "image {}", self.example),
            count => write!(f, "{count} images, such as {}", self.example),
        }
    }
}

/// Marks a request that another node has forwarded. Such a request is never forwarded again.
#[derive(Debug, Clone, Copy)]
pub struct Relayed;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_round_trip_within_size_limit() {
        let (mut near, mut far) = tokio::io::duplex(1 << 16);
        let hello = Hello {
            version: VERSION,
            wants: ConnectionPurpose::Ask {
                question: AdminRequest::Status,
                relayed: false,
            },
        };
        write_json_line(&mut near, &hello).await.unwrap();
        for message in [&b"first"[..], b"", b"last"] {
            write_length_prefixed_message(&mut near, message)
                .await
                .unwrap();
        }
        near.write_all(&[9, 0, 0, 0, 1]).await.unwrap();
        assert_eq!(read_json_line::<Hello>(&mut far).await.unwrap(), hello);
        for message in [&b"first"[..], b""] {
            assert_eq!(
                read_length_prefixed_message(&mut far, 5)
                    .await
                    .unwrap()
                    .as_deref(),
                Some(message)
            );
        }
        assert!(read_length_prefixed_message(&mut far, 3).await.is_err());
        // A truncated message is an error.
        drop(near);
        let mut rest = &[9, 0, 0, 0, 1][..];
        assert!(read_length_prefixed_message(&mut rest, 9).await.is_err());
        assert_eq!(
            read_length_prefixed_message(&mut rest, 9).await.unwrap(),
            None
        );
    }
}
