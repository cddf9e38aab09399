//! Streams the output of a conversion. Its holes are not read, because they would fill the page cache with zeros.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use glimpse_base::{concurrency::spawn_blocking, sparse};
use glimpse_store::buffer::BLOCK;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{JobFailure, decompress::Body, job_failure};

/// How often to look whether the writer has advanced.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How far a read stays behind the writer. `qemu-img` writes up to 2 MiB at a time.
const WRITER_DISTANCE_BYTES: u64 = 4 << 20;

/// The number of bytes that are read to see whether the writer has reached them.
const SAMPLE_BYTES: usize = 128 << 10;

/// Streams a complete file.
pub(super) fn read(file: Arc<File>) -> Body<'static> {
    let written = CancellationToken::new();
    written.cancel();
    read_behind_writer(file, written)
}

/// Streams a file that another process creates, and writes until `written` is cancelled. The result is right only if
/// that process writes from front to back, so the caller must verify it.
pub(super) fn follow(path: PathBuf, written: CancellationToken) -> Body<'static> {
    let opened = async move {
        loop {
            let is_complete = written.is_cancelled();
            match tokio::fs::File::open(&path).await {
                Ok(file) => {
                    let file = Arc::new(file.into_std().await);
                    return Ok::<_, JobFailure>(read_behind_writer(file, written));
                }
                Err(error) if is_complete => return Err(read_failure(error)),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    opened.try_flatten_stream().boxed()
}

fn read_behind_writer(file: Arc<File>, written: CancellationToken) -> Body<'static> {
    stream::try_unfold(0, move |offset: u64| {
        wait_for_piece(Arc::clone(&file), offset, written.clone()).map_ok(move |piece| {
            let end = offset + piece.len() as u64;
            (end > offset).then_some((piece, end))
        })
    })
    .boxed()
}

/// Returns the piece at `offset` once it is written. It is empty at the end of the file.
async fn wait_for_piece(
    file: Arc<File>,
    offset: u64,
    written: CancellationToken,
) -> Result<Bytes, JobFailure> {
    loop {
        let is_complete = written.is_cancelled();
        let file = Arc::clone(&file);
        let attempt = spawn_blocking(move || {
            let is_ready = is_complete || has_writer_reached(&file, offset + WRITER_DISTANCE_BYTES);
            is_ready.then(|| read_at(&file, offset, BLOCK))
        });
        if let Some(piece) = attempt.await.map_err(job_failure)? {
            return piece.map_err(read_failure);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn has_writer_reached(file: &File, offset: u64) -> bool {
    // Some file systems report holes as data, so look at the bytes too.
    sparse::next_data(file, offset).is_some_and(|found| {
        read_at(file, found, SAMPLE_BYTES).is_ok_and(|sample| !sparse::is_zero(&sample))
    })
}

fn read_at(file: &File, offset: u64, max_bytes: usize) -> io::Result<Bytes> {
    let length = file
        .metadata()?
        .len()
        .saturating_sub(offset)
        .min(max_bytes as u64);
    if sparse::next_data(file, offset).is_none_or(|found| found >= offset + length) {
        return Ok(sparse::zeros(length as usize));
    }
    let mut piece = vec![0; length as usize];
    file.read_exact_at(&mut piece, offset)?;
    Ok(piece.into())
}

fn read_failure(error: io::Error) -> JobFailure {
    job_failure(format!("cannot read the converted data: {}", error.kind()))
}
