//! Reads the data of an image to its end, without requesting the long runs of zeros that its manifest shows. The caller
//! still gets every byte, and so can verify the image's hashes.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use glimpse_base::sparse::{BLOCK, zeros};
use glimpse_cache::{CHUNK_SIZE, ChunkRef, Manifest};

use crate::{
    Record,
    replicate::{DataStream, Source},
    transfer::TransferError,
};

/// Shorter runs of zeros are transferred, because leaving one out costs another request.
const MIN_GAP_BYTES: u64 = 4 << 20;

/// The data of one image, from some offset on.
pub struct SparseReader<'a> {
    source: &'a dyn Source,
    image: &'a Record,
    /// The offset of the next piece.
    offset: u64,
    /// The runs of zeros that are not requested, in order.
    gaps: VecDeque<Range<u64>>,
    /// The response that is being read, and the offset at which it was asked to end.
    response: Option<(DataStream, Option<u64>)>,
}

impl<'a> SparseReader<'a> {
    /// Prepares to read from the offset `start`. A source without a manifest, such as Glance, sends all bytes.
    pub async fn open(source: &'a dyn Source, image: &'a Record, start: u64) -> Self {
        let mut gaps = VecDeque::new();
        if image
            .size()
            .is_some_and(|size| size > start.saturating_add(MIN_GAP_BYTES))
            && let Some(manifest) = source.manifest_for_skipping(image).await
            && image.size() == Some(manifest.length())
        {
            gaps = find_gaps(&manifest);
        }
        Self {
            source,
            image,
            offset: start,
            gaps,
            response: None,
        }
    }

    /// Returns true if the latest piece came from the source, and not from a run of zeros that was left out.
    pub(crate) fn is_transferring(&self) -> bool {
        self.response.is_some()
    }

    /// Returns the next piece, or `None` once the source has ended the data. The caller must check the length.
    pub async fn next_piece(&mut self) -> Result<Option<Bytes>, TransferError> {
        loop {
            if let Some((body, end)) = &mut self.response {
                if let Some(piece) = body.try_next().await? {
                    self.offset += piece.len() as u64;
                    return Ok(Some(piece));
                }
                if end.is_none_or(|end| self.offset < end) {
                    return Ok(None);
                }
                self.response = None;
            }

            let offset = self.offset;
            while self.gaps.front().is_some_and(|gap| gap.end <= offset) {
                self.gaps.pop_front();
            }
            let gap = self.gaps.front();
            if let Some(gap) = gap.filter(|gap| gap.start <= offset) {
                let piece = zeros((gap.end - offset).min(BLOCK as u64) as usize);
                self.offset += piece.len() as u64;
                return Ok(Some(piece));
            }
            if offset > 0 && self.image.size().is_some_and(|size| offset >= size) {
                return Ok(None);
            }

            let end = gap.map(|gap| gap.start);
            let body = self.source.read(self.image, offset, end).await?;
            self.response = Some((body, end));
        }
    }
}

/// Returns the long runs of zeros. The first chunk is never among them, so that the server sees a download even of an
/// empty disk.
fn find_gaps(manifest: &Manifest) -> VecDeque<Range<u64>> {
    let mut gaps = VecDeque::<Range<u64>>::new();
    for index in
        (1..manifest.chunk_count()).filter(|index| manifest.chunk(*index) == ChunkRef::Zero)
    {
        let start = u64::from(index) * u64::from(CHUNK_SIZE);
        let end = start + u64::from(manifest.chunk_len(index));
        match gaps.back_mut() {
            Some(gap) if gap.end == start => gap.end = end,
            Some(_) | None => gaps.push_back(start..end),
        }
    }
    gaps.retain(|gap| gap.end - gap.start >= MIN_GAP_BYTES);
    gaps
}
