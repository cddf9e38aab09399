//! The body of a download that turns a qcow2 image into its raw disk.
//!
//! A download makes one piece when its client is ready for it. The pieces that it makes ahead of that come out of one
//! budget for the whole node, so slow clients cannot fill its memory.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, LazyLock},
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_base::{
    concurrency::{fair_share::ProjectSemaphores, spawn},
    sparse::zeros,
};
use glimpse_cache::{chunk_index, chunk_offset};
use glimpse_data::{
    download::reported::report_when_dropped, plane::DataPlane, stores::read_limiter::Reader,
};
use glimpse_http::{qcow2, slots::Slot};
use glimpse_model::image::Image;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use crate::raw_view::{
    RawError,
    disk::{MAX_PARALLEL_CHUNKS, RawDisk},
};

/// The number of pieces, each of up to one chunk, that the node may make ahead. One project may have half of them.
const MAX_PIECES_AHEAD: usize = 64;

static READ_AHEAD: Semaphore = Semaphore::const_new(MAX_PIECES_AHEAD);
static PROJECT_SHARES: LazyLock<ProjectSemaphores> =
    LazyLock::new(|| ProjectSemaphores::new(MAX_PIECES_AHEAD / 2));

/// Allows making one piece ahead.
struct Permit {
    _of_project: Option<OwnedSemaphorePermit>,
    _of_node: SemaphorePermit<'static>,
}

impl Permit {
    fn try_take(share: Option<&Arc<Semaphore>>) -> Option<Self> {
        let of_project = share.map(|share| Arc::clone(share).try_acquire_owned());
        Some(Self {
            _of_project: of_project.transpose().ok()?,
            _of_node: READ_AHEAD.try_acquire().ok()?,
        })
    }
}

/// Streams a range of an eligible image's disk, and holds the download permit until the end. Waits for the first bytes,
/// so that an immediate failure can still be reported with an HTTP status.
pub async fn raw_disk_body(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    context: &Context,
    range: Range<u64>,
    slot: Slot,
) -> Result<Body, RawError> {
    let project = context.project_id.as_deref();
    let client = Reader::for_project(project);
    let has_shares = plane.config.auth.enables_per_project_resource_limits();
    let requested = range.end - range.start;
    let mut pieces = Pieces {
        disk: RawDisk::open(plane, image, client).await?,
        share: has_shares.then(|| PROJECT_SHARES.for_project(project)),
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
    _permit: Option<Permit>,
}

/// The rest of a download.
struct Pieces {
    disk: RawDisk,
    /// The project's share of the pieces that are made ahead, if projects have shares.
    share: Option<Arc<Semaphore>>,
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
            } else if let Some(permit) = Permit::try_take(self.share.as_ref()) {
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
    permit: Option<Permit>,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_project_leaves_half_of_the_read_ahead_to_others() {
        let take_all = |project| {
            let share = PROJECT_SHARES.for_project(Some(project));
            Vec::from_iter(std::iter::from_fn(|| Permit::try_take(Some(&share))))
        };
        let (first, second) = (take_all("first"), take_all("second"));
        assert_eq!((first.len(), second.len()), (32, 32));
        assert!(take_all("third").is_empty());

        drop(first);
        assert_eq!(take_all("third").len(), 32);
    }
}
