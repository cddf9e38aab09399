//! Chunks one after the other. From the first that is not at hand on, those behind it are fetched meanwhile.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::Reader;
use crate::edge::Failure;

/// See the module. What is fetched ahead ends with it.
pub(in crate::edge) struct Run {
    reader: Reader,
    rest: Box<dyn Iterator<Item = u32> + Send>,
    /// The next ones, and whether each was held before anything was done about it.
    line: VecDeque<(u32, bool)>,
    ahead: JoinSet<()>,
}

/// One chunk of a run.
pub(in crate::edge) struct Chunk {
    pub(in crate::edge) index: u32,
    pub(in crate::edge) bytes: Bytes,
    pub(in crate::edge) was_held: bool,
}

impl Run {
    pub(in crate::edge) fn new(
        reader: Reader,
        indexes: impl IntoIterator<Item = u32, IntoIter: Send + 'static>,
    ) -> Self {
        Self {
            reader,
            rest: Box::new(indexes.into_iter()),
            line: VecDeque::new(),
            ahead: JoinSet::new(),
        }
    }

    /// The next one; a link that fails is waited for.
    pub(in crate::edge) async fn next(&mut self) -> Result<Option<Chunk>, Failure> {
        self.next_within(self.reader.edge.config.edge.link.patience)
            .await
    }

    /// The same with so much patience.
    pub(in crate::edge) async fn next_within(
        &mut self,
        patience: Duration,
    ) -> Result<Option<Chunk>, Failure> {
        let (index, was_held) = match self.line.pop_front() {
            Some(next) => next,
            None => {
                let Some(index) = self.rest.next() else {
                    return Ok(None);
                };
                if let Some(bytes) = self.reader.at_hand(index) {
                    return Ok(Some(Chunk {
                        index,
                        bytes,
                        was_held: true,
                    }));
                }
                (index, self.reader.held(index..index + 1) == 1)
            }
        };
        let reader = self.reader.clone();
        // In this order, so that it is the first in the link's line.
        let (bytes, ()) =
            tokio::join!(biased; reader.chunk_within(index, patience), async { self.look_ahead() });
        Ok(Some(Chunk {
            index,
            bytes: bytes?,
            was_held,
        }))
    }

    fn look_ahead(&mut self) {
        while self.ahead.try_join_next().is_some() {}
        let config = &self.reader.edge.config;
        // What is fetched ahead must still be there when it is due.
        let depth = config
            .edge
            .link
            .max_parallel
            .min((config.cache.size >> 23) as usize);
        for index in self
            .rest
            .by_ref()
            .take(depth.saturating_sub(self.line.len()))
        {
            let is_at_hand = self.reader.at_hand(index).is_some();
            self.line
                .push_back((index, is_at_hand || self.reader.held(index..index + 1) == 1));
            if !is_at_hand {
                let reader = self.reader.clone();
                // The bytes are not kept: a slow client would pin them.
                self.ahead
                    .spawn(async move { drop(reader.try_chunk(index).await) });
            }
        }
    }
}
