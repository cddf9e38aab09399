//! Fetches the chunks of a lazy image that no guest has asked for, and verifies the complete file.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{FuturesOrdered, FuturesUnordered},
};
use glimpse_edge::{
    data::{ImageFile, ImageHasher},
    error::EdgeError,
    upstream::Priority,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{DISK_RETRY_INTERVAL, Filler};
use crate::cache::lazy::{error::LazyError, pacing::Pace};

/// How often the background fetch checks whether it may fetch more chunks at once.
const PACING_INTERVAL: Duration = Duration::from_millis(100);

/// Unless `edge.nova.completion_delay` is set, the rest of an image follows after this delay, or at once on a fast link.
const DEFAULT_DELAY: Duration = Duration::from_secs(15);

impl Filler {
    /// Fetches the boot set and then all other chunks, and returns when the file is verified and synced. A guest needs
    /// the image, so `edge.link.prefetch_window` does not apply. After a denial it keeps trying, because access may be
    /// granted again.
    pub(in crate::cache::lazy) async fn fill_and_verify(self: &Arc<Self>) -> Result<(), LazyError> {
        let served = self.serve_backing_file().await;

        // A guest's first reads are about to come, and must not find a fast link busy.
        if self.nova.config.completion_delay.is_none() {
            drop(self.pacer.begin_urgent_fetch());
        }

        // After a restart of the edge, the first boot is over.
        let mut rest_is_due = Instant::now();
        if !self.is_resumed {
            rest_is_due += self.nova.config.completion_delay.unwrap_or(DEFAULT_DELAY);
        }

        // A node may need seconds to derive a boot set, in which a fast link delivers much of the image.
        let has_boot_set = CancellationToken::new();
        let boot_set = async {
            self.fill_boot_set().boxed().await;
            has_boot_set.cancel();
            self.refresh_boot_set().boxed().await;
            std::future::pending::<Infallible>().await
        };
        let rest = async {
            tokio::select! {
                () = has_boot_set.cancelled() => {}
                () = self.wait_for_fast_link() => {}
            }
            self.complete(rest_is_due).boxed().await
        };
        tokio::select! {
            completed = rest => completed?,
            never = boot_set => match never {},
        }

        if served.is_some() {
            let serve = |filler: &Self| {
                let path = filler.nova.layout.backing_file(filler.name);
                filler.nova.serve_complete_file(&filler.image, path);
                Ok(())
            };
            self.retry_disk_io(serve).await;
        }
        Ok(())
    }

    /// Makes the backing file take the place of the chunk cache, until the result is dropped. A raw disk cannot do that
    /// for a qcow2 image, because other hosts and deltas need the source chunks.
    async fn serve_backing_file(self: &Arc<Self>) -> Option<Arc<ImageFile>> {
        if self.translation.is_some() {
            return None;
        }
        let add = |filler: &Self| {
            let backing = Arc::clone(&filler.backing);
            Ok(filler.nova.plane.files.add(&filler.image, backing))
        };
        let served = self.retry_disk_io(add).await?;
        self.served.get_or_init(|| Arc::downgrade(&served));
        Some(served)
    }

    async fn complete(self: &Arc<Self>, rest_is_due: Instant) -> Result<(), LazyError> {
        loop {
            match self.fill_rest(rest_is_due).await {
                Err(LazyError::Denied(cause)) => {
                    self.record_denial(cause).await;
                    sleep(self.nova.config.poll_interval).await;
                    continue;
                }
                filled => filled?,
            }
            *self.denial.lock() = None;
            if self.verify().await? && self.sync_rest().await && self.backing.missing_count() == 0 {
                return Ok(());
            }
            sleep(DISK_RETRY_INTERVAL).await;
        }
    }

    /// Fills the missing chunks. It asks the upstream for none before `due`, unless the delay is cancelled.
    async fn fill_rest(self: &Arc<Self>, due: Instant) -> Result<(), LazyError> {
        // Until this check is done, no further chunk can be recorded as synced.
        if self.image.verification_and_etag().is_some() {
            self.read_back().await?;
        }

        // The chunks on this host come first. They need no link, and may be all that is left of a deleted image.
        for index in self.backing.missing_chunks() {
            self.wait_for_pause_in_reads().await;
            if !self
                .reuse_chunk_already_on_disk(index, Priority::Prefetch)
                .await
                && self.has_cached_sources(index).await
            {
                self.fill_in_background(index).await?;
            }
        }
        if self.backing.missing_count() > 0 {
            tokio::select! {
                () = sleep_until(due) => {}
                () = self.wait_for_fast_link() => {}
                () = self.delay.cancelled() => {}
                () = self.nova.wait_for_left(true) => {}
            }
        }
        if self.translation.is_some()
            && self.image.verification_and_etag().is_none()
            && let Err(cause) = self.fill_and_hash_source().await
        {
            return Err(self.mark_failed_if_bad_data(cause).await);
        }
        let mut rest = self.backing.missing_chunks().into_iter();
        let mut running = FuturesUnordered::new();
        while rest.len() + running.len() > 0 {
            let limit = self.background_concurrency_limit(self.pace());
            for index in rest.by_ref().take(limit.saturating_sub(running.len())) {
                running.push(self.fill_in_background(index));
            }
            tokio::select! {
                Some(filled) = running.next() => filled?,
                () = sleep(PACING_INTERVAL) => {}
            }
        }
        self.check_holes().boxed().await
    }

    /// Holds back work that needs no link while guests need the CPU and the disk.
    async fn wait_for_pause_in_reads(&self) {
        while self.background_concurrency_limit(self.pace().and(Some(Pace::QUICK))) == 0 {
            sleep(PACING_INTERVAL).await;
            self.begin_fast_fill_if_link_allows();
        }
    }

    fn background_concurrency_limit(&self, pace: Option<Pace>) -> usize {
        let max_parallel = self.nova.plane.config.edge.link.max_parallel;
        let limit = pace.map_or(max_parallel, |pace| {
            self.pacer.background_concurrency_limit(pace)
        });

        // Without a hold, guests that keep reading must not put off the completion.
        let min_parallel = usize::from(self.remaining_hold_time().is_zero());
        limit.min(max_parallel).max(min_parallel)
    }

    /// Checks a qcow2 image without a manifest against its hash, which the raw disk cannot reproduce. Each raw chunk is
    /// filled when its last source chunk arrives, so that an image larger than the cache need not cross the link twice.
    /// If the edge is too busy to hash, the image stays unverified and `verify` asks for another attempt.
    async fn fill_and_hash_source(self: &Arc<Self>) -> Result<(), LazyError> {
        let reader = self.reader(Priority::Prefetch);
        let Ok(verifier) = ImageHasher::start(&reader) else {
            return Ok(());
        };
        let mut waiting = self.group_missing_by_last_source().await?;
        let mut rest = 0..self.image.chunk_count();
        let mut running = FuturesOrdered::new();
        while rest.len() + running.len() > 0 {
            let limit = self.background_concurrency_limit(self.pace());
            for source in rest.by_ref().take(limit.saturating_sub(running.len())) {
                let indexes = waiting.remove(&source).unwrap_or_default();
                running.push_back(self.fetch_source_and_fill(source, indexes));
            }
            let chunk: Bytes = tokio::select! {
                Some(fetched) = running.next() => fetched?,
                () = sleep(PACING_INTERVAL) => continue,
            };
            if verifier.update(&chunk).await.is_err() {
                return Ok(());
            }
        }
        match verifier.finish(&reader).await {
            Err(cause @ EdgeError::Mismatch(_)) => Err(LazyError::BadData(cause.to_string())),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Groups the missing chunks by the last source chunk that each needs.
    async fn group_missing_by_last_source(&self) -> Result<HashMap<u32, Vec<u32>>, LazyError> {
        let mut groups = HashMap::<u32, Vec<u32>>::new();
        for index in self.backing.missing_chunks() {
            let last = self
                .source_chunk_indexes(index)
                .await?
                .pop_last()
                .unwrap_or(0);
            groups.entry(last).or_default().push(index);
        }
        Ok(groups)
    }

    async fn fetch_source_and_fill(
        self: &Arc<Self>,
        source: u32,
        indexes: Vec<u32>,
    ) -> Result<Bytes, LazyError> {
        let chunk = self.fetch_source_chunk(source, Priority::Prefetch).await?;
        for index in indexes {
            self.fill_in_background(index).await?;
        }
        Ok(chunk)
    }

    /// Checks the complete file against the chunks' digests, or against the image's hash if the digests are not
    /// verified. Returns false if the file must be filled and checked again.
    async fn verify(self: &Arc<Self>) -> Result<bool, LazyError> {
        // A failed sync has taken chunks back.
        if self.backing.missing_count() > 0 {
            return Ok(false);
        }
        if self.image.verification_and_etag().is_none() {
            if self.translation.is_some() {
                return Ok(false);
            }
            return match self.verify_hash().await {
                Err(cause @ EdgeError::Mismatch(_)) => Err(self
                    .mark_failed_if_bad_data(LazyError::BadData(cause.to_string()))
                    .await),
                verified => Ok(verified.is_ok()),
            };
        }
        self.read_back().await?;
        Ok(self.backing.missing_count() == 0)
    }

    /// Checks the chunks that this run has not verified and no run has synced, and takes back those that are wrong.
    async fn read_back(self: &Arc<Self>) -> Result<(), LazyError> {
        if !self.needs_read_back.load(Ordering::Relaxed) {
            return Ok(());
        }
        let unsynced = |filler: &Self| filler.backing.unsynced_chunks(&filler.data_chunks);
        for index in self.retry_disk_io(unsynced).await {
            self.wait_for_pause_in_reads().await;
            if !self
                .matches_digest(index, Priority::Prefetch)
                .boxed()
                .await?
            {
                tracing::error!(image.id = %self.name.id, chunk = index, "a lazy image's file has a corrupt chunk");
                self.retry_disk_io(move |filler| filler.backing.take_back(index))
                    .await;
            }
        }
        self.needs_read_back.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Hashes the file, and not the cache, which may be too small to hold the image.
    async fn verify_hash(self: &Arc<Self>) -> Result<(), EdgeError> {
        let reader = self.reader(Priority::Prefetch);
        let verifier = ImageHasher::start(&reader)?;
        for index in 0..self.image.chunk_count() {
            let chunk = self
                .retry_disk_io(move |filler| filler.backing.read(index))
                .await;
            verifier.update(&chunk).await?;
        }
        verifier.finish(&reader).await
    }
}
