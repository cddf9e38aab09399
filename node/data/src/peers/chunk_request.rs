//! A node's request to a peer for one chunk.

use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName};

use crate::stores::read_limiter::Reader;

/// A request to a peer for one chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChunkRequest {
    /// The chunk's digest.
    pub(super) name: ChunkName,
    /// The chunk's length in bytes.
    pub(super) length: u32,
    /// How much work the peer may do to get the chunk.
    pub(super) effort: Effort,
    /// The client on whose behalf the chunk is read.
    pub(super) reader: Reader,
}

/// How much work a node may do to serve a peer's request for a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// Send the chunk only if it is cached.
    CachedOnly,
    /// Also pass it on while it arrives. Only a referral allows this request, so that no two nodes wait for each other.
    Follow,
    /// Send no data, but refer the requester to the nodes that asked earlier.
    Refer,
    /// Read the chunk from the image's store if necessary.
    ReadStore {
        /// The image that contains the chunk.
        image: ImageId,
        /// The chunk's byte offset in the image.
        offset: u64,
        /// Whether the peer may answer with referrals instead.
        may_refer: bool,
    },
}

impl ChunkRequest {
    /// Returns the request path that encodes this request.
    pub(super) fn uri(&self) -> String {
        let effort = match self.effort {
            Effort::CachedOnly => "cached".to_owned(),
            Effort::Follow => "follow".to_owned(),
            Effort::Refer => "refer".to_owned(),
            Effort::ReadStore {
                image,
                offset,
                may_refer,
            } => format!("read/{image}/{offset}/{may_refer}"),
        };
        let name = hex::encode(self.name.0);
        let length = self.length;
        let reader = self.reader.path();
        format!("/shared-chunks/{name}/{length}/{effort}/{reader}")
    }

    /// Parses the path segments that [`ChunkRequest::uri`] writes after `/shared-chunks/`.
    pub(crate) fn parse(mut parts: impl Iterator<Item = String>) -> Option<Self> {
        let name = blake3::Hash::from_hex(parts.next()?).ok()?;
        let length = parts
            .next()?
            .parse()
            .ok()
            .filter(|len| *len <= CHUNK_SIZE)?;
        let effort = match parts.next()?.as_str() {
            "cached" => Effort::CachedOnly,
            "follow" => Effort::Follow,
            "refer" => Effort::Refer,
            "read" => Effort::ReadStore {
                image: parts.next()?.parse().ok()?,
                offset: parts.next()?.parse().ok()?,
                may_refer: parts.next()?.parse().ok()?,
            },
            _ => return None,
        };
        Some(Self {
            name: ChunkName(*name.as_bytes()),
            length,
            effort,
            reader: Reader::parse(parts),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_request_round_trips_through_uri() {
        let read = |may_refer| Effort::ReadStore {
            image: ImageId([7; 16]),
            offset: 1 << 40,
            may_refer,
        };
        for effort in [
            Effort::CachedOnly,
            Effort::Follow,
            Effort::Refer,
            read(false),
            read(true),
        ] {
            let wanted = ChunkRequest {
                name: ChunkName([3; 32]),
                length: 17,
                effort,
                reader: Reader::default(),
            };
            let uri = wanted.uri();
            let parts = uri.split('/').skip(2).map(str::to_owned);
            assert_eq!(ChunkRequest::parse(parts), Some(wanted), "{uri}");
        }
        for wrong in ["", "ab/1", &format!("{}/1/read", "0".repeat(64))] {
            assert_eq!(
                ChunkRequest::parse(wrong.split('/').map(str::to_owned)),
                None
            );
        }
    }
}
