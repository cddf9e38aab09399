//! Reads ranges of RBD images, several pieces at a time. An image is kept open for the next range, because opening it
//! takes about a dozen requests.

use std::{ops::Range, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};

use super::{RbdStore, client::AsyncImage};
use crate::{Pieces, Result, StoreError, buffer::BLOCK};

/// How long an image is kept open. It is short because an open image that another client removes reads as zeros.
pub(super) const OPEN_IMAGE_TTL: Duration = Duration::from_secs(5);

/// Number of pieces of one range that are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;

/// An image that is open for reading.
pub(super) struct Reader {
    image: AsyncImage,
    size: u64,
    id: String,
}

impl RbdStore {
    /// Streams a range of an image. If `id` is given, fails unless the image still has that ID.
    pub(super) async fn read(
        &self,
        url: &str,
        range: Range<u64>,
        id: Option<&str>,
    ) -> Result<Pieces> {
        let (session, location) = self.parse_location_and_connect(url).await?;
        let open = || {
            let location = location.clone();
            session.run_blocking(move |pool| {
                let image = pool.open_read_only(&location.image, location.snapshot())?;
                let size = image.size()?;
                let id = image.id()?;
                let image = AsyncImage::new(image);
                Ok(Arc::new(Reader { image, size, id }))
            })
        };

        let is_replaced = |reader: &Arc<Reader>| id.is_some_and(|id| id != reader.id);
        // The cached handle may refer to an earlier image with this name. If its ID differs, reopen before failing.
        let mut cached = session.readers.get_or_default(url);
        if cached.get().is_some_and(is_replaced) {
            session.readers.remove(url);
            cached = session.readers.get_or_default(url);
        }
        let reader = Arc::clone(cached.get_or_try_init(open).await?);
        if is_replaced(&reader) {
            return Err(StoreError::changed());
        }

        let end = range.end;
        if end > reader.size {
            return Err(StoreError::too_short(reader.size, end));
        }

        let pieces = stream::iter(range.step_by(BLOCK)).map(move |offset| {
            let len = usize::try_from(end - offset).map_or(BLOCK, |left| left.min(BLOCK));
            let session = Arc::clone(&session);
            let read = reader.image.read(offset, len);
            async move {
                match session.await_with_timeout(read).await? {
                    piece if piece.len() == len => Ok(piece),
                    piece => Err(StoreError::too_short(offset + piece.len() as u64, end)),
                }
            }
        });
        Ok(pieces.buffered(MAX_CONCURRENT_READS).boxed())
    }
}
