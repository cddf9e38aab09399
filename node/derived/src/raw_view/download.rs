//! The body of a download that turns a qcow2 image into its raw disk.
//!
//! A download makes one piece when its client is ready for it. The pieces that it makes ahead of that come out of one
//! budget for the whole node, so slow clients cannot fill its memory.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_base::{concurrency::spawn, sparse::zeros};
use glimpse_cache::{chunk_index, chunk_offset};
use glimpse_data::{
    download::reported::report_when_dropped, plane::DataPlane, stores::read_limiter::Reader,
};
use glimpse_http::{qcow2, slots::Slot};
use glimpse_model::image::Image;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use crate::raw_view::{
    RawError,
    disk::{MAX_PARALLEL_CHUNKS, RawDisk},
};

/// Has a permit for each piece of up to one chunk that may be made ahead.
static READ_AHEAD: Semaphore = Semaphore::const_new(64);

/// Streams a range of an eligible image's disk, and holds the download permit until the end. Waits for the first bytes,
/// so that an immediate failure can still be reported with an HTTP status.
pub async fn raw_disk_body(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    context: &Context,
    range: Range<u64>,
    slot: Slot,
) -> Result<Body, RawError> {
    let client = Reader::for_project(context.project_id.as_deref());
    let requested = range.end - range.start;
    let mut pieces = Pieces {
        disk: RawDisk::open(plane, image, client).await?,
        left: range,
        running: VecDeque::new(),
    };
    let first = read_piece(pieces.disk.clone(), pieces.take_range(), None).await?;

    let id = image.id;
    let all = stream::iter([Ok(first.bytes)]).chain(stream::try_unfold(pieces, Pieces::next));
    let body = Body::from_stream(all.map(move |piece| {
        let _held = &slot;
        piece.inspect_err(|error| {
            tracing::warn!(image.id = %id, %error, "cannot read an image as a raw disk");
        })
    }));
    Ok(report_when_dropped(plane, image, context, requested, body))
}

/// The bytes of the download that are in one chunk of the disk.
struct Piece {
    bytes: Bytes,
    _permit: Option<SemaphorePermit<'static>>,
}

/// The rest of a download.
struct Pieces {
    disk: RawDisk,
    /// The bytes for which no task has been started.
    left: Range<u64>,
    /// A task keeps working while the client is busy. It also finishes a table for which other downloads may wait.
    running: VecDeque<AbortOnDropHandle<Result<Piece, RawError>>>,
}

impl Pieces {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, RawError> {
        while !self.left.is_empty() && self.running.len() < MAX_PARALLEL_CHUNKS {
            let permit = if self.running.is_empty() {
                None
            } else if let Ok(permit) = READ_AHEAD.try_acquire() {
                Some(permit)
            } else {
                break;
            };
            let task = spawn(read_piece(self.disk.clone(), self.take_range(), permit));
            self.running.push_back(AbortOnDropHandle::new(task));
        }

        let Some(task) = self.running.pop_front() else {
            return Ok(None);
        };
        let piece = task.await.map_err(RawError::unavailable)??;
        Ok(Some((piece.bytes, self)))
    }

    /// Takes the range of the next piece from what is left.
    fn take_range(&mut self) -> Range<u64> {
        let start = self.left.start;
        self.left.start = chunk_offset(chunk_index(start) + 1).min(self.left.end);
        start..self.left.start
    }
}

async fn read_piece(
    disk: RawDisk,
    range: Range<u64>,
    permit: Option<SemaphorePermit<'static>>,
) -> Result<Piece, RawError> {
    let extent = disk.tables.extent(range, &disk.file).await?;
    if extent.clusters().is_empty() {
        // Zeros take no memory.
        return Ok(Piece {
            bytes: zeros(extent.range_in_chunk().len()),
            _permit: None,
        });
    }
    Ok(Piece {
        bytes: qcow2::read_extent(extent, &disk.file).await?,
        _permit: permit,
    })
}
