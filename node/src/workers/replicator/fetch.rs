//! An image is put together chunk by chunk, each from whichever copy or cache has it right. So copies that have all
//! rotted, in different places, still make a sound one.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesOrdered};
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkRef, Manifest};
use glimpse_registry::image::Location;
use glimpse_store::{Store, Write};

use super::act::{Act, Failure};
use crate::workers::{breaks, look::Chunks};

/// Chunks that are on their way at once.
const FETCHED_AT_ONCE: usize = 4;

/// A copy, and how it is read.
type Source = (Location, Arc<dyn Store>);

/// Where the chunks come from.
struct Sources<'a> {
    act: &'a Act,
    manifest: Manifest,
    copies: Vec<Source>,
    /// The one that gave the last chunk: it is asked first.
    last: AtomicUsize,
}

impl Act {
    /// The image's copies that can be asked, the likeliest and nearest first.
    pub(super) fn sources(&self) -> Vec<Source> {
        let (roster, mut sources) = (&self.roster, Vec::new());
        for copy in self
            .image
            .copies()
            .chain(self.remains.clone())
            .map(|copy| self.aimed(copy))
        {
            let is_away =
                copy.is_exact() && !copy.holder().is_some_and(|node| roster.is_present(node));
            if let Some(named) = self.holdings.stores.get(&copy.store)
                && !is_away
                && named.health.check().is_ok()
            {
                let store = named.of(&copy);
                sources.push((copy, store));
            }
        }
        sources.sort_by_key(|(copy, _)| (copy.defect().is_some(), !roster.is_me(copy.holder())));
        sources
    }

    async fn without_spool(&self) -> Result<Sources<'_>, Failure> {
        let manifest = self.holdings.machine.manifest(&self.image).await;
        Ok(Sources {
            act: self,
            manifest: manifest.map_err(Failure::Manifest)?,
            copies: self.sources(),
            last: AtomicUsize::new(0),
        })
    }

    /// Makes sure that each chunk can be had without the spool.
    pub(super) async fn prove_sources(&self) -> Result<(), Failure> {
        let sources = self.without_spool().await?;
        for index in 0..sources.manifest.chunk_count() {
            sources.chunk(index).await?;
            self.tally
                .spend(sources.manifest.chunk_len(index).into())
                .await;
        }
        Ok(())
    }

    /// Puts the image into a store under its key, and says where.
    pub(super) async fn fetch_into(&self, store: &dyn Store) -> Result<String, Failure> {
        let mut sources = self.without_spool().await?;
        if let Ok(Some((spool, copies))) = self.holdings.spooled(self.image.id).await {
            let copies = copies.into_iter().map(|copy| (copy, Arc::clone(&spool)));
            sources.copies.extend(copies);
        }
        let (key, size) = (self.image.id.to_string(), sources.manifest.length());
        let mut writer = store.put(&key, Some(size)).await?;
        match sources.write_to(writer.as_mut()).await {
            Ok(()) => Ok(writer.finish().await?.url),
            Err(failure) => {
                // What is left is discarded before the next attempt.
                drop(writer.abort().await);
                Err(failure)
            }
        }
    }
}

impl Sources<'_> {
    async fn write_to(&self, writer: &mut dyn Write) -> Result<(), Failure> {
        let mut left = 0..self.manifest.chunk_count();
        while !left.is_empty() {
            let slice = breaks::slice(self.act.holdings.config.replicator.slice);
            let slice = usize::try_from(slice.div_ceil(CHUNK_SIZE.into())).unwrap_or(usize::MAX);
            // No read is under way between two slices, where the errand may rest for long.
            let (mut asked, mut bytes) = (left.by_ref().take(slice), 0);
            let mut coming = FuturesOrdered::new();
            loop {
                while coming.len() < FETCHED_AT_ONCE
                    && let Some(index) = asked.next()
                {
                    coming.push_back(self.chunk(index));
                }
                let Some(chunk) = coming.next().await else {
                    break;
                };
                for piece in chunk? {
                    bytes += piece.len() as u64;
                    writer.write(piece).await?;
                }
            }
            self.act.tally.spend(bytes).await;
        }
        Ok(())
    }

    async fn chunk(&self, index: u32) -> Result<Vec<Bytes>, Failure> {
        let (wanted, length) = (self.manifest.chunk(index), self.manifest.chunk_len(index));
        let ChunkRef::Data(name) = wanted else {
            return Ok(vec![Cache::zeros(length as usize)]);
        };
        let (offset, holdings) = (u64::from(index) * u64::from(CHUNK_SIZE), &self.act.holdings);
        let (first, count) = (self.last.load(Relaxed), self.copies.len());
        for (at, (copy, store)) in self
            .copies
            .iter()
            .enumerate()
            .cycle()
            .skip(first)
            .take(count)
        {
            let _turn = holdings.turn_at(copy).await;
            if let Ok(pieces) = store
                .get(&copy.url, offset..offset + u64::from(length))
                .await
                && let Ok((chunk, _)) = Chunks::of(pieces).next().await
                && self.is(wanted, &chunk).await?
            {
                self.last.store(at, Relaxed);
                return Ok(chunk);
            }
        }
        let present = self.act.roster.members.iter().filter(|one| !one.is_absent);
        let nodes: Vec<u64> = present.map(|one| one.raft_id).collect();
        match holdings.machine.cached(name, length, &nodes).await {
            Some(chunk) if self.is(wanted, &chunk).await? => Ok(chunk),
            Some(_) | None => Err(Failure::NoSource(offset)),
        }
    }

    async fn is(&self, wanted: ChunkRef, chunk: &[Bytes]) -> Result<bool, Failure> {
        let machine = &self.act.holdings.machine;
        let has_bytes = chunk.iter().any(|piece| !piece.is_empty());
        Ok(has_bytes && machine.name(chunk.to_vec()).await? == wanted)
    }
}
