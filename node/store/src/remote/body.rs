//! The body of a request to an object store. It can be sent more than once, and before all of its data has arrived.

use bytes::Bytes;
use futures_util::{Stream, stream};
use md5::{Digest as _, Md5};
use tokio::sync::watch::{self, error::RecvError};

/// A body of known length, whose blocks may still be added.
#[derive(Clone)]
pub(crate) struct RequestBody {
    length: u64,
    blocks: watch::Receiver<Vec<Bytes>>,
}

impl RequestBody {
    /// Creates a body from all of its blocks.
    pub(crate) fn complete(blocks: Vec<Bytes>) -> Self {
        let length = blocks.iter().map(|block| block.len() as u64).sum();
        Self::growing(length, &watch::Sender::new(blocks))
    }

    /// Creates a body from the blocks that `blocks` has now or gets later, which add up to `length` bytes.
    pub(crate) fn growing(length: u64, blocks: &watch::Sender<Vec<Bytes>>) -> Self {
        let blocks = blocks.subscribe();
        Self { length, blocks }
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Streams the blocks from the first one on. Fails if their sender is dropped before the body is complete.
    pub(crate) fn stream(&self) -> impl Stream<Item = Result<Bytes, RecvError>> + use<> {
        let start = (self.blocks.clone(), 0, self.length);
        stream::try_unfold(start, |(mut blocks, index, left)| async move {
            if left == 0 {
                return Ok(None);
            }
            let block = blocks.wait_for(|blocks| blocks.len() > index).await?[index].clone();
            let left = left.saturating_sub(block.len() as u64);
            Ok(Some((block, (blocks, index + 1, left))))
        })
    }
}

/// Computes the MD5 of consecutive blocks. This blocks the thread.
pub(crate) fn md5_hex(blocks: &[Bytes]) -> String {
    hex::encode(blocks.iter().fold(Md5::new(), Md5::chain_update).finalize())
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};

    use super::*;

    #[tokio::test]
    async fn blocks_are_sent_as_they_arrive_and_can_be_sent_again() {
        let blocks = watch::Sender::new(vec![Bytes::from("ab")]);
        let body = RequestBody::growing(3, &blocks);
        let mut stream = body.stream().boxed();
        assert_eq!(stream.try_next().await.unwrap().unwrap(), "ab");
        assert!(stream.next().now_or_never().is_none());

        blocks.send_modify(|blocks| blocks.push("c".into()));
        drop(blocks);
        assert_eq!(stream.try_collect::<Vec<_>>().await.unwrap(), ["c"]);
        let again = body.stream().try_collect::<Vec<_>>().await;
        assert_eq!(again.unwrap(), ["ab", "c"]);
    }

    #[tokio::test]
    async fn abandoned_body_ends_with_an_error() {
        let body = RequestBody::growing(3, &watch::Sender::new(vec!["ab".into()]));
        assert!(body.stream().try_collect::<Vec<_>>().await.is_err());
    }
}
