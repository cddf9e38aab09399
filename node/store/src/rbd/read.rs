//! Reads ranges of RBD images, several pieces at a time. An image is kept open for the next range, because opening it
//! takes about a dozen requests.

use std::{ops::Range, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};

use super::{RbdStore, client::Held};
use crate::{Pieces, Result, StoreError, buffer::BLOCK};

/// How long an image is kept open. It is short and not configurable, because an open image that another client removes
/// reads as zeros.
pub(super) const KEPT: Duration = Duration::from_secs(5);

/// Number of pieces of one range that are read concurrently.
const AT_ONCE: usize = 8;

/// An image that is open for reading.
pub(super) struct Reader {
    image: Held,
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
        let (session, at) = self.find(url).await?;
        let open = || {
            let at = at.clone();
            session.run(move |pool| {
                let image = pool.view(&at.image, at.snapshot())?;
                let (size, id, image) = (image.size()?, image.id()?, Held::new(image));
                Ok(Arc::new(Reader { image, size, id }))
            })
        };
        let is_other = |reader: &Arc<Reader>| id.is_some_and(|id| id != reader.id);
        // The cached handle may be the outdated one, so reopen the image before failing.
        if session.readers.of(url).get().is_some_and(is_other) {
            session.readers.forget(url);
        }
        let reader = Arc::clone(session.readers.of(url).get_or_try_init(open).await?);
        if is_other(&reader) {
            return Err(StoreError::changed());
        }
        let end = range.end;
        if end > reader.size {
            return Err(StoreError::short(reader.size, end));
        }
        let pieces = stream::iter(range.step_by(BLOCK)).map(move |offset| {
            let len = usize::try_from(end - offset).map_or(BLOCK, |left| left.min(BLOCK));
            let (session, read) = (Arc::clone(&session), reader.image.read(offset, len));
            async move {
                match session.wait(read).await? {
                    piece if piece.len() == len => Ok(piece),
                    piece => Err(StoreError::short(offset + piece.len() as u64, end)),
                }
            }
        });
        Ok(pieces.buffered(AT_ONCE).boxed())
    }
}
