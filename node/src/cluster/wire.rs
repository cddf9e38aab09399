//! What goes over a connection between nodes: a line of JSON each way, and for Raft then messages one way, each
//! behind its length (32 bits, little endian), or HTTP.

use std::io;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    asking::{ClusterStatus, Pace, Question},
    draining::Left,
    members::Member,
    sole_data::SoleData,
};

/// Of the protocol.
pub(super) const VERSION: u32 = 2;
/// The oldest one that this node takes, and speaks to nodes that know no newer one.
pub(super) const OLDEST: u32 = 2;

/// Bytes of a line at most.
const LINE: u64 = 64 << 10;

/// How a connection begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) version: u32,
    pub(super) wants: Wants,
}

/// What it is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Wants {
    /// Raft messages follow.
    Send(Greeting),
    /// HTTP requests follow.
    Call(Greeting),
    /// A node wants to become a member.
    Join {
        node: Member,
        version: String,
        /// What its program knows of the registry.
        features: u32,
        /// In place of another one of its name.
        replaces: bool,
    },
    /// An operator, or a node in the name of one.
    Ask {
        question: Question,
        /// It was asked of another node before.
        relayed: bool,
    },
}

/// The answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Reply {
    Welcome(Greeting),
    Joined {
        cluster_id: String,
        members: Vec<Member>,
    },
    Status(ClusterStatus),
    Pace(Pace),
    Knows(bool),
    SoleData(Option<SoleData>),
    Done,
    Refused(String),
    Left(Left),
}

/// Who speaks, and to whom.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) cluster_id: String,
    /// Whether the sender is a first member that does not know the agreed cluster id yet.
    #[serde(default)]
    pub(super) is_founding: bool,
    /// The sender, with its data directory and start.
    pub(super) from: Member,
    pub(super) to: u64,
    /// How far its registry is.
    pub(super) applied: u64,
    /// What its program knows of the registry.
    #[serde(default = "first_features")]
    pub(super) features: u32,
}

/// Of the programs that did not say so.
fn first_features() -> u32 {
    1
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Sends one line.
pub(super) async fn say(
    out: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    out.write_all(&line).await?;
    out.flush().await
}

/// Receives one line, byte by byte, so that nothing behind it is taken.
pub(super) async fn hear<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let mut line = Vec::new();
    let mut from = from.take(LINE);
    loop {
        match from.read_u8().await? {
            b'\n' => break,
            byte => line.push(byte),
        }
    }
    serde_json::from_slice(&line).map_err(|_| invalid("not a word of this protocol"))
}

/// Sends one message.
pub(super) async fn write(out: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).map_err(|_| invalid("a message that is too long"))?;
    out.write_u32_le(length).await?;
    out.write_all(message).await
}

/// Receives one of at most `most` bytes; `None`: the connection has ended.
pub(super) async fn read(
    from: &mut (impl AsyncRead + Unpin),
    most: usize,
) -> io::Result<Option<Vec<u8>>> {
    let length = match from.read_u32_le().await {
        Ok(length) => length as usize,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    if length > most {
        return Err(invalid("a message that is longer than cluster.max_message"));
    }
    // Room for what comes, not for what is announced.
    let mut message = Vec::new();
    let read = from.take(length as u64).read_to_end(&mut message).await?;
    match read == length {
        true => Ok(Some(message)),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_come_as_they_were_sent_and_within_the_bound() {
        let (mut near, mut far) = tokio::io::duplex(1 << 16);
        let hello = Hello {
            version: VERSION,
            wants: Wants::Ask {
                question: Question::Status,
                relayed: false,
            },
        };
        say(&mut near, &hello).await.unwrap();
        for message in [&b"first"[..], b"", b"last"] {
            write(&mut near, message).await.unwrap();
        }
        near.write_all(&[9, 0, 0, 0, 1]).await.unwrap();
        assert_eq!(hear::<Hello>(&mut far).await.unwrap(), hello);
        for message in [&b"first"[..], b""] {
            assert_eq!(read(&mut far, 5).await.unwrap().as_deref(), Some(message));
        }
        assert!(read(&mut far, 3).await.is_err());
        // What is cut is no message.
        drop(near);
        let mut rest = &[9, 0, 0, 0, 1][..];
        assert!(read(&mut rest, 9).await.is_err());
        assert_eq!(read(&mut rest, 9).await.unwrap(), None);
    }
}
