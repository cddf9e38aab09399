//! Fetches an image into the temporary file of its seed, and checks it.
//!
//! With a manifest, each chunk is verified on its own, so chunks of zeros and those of an earlier attempt cost nothing.
//! Without one, all data must pass the image's hash.

use std::{collections::VecDeque, iter, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::concurrency::spawn;
use glimpse_edge::{
    clock,
    data::{ChunkFile as _, ImageFile, Reader},
    error::EdgeError,
    upstream::Priority,
};
use glimpse_protocol::{chunk_runs::ChunkRuns, hashes::Hashers};
use http::StatusCode;
use tokio_util::task::AbortOnDropHandle;

use super::{
    SeedError,
    file::{MAX_CHUNKS_AHEAD, SeedFile},
    refusal_error,
};
use crate::cache::{
    Nova, blocking,
    catalog::Offer,
    format::{self, FormatCheck, QCOW2, RAW},
    page_cache::Unsynced,
};

/// How often a paused seed checks whether `edge.link.prefetch_window` has opened.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct Download<'a> {
    nova: &'a Nova,
    offer: &'a Offer,
    file: &'a Arc<SeedFile>,
    /// The chunks that must be written or checked.
    wanted: ChunkRuns,
    /// The wanted chunks before this one are done.
    next: u32,
    /// `None` if the first chunk identifies the format.
    format_check: Option<FormatCheck>,
    /// `None` if the image has a manifest.
    hashers: Option<Hashers>,
    unsynced: Unsynced,
}

/// Writes the rest of the image to `file`, checks it and syncs it. With a `destination`, the chunk cache gets no copy.
pub(super) async fn download_and_verify(
    nova: &Nova,
    offer: &Offer,
    mut reader: Reader,
    file: &Arc<SeedFile>,
    destination: Option<&Arc<ImageFile>>,
) -> Result<(), SeedError> {
    let image = Arc::clone(&reader.image);
    let (algorithm, expected) = image
        .attributes
        .strongest_checksum()
        .ok_or(EdgeError::Uncacheable("it has no hash"))?;
    let hashers = if image.has_verified_chunks() {
        None
    } else {
        Some(Hashers::start(None, Some(algorithm)).or(Err(EdgeError::Busy))?)
    };

    let needs_all = hashers.is_some() || ![RAW, QCOW2].contains(&offer.disk_format.as_str());
    let wanted = if needs_all {
        ChunkRuns::from_iter(iter::once(0..image.chunk_count()))
    } else {
        let data_chunks = image.data_chunks();
        let runs = data_chunks.runs().iter();
        let rest = runs.map(|run| run.start.max(file.kept)..run.end);
        ChunkRuns::from_iter(iter::once(0..1).chain(rest))
    };
    let rules = &nova.plane.config.image_format;
    let mut download = Download {
        nova,
        offer,
        file,
        wanted,
        next: 0,
        format_check: needs_all.then(|| FormatCheck::new(rules, &offer.disk_format)),
        hashers,
        unsynced: Unsynced::default(),
    };

    reader.destination = destination.cloned();
    let mut resumed_at = None;
    loop {
        match download.continue_with(&reader).await {
            Ok(()) => break,
            // The token has expired. Continue with a new one, unless that has just failed too.
            Err(SeedError::Fetch(EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED)))
                if resumed_at != Some(download.next) =>
            {
                resumed_at = Some(download.next);
                reader.caller = nova
                    .open_reader(offer.name, Priority::Prefetch)
                    .await?
                    .caller;
            }
            Err(SeedError::Fetch(cause @ EdgeError::Mismatch(_))) => {
                return Err(refusal_error(cause));
            }
            Err(failure) => return Err(failure),
        }
    }

    if let Some(hashers) = download.hashers {
        let digests = hashers.finish().await.or(Err(EdgeError::Busy))?;
        if !hex::encode(digests.signed).eq_ignore_ascii_case(expected) {
            // The edge's own verification evicts the chunks, so that no other client gets them.
            drop(reader.start_or_join_verification().await);
            return Err(refusal_error(EdgeError::Mismatch(Duration::ZERO)));
        }
    }
    if let Some(check) = download.format_check {
        check.finish().map_err(refusal_error)?;
    }
    let (file, unsynced) = (Arc::clone(file), download.unsynced.take());
    Ok(blocking(move || file.finish(unsynced)).await?)
}

impl Download<'_> {
    /// Gets the remaining chunks, several at a time, and checks them in order.
    async fn continue_with(&mut self, reader: &Reader) -> Result<(), SeedError> {
        let nova = self.nova;
        let (wanted, first) = (self.wanted.clone(), self.next);
        let mut rest = wanted.chunks().filter(move |index| *index >= first);
        let mut running = VecDeque::new();
        loop {
            while !nova
                .plane
                .config
                .edge
                .link
                .prefetch_window
                .is_open(clock::now())
            {
                tokio::time::sleep(WINDOW_CHECK_INTERVAL).await;
            }
            // These are tasks, so that none keeps a permit of the link while this loop waits.
            let parallel = nova
                .plane
                .config
                .edge
                .link
                .max_parallel
                .clamp(1, MAX_CHUNKS_AHEAD);
            while running.len() < parallel
                && let Some(index) = rest.next()
            {
                let task = spawn(get_chunk(reader.clone(), Arc::clone(self.file), index));
                running.push_back((index, AbortOnDropHandle::new(task)));
            }

            let Some((index, task)) = running.pop_front() else {
                return Ok(());
            };
            let chunk = task.await.or(Err(EdgeError::Busy))??;
            self.check(index, &chunk).await?;
            if index >= self.file.kept && !reader.image.is_zero_chunk(index) {
                let file = Arc::clone(self.file);
                let write_back = move |chunks| file.write_back(chunks);
                self.unsynced.add(index, write_back).await?;
            }
            self.next = index + 1;
        }
    }

    async fn check(&mut self, index: u32, chunk: &Bytes) -> Result<(), SeedError> {
        if let Some(check) = &mut self.format_check {
            check.update(chunk).map_err(refusal_error)?;
        } else if index == 0 {
            let rules = &self.nova.plane.config.image_format;
            format::check_first_chunk_format(rules, &self.offer.disk_format, chunk)
                .map_err(refusal_error)?;
        }
        if let Some(hashers) = &self.hashers {
            hashers.update(chunk).await.or(Err(EdgeError::Busy))?;
        }
        Ok(())
    }
}

/// Returns a chunk once the file has it.
async fn get_chunk(reader: Reader, file: Arc<SeedFile>, index: u32) -> Result<Bytes, SeedError> {
    if index < file.kept {
        return Ok(blocking(move || file.read(index)).await?);
    }
    let retry_timeout = reader.plane.config.edge.link.retry_timeout;
    let chunk = reader.read_chunk_with_retries(index, retry_timeout).await?;
    if !reader.image.is_zero_chunk(index) && !file.has_chunk(index) {
        let bytes = chunk.clone();
        blocking(move || file.write(index, &bytes)).await?;
    }
    Ok(chunk)
}
