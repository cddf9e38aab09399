//! Fetches the chunks of a lazy image that no guest has asked for, and verifies the complete file.

use std::{sync::Arc, time::Duration};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, FuturesUnordered},
};
use glimpse_mount::chunk_map::ChunkState;
use tokio::time::{Instant, sleep, sleep_until};

use super::{DISK_RETRY_INTERVAL, Filler};
use crate::{
    data::DownloadVerifier,
    error::EdgeError,
    nova::{blocking, lazy::error::LazyError},
    upstream::Priority,
};

/// How often the background fetch checks whether it may fetch more chunks at once.
const PACING_INTERVAL: Duration = Duration::from_millis(100);

impl Filler {
    /// Fetches the boot set and then all other chunks, and returns when the file is verified and synced. A guest needs
    /// the image, so `edge.link.prefetch_window` does not apply. After a denial it keeps trying, because access may be
    /// granted again.
    pub(in crate::nova::lazy) async fn complete(self: &Arc<Self>) -> Result<(), LazyError> {
        // After a restart of the edge, the first boot is over.
        let rest_is_due = match self.is_resumed {
            true => Instant::now(),
            false => Instant::now() + self.nova.config.completion_delay,
        };
        // The attempt below runs into the same failure, and handles it.
        drop(self.fill_boot_set().await);
        loop {
            match self.fill_rest(rest_is_due).await {
                Err(LazyError::Denied(cause)) => {
                    if self.denial.lock().replace(cause.to_string()).is_none() {
                        tracing::warn!(image.id = %self.name.id, %cause, "cannot fetch the rest of a lazy image");
                    }
                    sleep(self.nova.config.poll_interval).await;
                    continue;
                }
                filled => filled?,
            }
            *self.denial.lock() = None;
            if self.verify().await? && self.sync().await {
                return Ok(());
            }
            sleep(DISK_RETRY_INTERVAL).await;
        }
    }

    async fn fill_boot_set(self: &Arc<Self>) -> Result<(), LazyError> {
        let reader = self.reader(&self.login.caller(), Priority::Interactive);
        let indexes = stream::iter(reader.boot_set().await).map(Ok);
        let max_parallel = self.nova.plane.config.edge.link.max_parallel;
        indexes
            .try_for_each_concurrent(max_parallel, |index| {
                self.fill(index, Priority::Interactive)
            })
            .await
    }

    /// Fills the missing chunks. It asks the upstream for none before `due`.
    async fn fill_rest(self: &Arc<Self>, due: Instant) -> Result<(), LazyError> {
        // The chunks on this host come first. They need no link, and may be all that is left of a deleted image.
        for index in self.backing.missing() {
            if !self.recover(index).await && self.is_cached(index) {
                self.fill(index, Priority::Prefetch).await?;
            }
        }
        if !self.backing.missing().is_empty() {
            sleep_until(due).await;
        }
        let (mut rest, mut running) = (self.backing.missing().into_iter(), FuturesUnordered::new());
        while rest.len() + running.len() > 0 {
            let limit = self
                .pacer
                .background_limit()
                .min(self.nova.plane.config.edge.link.max_parallel);
            for index in rest.by_ref().take(limit.saturating_sub(running.len())) {
                running.push(self.fill(index, Priority::Prefetch));
            }
            tokio::select! {
                Some(filled) = running.next() => filled?,
                () = sleep(PACING_INTERVAL) => {}
            }
        }
        Ok(())
    }

    /// Checks the complete file against the chunks' digests, or against the image's hash if the digests are not
    /// verified. Returns false if the file must be filled and checked again.
    async fn verify(self: &Arc<Self>) -> Result<bool, LazyError> {
        if self.image.verified_by().is_none() {
            return match self.verify_hash().await {
                Err(cause @ EdgeError::Mismatch(_)) => {
                    Err(self.fail(LazyError::BadData(cause.to_string())).await)
                }
                verified => Ok(verified.is_ok()),
            };
        }
        let mut is_intact = true;
        for index in 0..self.image.chunk_count() {
            if !self
                .on_disk(move |filler| filler.backing.matches_digest(&filler.image, index))
                .await
            {
                tracing::error!(image.id = %self.name.id, chunk = index, "a lazy image's file has a corrupt chunk");
                self.on_disk(move |filler| filler.backing.set(index, ChunkState::Missing))
                    .await;
                is_intact = false;
            }
        }
        Ok(is_intact)
    }

    /// Hashes the file, and not the cache, which may be too small to hold the image.
    async fn verify_hash(self: &Arc<Self>) -> Result<(), EdgeError> {
        let reader = self.reader(&self.login.caller(), Priority::Prefetch);
        let verifier = DownloadVerifier::inline(&reader)?;
        for index in 0..self.image.chunk_count() {
            let chunk = self.on_disk(move |filler| filler.backing.read(index)).await;
            verifier.update(&chunk).await?;
        }
        verifier.finish(&reader).await
    }

    async fn sync(self: &Arc<Self>) -> bool {
        let filler = Arc::clone(self);
        let synced = blocking(move || filler.backing.sync()).await;
        if let Err(cause) = &synced {
            tracing::warn!(image.id = %self.name.id, %cause, "cannot sync a lazy image; retrying");
        }
        synced.is_ok()
    }
}
