//! Handles `POST /v2/images/{id}/glimpse/v1/prefetch[?only=bootset][&rate=BYTES]`. It fetches an image, or only its
//! boot set, at the lowest priority, and reports progress as JSON lines. The prefetch is cancelled when the client
//! disconnects.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::stream;
use glimpse_http::error::HttpError;
use glimpse_protocol::reports::edge::PrefetchProgress;
use http::{header, request::Parts};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    authorization::Authorizer,
    clock,
    data::{ChunkStream, Reader},
    error::EdgeError,
};

/// Interval between progress lines, and between checks of whether `edge.link.prefetch_window` allows prefetching yet.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Starts a prefetch and returns a response that streams its progress.
pub(crate) async fn serve_prefetch(
    reader: Reader,
    is_admin: bool,
    authorizer: &Arc<Authorizer>,
    head: &Parts,
) -> Result<Response, EdgeError> {
    let mut only_set = false;
    let mut rate = 0;
    let query = head.uri.query().unwrap_or_default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match (pair, pair.strip_prefix("rate=").map(str::parse)) {
            ("only=bootset", _) => only_set = true,
            (_, Some(Ok(bytes))) => rate = bytes,
            _ => {
                let error = HttpError::bad_request(
                    "A prefetch accepts only the parameters only=bootset and rate=BYTES.",
                );
                return Ok(error.render(head.headers.get(header::ACCEPT)));
            }
        }
    }

    let slot = reader.acquire_download_slot(authorizer).await?;
    reader.request_continuation_token().await?;
    reader.image.touch();
    let indexes = if only_set {
        reader.fetch_learned_boot_chunks(is_admin).await
    } else {
        (0..reader.image.chunk_count()).collect()
    };
    let total: u64 = indexes
        .iter()
        .map(|index| u64::from(reader.image.chunk_len(*index)))
        .sum();

    let done = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&done);
    let work = AbortOnDropHandle::new(glimpse_base::concurrency::spawn(
        glimpse_base::trace::propagate(async move {
            let _slot = slot;
            prefetch_chunks(&reader, &indexes, rate, &counted).await?;
            if reader.count_cached_chunks(indexes.iter().copied()) < indexes.len() {
                return Err(EdgeError::Uncacheable("not all of it fits into cache.size"));
            }
            if !only_set {
                reader.plane.boots.invalidate_pins();
                return reader.start_or_join_verification().await;
            }
            if indexes.is_empty() || reader.pin_boot_set().await {
                Ok(())
            } else {
                Err(EdgeError::Uncacheable(
                    "its boot set does not fit into cache.pinned_size",
                ))
            }
        }),
    ));

    let lines = stream::unfold(Some(work), move |work| {
        let done = Arc::clone(&done);
        async move {
            let mut work = work?;
            let ended = timeout(PROGRESS_INTERVAL, &mut work).await.ok();
            let mut line = PrefetchProgress {
                done: done.load(Ordering::Relaxed),
                total,
                end: None,
                error: None,
            };
            let work = ended.is_none().then_some(work);
            match ended.map(|ended| ended.unwrap_or(Err(EdgeError::Busy))) {
                Some(Ok(())) => line.end = Some("ok".to_owned()),
                Some(Err(failure)) => line.error = Some(failure.to_string()),
                None => {}
            }
            Some((Ok::<_, !>(format!("{}\n", json!(line))), work))
        }
    });

    let headers = [(header::CONTENT_TYPE, "application/jsonl")];
    Ok((headers, Body::from_stream(lines)).into_response())
}

/// Fetches the chunks at `indexes`, at no more than `rate` bytes per second. A `rate` of 0 means as fast as the link
/// allows.
async fn prefetch_chunks(
    reader: &Reader,
    indexes: &[u32],
    rate: u64,
    done: &AtomicU64,
) -> Result<(), EdgeError> {
    let config = &reader.plane.config;
    // Disable read-ahead under a rate limit, because it would exceed the rate.
    let batch_size = if rate > 0 { 1 } else { usize::MAX };
    let mut next_allowed = Instant::now();
    for batch in indexes.chunks(batch_size) {
        let mut chunks = ChunkStream::new(reader.clone(), batch.to_vec());
        for _ in batch {
            while !config.edge.link.prefetch_window.is_open(clock::now()) {
                sleep(PROGRESS_INTERVAL).await;
            }
            sleep_until(next_allowed).await;
            let began = Instant::now();
            let Some(chunk) = chunks.next().await? else {
                break;
            };
            done.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
            if rate > 0 && !chunk.was_cached {
                next_allowed =
                    began + Duration::from_secs_f64(chunk.bytes.len() as f64 / rate as f64);
            }
        }
    }
    Ok(())
}
